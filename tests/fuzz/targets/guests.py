"""The fuzz target for the check of a guest's frames."""

from mesh.overlay.guests import is_own_frame
from tests.fuzz.target import Target
from tests.mesh.overlay.test_guests import GUEST, OWN4, OWN6, OWN_FRAMES

TARGETS = {"frame": Target(lambda frame: is_own_frame(frame, GUEST, (OWN4, OWN6)), (), list(OWN_FRAMES.values()))}
