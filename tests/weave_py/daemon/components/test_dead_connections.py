"""The conntrack entries of containers that have gone are deleted, and no others."""

import socket
from contextlib import ExitStack
from ipaddress import ip_interface
from types import SimpleNamespace
from typing import Any

from lab.net import inside
from lab.router import socket_in
from mesh.base.names import PeerName
from mesh.overlay.bindings import BindingTable
from tests.conntrack import read_timeouts
from tests.namespaces import namespace, run, within
from weave_py.daemon.components.dead_connections import AbandonedAddresses, delete_connections
from weave_py.daemon.timing import TIMING
from weave_py.host.bridge.device import ensure_bridge
from weave_py.host.containers.attach import attach, detach

OURSELF, REACHABLE, PARTITIONED = map(PeerName, (1, 2, 3))
PERIOD = TIMING.dead_connection_period
MAC = b"\2mac-a"


def test_address_is_due_after_a_whole_period_without_owner_if_its_host_is_reachable() -> None:
    table = BindingTable(OURSELF, lambda address: abandoned.on_binding_changed(address))
    abandoned = AbandonedAddresses(table, lambda host: host != PARTITIONED)

    def advertise(host: PeerName, *addresses: bytes) -> None:
        macs = dict.fromkeys(addresses, MAC)
        update: Any = SimpleNamespace(version=SimpleNamespace(origin=host), base=0, content=macs)
        table.apply(update)

    advertise(REACHABLE, b"gone", b"back", b"stay")
    advertise(PARTITIONED, b"away")
    table.set_own({b"ours": MAC})
    assert abandoned.pop_due(0) == []
    advertise(REACHABLE, b"stay")
    table.drop(PARTITIONED)
    table.set_own({})
    assert abandoned.pop_due(PERIOD) == []
    table.set_own({b"back": MAC})
    assert abandoned.pop_due(2 * PERIOD - 1) == []
    assert sorted(abandoned.pop_due(2 * PERIOD)) == [b"gone", b"ours"]
    assert abandoned.pop_due(3 * PERIOD) == []


def test_entries_of_a_detached_container_are_deleted_and_those_of_one_that_answers_stay() -> None:
    with ExitStack() as stack:
        host, *containers = (stack.enter_context(namespace()) for _ in range(4))
        within(host, lambda: ensure_bridge("weave", "0a:00:00:00:00:01", 1400))
        run(*inside(host, "sysctl", "-qw", "net.bridge.bridge-nf-call-iptables=1"))
        run(*inside(host, "nft", "table inet test { chain c { type filter hook forward priority 0; ct state new; }; }"))
        addresses = [f"10.32.0.{number}" for number in (1, 2, 3)]
        for container, address in zip(containers, addresses, strict=True):
            within(host, lambda: attach(container, [ip_interface(f"{address}/24")]))  # noqa: B023
            listener = stack.enter_context(socket_in(container))
            listener.bind(("", 80))
            listener.listen()
        # To the container that goes, from it, and between the other two.
        for port, (client, server) in enumerate(((0, 2), (2, 0), (0, 1)), 5000):
            sock = stack.enter_context(socket_in(containers[client]))
            sock.settimeout(60)
            sock.bind(("", port))
            sock.connect((addresses[server], 80))
        within(host, lambda: detach(containers[2]))
        assert within(host, lambda: delete_connections("weave", list(map(socket.inet_aton, addresses[1:])))) == 2
        assert list(read_timeouts(host)) == [5002]
