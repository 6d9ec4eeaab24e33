"""Which of two neighbours measures the round-trip time."""

import logging
from types import SimpleNamespace
from typing import Any

from mesh.base.names import PeerName
from tests.weave_py.monitor.synthetic import RecordingChannel
from weave_py.daemon.monitor.journal import Journal
from weave_py.daemon.monitor.policy import PolicyPoller
from weave_py.daemon.monitor.service import MeshMonitor
from weave_py.monitor import wire
from weave_py.monitor.node_state import NodeState


def test_only_the_neighbour_with_the_lower_name_sends_echoes() -> None:
    """It reports the result to the other. Older releases do not, so their neighbours measure as well."""
    names = [PeerName(number) for number in (1, 2, 3)]
    router = SimpleNamespace(ourself=names[1], connections=dict.fromkeys((names[0], names[2])))
    topology = SimpleNamespace(ourself=SimpleNamespace(uid=1), knows=lambda name: True)
    service = SimpleNamespace(router=router, topology=topology)
    source: Any = SimpleNamespace(service=service, bridge="none", policy=PolicyPoller(expected=False))
    view = MeshMonitor(source, Journal(None, logging.getLogger("test")), logging.getLogger("test"), lambda: 1000.0)
    channel: Any = RecordingChannel()
    replica: Any = SimpleNamespace(channel=channel)
    view.replica = replica
    for name in router.connections:
        view.store.others[name] = NodeState(1, 1, 0.0)
    view.on_unicast(names[0], wire.encode(wire.Echo(5, 0.003)))
    assert view.collector.round_trips == {names[0]: 0.003}
    view._send_echoes()
    assert [name for name, _ in channel.sent] == [names[0], names[2]], "a reply and an echo"
    assert isinstance(channel.sent[0][1], wire.EchoReply) and isinstance(channel.sent[1][1], wire.Echo)
    channel.sent.clear()
    view.on_unicast(names[0], wire.encode(wire.Echo(6)))
    view._send_echoes()
    assert [name for name, message in channel.sent if isinstance(message, wire.Echo)] == [names[0], names[2]]
