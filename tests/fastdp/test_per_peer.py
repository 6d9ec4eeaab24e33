"""When a link on per-peer VXLAN gets its device. In memory."""

import logging
from types import SimpleNamespace
from unittest.mock import Mock

from fastdp import per_peer
from fastdp.codec import make_vni
from tests.fastdp.test_table import ONE, SHORTS, US, route


def test_link_to_a_peer_whose_entry_has_not_arrived_gets_its_device_later(monkeypatch):
    monkeypatch.setattr(per_peer, "_open_heartbeat_socket", Mock())
    short_ids, backend = {US: SHORTS[US]}, Mock(list_devices=list)
    topology = SimpleNamespace(ourself=US, short_id=short_ids.get, broadcast=lambda source: ())
    path = per_peer.PerPeerDataPath(Mock(), topology, backend, port=6783, mtu=1376, problem="", log=logging.getLogger())
    path.register(Mock(peer=ONE, route=route(ONE), port=6784))
    path.set_routes([])
    assert not backend.create_device.called and not path.counts

    short_ids[ONE] = SHORTS[ONE]
    path.set_routes([])
    _, (received_vni, _) = backend.create_device.call_args.args
    assert received_vni == make_vni(SHORTS[ONE], SHORTS[US])
