"""Who measures the round trip between two neighbours."""

import logging
from types import SimpleNamespace
from typing import Any

from mesh.base.names import PeerName
from tests.weave_py.monitor.made_up import Mouth
from weave_py.daemon.monitor.journal import Journal
from weave_py.daemon.monitor.policy import PolicyPoller
from weave_py.daemon.monitor.service import MeshMonitor
from weave_py.monitor import wire
from weave_py.monitor.entry import NodeState


def test_of_two_neighbours_one_measures() -> None:
    """The one with the lower name, which tells the other; but older releases tell nothing."""
    names = [PeerName(number) for number in (1, 2, 3)]
    router = SimpleNamespace(ourself=names[1], connections=dict.fromkeys((names[0], names[2])))
    topology = SimpleNamespace(ourself=SimpleNamespace(uid=1), knows=lambda name: True)
    service = SimpleNamespace(router=router, topology=topology)
    source: Any = SimpleNamespace(service=service, bridge="none", policy=PolicyPoller(expected=False))
    view = MeshMonitor(source, Journal(None, logging.getLogger("test")), logging.getLogger("test"), lambda: 1000.0)
    mouth: Any = Mouth()
    replica: Any = SimpleNamespace(channel=mouth)
    view.replica = replica
    for name in router.connections:
        view.entries.others[name] = NodeState(1, 1, 0.0)
    view.on_unicast(names[0], wire.encode(wire.Echo(5, 0.003)))
    assert view.collector.round_trips == {names[0]: 0.003}
    view._send_echoes()
    assert [name for name, _ in mouth.said] == [names[0], names[2]], "an answer and a question"
    assert isinstance(mouth.said[0][1], wire.EchoReply) and isinstance(mouth.said[1][1], wire.Echo)
    mouth.said.clear()
    view.on_unicast(names[0], wire.encode(wire.Echo(6)))
    view._send_echoes()
    assert [name for name, message in mouth.said if isinstance(message, wire.Echo)] == [names[0], names[2]]
