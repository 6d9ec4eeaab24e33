"""Frames that resemble the reply to a probe."""

from fastdp.codec import encode_probe_request, parse_probe_reply


def test_probe_request_is_not_taken_for_a_reply() -> None:
    assert parse_probe_reply(encode_probe_request(1376)) is None
