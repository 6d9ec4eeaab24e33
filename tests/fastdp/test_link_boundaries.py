"""When a fast link answers the peer's first heartbeat at once."""

from unittest.mock import Mock

import pytest

from fastdp.codec import ControlTag, encode_heartbeat
from fastdp.link import FastLink

UID, MTU = 7, 1376


@pytest.mark.parametrize(("acknowledged", "heartbeats"), [(False, 2), (True, 1)])
def test_first_heartbeat_is_answered_unless_ours_was_acknowledged(acknowledged: bool, heartbeats: int) -> None:
    effects = Mock(**{"send_heartbeat.return_value": None, "read_path_mtu.return_value": None})
    link = FastLink(effects, UID, MTU, weave_py=False, port=6784, esp_overhead=None)
    link.confirm(0.0)
    link.tick(0.0)
    if acknowledged:
        link.on_control(ControlTag.HEARTBEAT_ACK, b"", 0.001)
    link.on_heartbeat(encode_heartbeat(UID, MTU, None), 0.002)
    link.tick(0.002)
    assert effects.send_heartbeat.call_count == heartbeats


def test_only_the_first_heartbeat_is_answered_at_once() -> None:
    """Otherwise two links whose acknowledgements are delayed would answer each other without a pause."""
    effects = Mock(**{"send_heartbeat.return_value": None, "read_path_mtu.return_value": None})
    link = FastLink(effects, UID, MTU, weave_py=False, port=6784, esp_overhead=None)
    link.confirm(0.0)
    for now in (0.001, 0.002, 0.003):
        link.on_heartbeat(encode_heartbeat(UID, MTU, None), now)
        link.tick(now)
    assert effects.send_heartbeat.call_count == 2, "one on confirmation, and one answer"
