"""Pools of TCP connections, which pause for longer than a short lease and then meet an event on host 1.

An event that names connections concerns every second one. Methods raise OSError if a connection breaks unexpectedly.
"""

import contextlib
import select
import socket
from collections.abc import Iterator, Sequence

from lab.differential.connections import TcpFlow, await_acknowledgements
from lab.differential.flows import format_numbers
from lab.differential.kernel import call_within
from lab.differential.scenarios import PoolEvent
from lab.differential.testbed import execute
from lab.net import load_factor
from linux.netlink.conntrack import Conntrack

SIZE = 8
# The table `pools` of the testbed has the same.
_FIRST_PORT = 61000
_SILENCE_S = 0.3


class Pool:
    """Further connections to the target of a flow that is open."""

    def __init__(self, flow: TcpFlow) -> None:
        self.flow = flow
        # A reused port changes the flow's server.
        self.server = flow.server
        self.ports = range(_FIRST_PORT + SIZE * flow.scenario.slot, _FIRST_PORT + SIZE * (flow.scenario.slot + 1))
        self._ends: list[tuple[socket.socket, socket.socket]] = []

    def open(self) -> None:
        self._ends = [self.flow.open_further(port) for port in self.ports]
        for _ in range(4):
            self.exchange()

    def exchange(self) -> None:
        """Send a request and a response on each connection."""
        for ends in self._ends:
            for sender, receiver in (ends, ends[::-1]):
                sender.send(b"?")
                if receiver.recv(9) != b"?":
                    raise ConnectionError("the stream has other bytes than were sent")

    def settle(self) -> None:
        """Wait until no acknowledgement is outstanding, which would meet the event at a time of its own."""
        await_acknowledgements([sock for ends in self._ends for sock in ends])

    def record_requests(self) -> None:
        """Record the connections whose next request arrives."""
        poller, numbers = select.poll(), {}
        arrived: list[int] = []
        for number, (near, far) in enumerate(self._ends):
            near.send(b"?")
            poller.register(far, select.POLLIN)
            numbers[far.fileno()] = number
        while len(arrived) < SIZE and (ready := poller.poll(1000 * _SILENCE_S * load_factor())):
            poller.unregister(ready[0][0])
            arrived.append(numbers[ready[0][0]])
        self.flow.record[f"pool, after {self.flow.scenario.pool}: arrived"] = format_numbers(sorted(arrived))


@contextlib.contextmanager
def cause_event(event: PoolEvent, pools: Sequence[Pool], namespace: str) -> Iterator[None]:
    """Let an event hold for the pools of a round during the block."""
    ports = [port for pool in pools for port in pool.ports[::2]]
    with contextlib.ExitStack() as undo:

        def change(command: str, reverse: str) -> None:
            execute(namespace, command)
            undo.callback(execute, namespace, reverse)

        match event:
            case PoolEvent.DROP_RULE:
                change(f"nft add rule inet pools added tcp sport {set(ports)} drop", "nft flush chain inet pools added")
            case PoolEvent.SET_ELEMENT:
                change(f"nft add element inet pools banned {set(ports)}", "nft flush set inet pools banned")
            case PoolEvent.DELETED_ENTRY:
                with call_within(namespace, Conntrack) as conntrack:
                    for entry in conntrack.list_entries():
                        if entry.original.source_port in ports:
                            conntrack.delete_entry(entry)
            case PoolEvent.ENDED_BY_POLICY:
                execute(namespace, "nft -f -", stdin="".join(map(_format_ended, pools)))
                undo.callback(execute, namespace, "nft delete table inet weave_npc_ended")
            case PoolEvent.BLACKHOLE_ROUTE:
                for address in (pool.server.addresses[pool.flow.scenario.version] for pool in pools):
                    change(f"ip route add blackhole {address}", f"ip route del blackhole {address}")
            case PoolEvent.ISOLATED_PORT:
                for port in (pool.flow.client.port for pool in pools):
                    change(f"bridge link set dev {port} isolated on", f"bridge link set dev {port} isolated off")
        yield


def _format_ended(pool: Pool) -> str:
    """Return the part of weave-npc's table that drops the packets of ended connections."""
    version, name = pool.flow.scenario.version, f"denied{pool.flow.scenario.slot}"
    ends, ip = f"{pool.server.addresses[version]} . {pool.flow.source[0]}", "ip" if version == 4 else "ip6"
    elements = ", ".join(f"{ends} . tcp . {pool.flow.port} . {port}" for port in pool.ports[::2])
    return f"""table inet weave_npc_ended {{
        set {name} {{
            type ipv{version}_addr . ipv{version}_addr . inet_proto . inet_service . inet_service
            elements = {{ {elements} }}
        }}
        chain {name} {{
            type filter hook forward priority 0
            {ip} daddr . {ip} saddr . meta l4proto . th dport . th sport @{name} drop
        }}
    }}\n"""
