"""Fuzz target for the token of `weave invite`. Its frame is the clusters', and is fuzzed there."""

from tests.fuzz.target import Target
from weave_py.config.tokens import encode_frame
from weave_py.membership.statements import MembershipError
from weave_py.membership.token import PREFIX, decode_token

_BODY = b"\0\6laptop\0\2pw\0\0\0\x08hub:6783\0\x0c10.32.0.0/12"

TARGETS = {"body": Target(lambda body: decode_token(encode_frame(PREFIX, body[:60_000])), (MembershipError,), [_BODY])}
