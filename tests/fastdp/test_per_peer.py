"""When a link on per-peer VXLAN gets its device, and when it leaves one that drops its frames. In memory."""

import logging
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from fastdp.codec import make_vni
from fastdp.kernel import KernelError
from fastdp.per_peer import datapath as per_peer
from fastdp.per_peer.drops import RETRY_S
from linux.interface_counters import InterfaceCounters
from mesh.overlay.interfaces import PeerRoute
from tests.fastdp.test_table import ONE, SHORTS, TWO, US, route


@pytest.fixture
def backend(monkeypatch):
    monkeypatch.setattr(per_peer, "_open_heartbeat_socket", Mock())
    return Mock(list_devices=list)


def settle(path):
    """Let the thread finish its changes, and run what it has scheduled on the event loop."""
    while True:
        path._writer.submit(lambda: None).result()
        scheduled, path.loop.call_soon_threadsafe.call_args_list = path.loop.call_soon_threadsafe.call_args_list, []
        if not scheduled:
            return
        for call in scheduled:
            call.args[0]()


def create_path(backend, short_ids):
    """Return a data path that has a link to ONE."""
    topology = SimpleNamespace(
        ourself=US, short_id=short_ids.get, unicast=lambda peer: None, broadcast=lambda source: ()
    )
    path = per_peer.PerPeerDataPath(Mock(), topology, backend, port=6783, mtu=1376, problem="", log=logging.getLogger())
    path.attach(Mock())
    path.register(Mock(peer=ONE, route=route(ONE), port=6784))
    settle(path)
    return path


def test_link_to_a_peer_whose_entry_has_not_arrived_gets_its_device_later(backend):
    short_ids = {US: SHORTS[US]}
    path = create_path(backend, short_ids)
    path.set_routes([])
    assert not backend.create_device.called and not path.counts

    short_ids[ONE] = SHORTS[ONE]
    path.set_routes([])
    settle(path)
    _, (received_vni, _) = backend.create_device.call_args.args
    assert received_vni == make_vni(SHORTS[ONE], SHORTS[US])


def test_link_in_use_keeps_its_device_when_a_new_neighbour_claims_its_short_id(backend):
    path = create_path(backend, {**SHORTS, TWO: SHORTS[ONE]})
    (link,), original = path.links(), backend.create_device.call_args
    path.register(Mock(peer=TWO, route=route(TWO), port=6784))
    path.set_routes([PeerRoute(ONE, link, ONE)])
    settle(path)
    assert backend.create_device.call_args == original


@pytest.mark.parametrize("operation", ["create_device", "join_bridge"])
def test_failed_replacement_of_a_deleted_device_is_retried_and_logged_once(backend, operation, monkeypatch, caplog):
    path = create_path(backend, SHORTS)
    (link,) = path.links()
    path.attach(Mock(rewrite_tables=lambda: path.set_routes([PeerRoute(ONE, link, ONE)])))
    path.set_routes([PeerRoute(ONE, link, ONE)])
    settle(path)
    _, check_devices = path.loop.call_later.call_args.args

    existence = iter([False])
    monkeypatch.setattr(per_peer, "interface_exists", lambda ifindex: next(existence, bool(ifindex)))
    getattr(backend, operation).side_effect = KernelError("out of memory")
    for _ in range(3):
        check_devices()
        settle(path)
    assert not path.floods_to(US, ONE)

    getattr(backend, operation).side_effect = None
    check_devices()
    settle(path)
    assert path.floods_to(US, ONE)
    assert caplog.messages == ["fastdp: out of memory"]


@pytest.mark.parametrize("operation", ["create_device", "join_bridge"])
def test_sleeve_floods_to_the_peer_until_a_hanging_kernel_has_finished_its_device(backend, operation, monkeypatch):
    monkeypatch.setattr(per_peer, "interface_exists", bool)
    hang_ended, short_ids = threading.Event(), {US: SHORTS[US]}
    getattr(backend, operation).side_effect = lambda *arguments: hang_ended.wait(60) and 7
    path = create_path(backend, short_ids)
    _, check_devices = path.loop.call_later.call_args.args
    routes = [PeerRoute(ONE, *path.links(), ONE)]
    path.sink.rewrite_tables = lambda: path.set_routes(routes)
    short_ids[ONE] = SHORTS[ONE]
    for _ in range(2):
        assert not path.set_routes(routes)
        check_devices()

    hang_ended.set()
    settle(path)
    assert path.floods_to(US, ONE)
    assert [name for name, *_ in backend.method_calls] == ["create_device", "join_bridge"]


@pytest.mark.parametrize("is_answered", [True, False])
def test_dropped_frames_stop_the_heartbeats_only_if_probes_pass(backend, monkeypatch, is_answered):
    sock = Mock()
    monkeypatch.setattr("fastdp.udp.connect_socket", lambda *ends: sock)
    monkeypatch.setattr(per_peer, "_set_idle", Mock())
    monkeypatch.setattr(per_peer, "_read_counters", lambda ifindex: InterfaceCounters(0, 0, 0, 0, 0, now))
    per_peer._open_heartbeat_socket.return_value.recv.side_effect = BlockingIOError
    path, now = create_path(backend, SHORTS), 0
    path.loop.time = lambda: now
    ends = {"local_address": ("192.0.2.1", 6783), "remote_address": ("192.0.2.2", 6783)}
    ends |= {"features": path.features(), "is_weave_net": False}
    link = path.prepare(Mock(remote=ONE, session_key=None, connection_uid=1, **ends), Mock())
    path.register(link)
    link.link.confirmed = True
    settle(path)
    path.set_routes([])
    for now in range(9):
        if is_answered:
            link.prober.on_reply(now)
        link.poll_frames()
    link.send_heartbeat(True)
    assert sock.sendmsg.called != is_answered
    now += RETRY_S
    link.send_heartbeat(True)
    assert sock.sendmsg.called
