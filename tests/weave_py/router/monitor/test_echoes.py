"""Which of two neighbours measures the round-trip time."""

import logging
from types import SimpleNamespace
from typing import Any

import pytest

from mesh.base.names import PeerName
from tests.weave_py.router.monitor.synthetic import RecordingChannel
from weave_py.router.monitor import wire
from weave_py.router.monitor.journal import EventJournal
from weave_py.router.monitor.policy import PolicyPoller
from weave_py.router.monitor.service import MeshMonitor
from weave_py.router.monitor.store import NodeState

NAMES = [PeerName(number) for number in (1, 2, 3)]


def make_monitor(clock=lambda: 1000.0, *, dormant=False, crosses_nat=False, asleep=False):
    """Return the monitor of the second of three routers, and its channel."""
    connections = dict.fromkeys((NAMES[0], NAMES[2]), SimpleNamespace(is_asleep=asleep))
    router = SimpleNamespace(ourself=NAMES[1], states=None, connections=connections, neighbours=connections)
    router.failover = SimpleNamespace(is_dormant=lambda name: dormant)
    router.nat = SimpleNamespace(crosses_nat=lambda name: crosses_nat)
    topology = SimpleNamespace(ourself=SimpleNamespace(uid=1), knows=lambda name: True)
    service = SimpleNamespace(router=router, topology=topology)
    source: Any = SimpleNamespace(service=service, bridge="none", policy=PolicyPoller(expected=False))
    view = MeshMonitor(source, EventJournal(None, logging.getLogger("test")), logging.getLogger("test"), clock)
    channel: Any = RecordingChannel()
    replica: Any = SimpleNamespace(channel=channel)
    view.replica = replica
    for name in router.connections:
        view.store.others[name] = NodeState(1, 1, 0.0)
    return view, channel


@pytest.mark.parametrize(("dormant", "crosses_nat", "echoes"), [(True, True, 2), (True, False, 7), (False, True, 7)])
def test_dormant_link_through_nat_gets_an_echo_only_every_ten_minutes(dormant, crosses_nat, echoes):
    now = 1000.0
    view, channel = make_monitor(lambda: now, dormant=dormant, crosses_nat=crosses_nat)
    for _ in range(7):
        view.echoes.send_echoes()
        now += 100
    assert len(channel.sent) == echoes


def test_sleeping_link_gets_no_echo() -> None:
    view, channel = make_monitor(asleep=True)
    view.echoes.send_echoes()
    assert not channel.sent


def test_only_the_neighbour_with_the_lower_name_sends_echoes() -> None:
    """It reports the result to the other."""
    view, channel = make_monitor()
    view.on_unicast(NAMES[0], wire.encode(wire.Echo(5, 0.003)))
    assert view.collector.round_trips == {NAMES[0]: 0.003}
    view.echoes.send_echoes()
    assert [name for name, _ in channel.sent] == [NAMES[0], NAMES[2]], "a reply and an echo"
    assert isinstance(channel.sent[0][1], wire.EchoReply) and isinstance(channel.sent[1][1], wire.Echo)
