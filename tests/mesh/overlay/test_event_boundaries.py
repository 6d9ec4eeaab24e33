"""Late events of a data path, and the frames and messages that count as faults."""

import pytest

from mesh.base.errors import ProtocolError
from mesh.overlay.bindings_wire import BindingCodec
from mesh.overlay.datapath_selection import DataPathSelection
from mesh.session.messages import MAX_MESSAGE_BYTES
from tests.mesh.overlay.fakes import LOG, FakePath, Recorder, ip, params
from tests.mesh.overlay.test_forwarding import NEAR, NEAR_MAC, OUR_MAC, US, Bench


@pytest.mark.parametrize("ended_by", ["stop", "failure"])
def test_events_of_an_ended_data_path_are_ignored(ended_by: str) -> None:
    fast, recorder = FakePath("fastdp"), Recorder()
    selection = DataPathSelection([fast, FakePath("sleeve")], log=LOG, peer_gone=lambda name: None)
    connection = selection.prepare_connection(params({"Overlays": "fastdp sleeve"}), recorder)
    connection.confirm()
    if ended_by == "stop":
        connection.stop()
    else:
        fast.events.on_failed(OSError("gone"))
    fast.events.on_established()
    fast.events.on_failed(OSError("gone again"))
    assert (recorder.recorded, fast.calls.count(("stop",))) == ([], 1)


@pytest.mark.parametrize(("source", "count"), [(NEAR, 0), (US, 1)])
def test_only_a_frame_with_our_name_as_its_source_counts_as_a_loop(source: int, count: int) -> None:
    router = Bench().router
    router.on_received(source, US, ip(OUR_MAC, NEAR_MAC), NEAR)
    assert router.counts["from-ourself"] == count


def test_oversized_bindings_are_refused_before_they_are_parsed() -> None:
    with pytest.raises(ProtocolError, match="larger than all bindings"):
        BindingCodec().decode(NEAR, b"\1\1".ljust(MAX_MESSAGE_BYTES, b"\0"))
