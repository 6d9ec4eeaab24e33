"""Fuzz target for the messages of password rotation."""

from mesh.password_rotation import decode_change
from tests.fuzz.target import Target

TARGETS = {"change": Target(decode_change)}
