"""No frame is lost when a peer with a thousand addresses gets another next hop."""

import socket
import time
from collections.abc import Callable
from typing import cast

from fastdp.maps import KernelPathKind, KernelRoute, pack_host
from fastdp.table import KernelTable
from lab.net import run
from lab.router import socket_in
from linux.bpf import syscall
from mesh.base.names import PeerName
from mesh.overlay.interfaces import Forwarder, ForwardingTopology, PeerRoute
from tests.fastdp.hosts import Lab

US, FAR = PeerName(4026), PeerName(2639)
OTHERS = [PeerName(number) for number in range(1, 100)]
ADDRESSES = 1000
FRAMES = 2000


class World:
    """A hundred peers; each one's name is its short id."""

    ourself = US

    def short_id(self, name: PeerName) -> int | None:
        return int(name)


def address(number: int) -> bytes:
    return b"\x02\xbb" + number.to_bytes(4, "big")


Hops = list[PeerRoute]


def tables(made: Lab) -> tuple[KernelTable, Callable[[str], Hops]]:
    """A table over the programs' maps that knows a peer's addresses, and a function that returns its routes."""
    hops = {
        one: KernelRoute(KernelPathKind.FAST, pack_host(one), pack_host("10.99.0.2"), made.kernel.vxlan_ifindex)
        for one in made.listeners
    }

    def neighbour(forwarder: Forwarder) -> tuple[PeerName, KernelRoute]:
        return FAR, hops[cast(str, forwarder)]

    table = KernelTable(
        made.kernel.maps, cast(ForwardingTopology, World()), neighbour, clock=time.monotonic, later=lambda *rest: None,
    )  # fmt: skip
    table.write_config(made.kernel.sleeve_ifindex, made.kernel.control_ifindex, made.kernel.vxlan_ifindex)

    def towards(hop: str) -> Hops:
        rest = [PeerRoute(name, "10.99.0.1", FAR) for name in OTHERS]
        return [PeerRoute(US, None, None), PeerRoute(FAR, hop, FAR), *rest]

    table.set_routes(towards("10.99.0.1"))
    for number in range(ADDRESSES):
        table.set_mac_owner(address(number), FAR)
    return table, towards


def test_change_of_the_next_hop_loses_no_frame(lab: Lab, monkeypatch) -> None:
    table, towards = tables(lab)
    name = lab.underlay.host(2).namespace
    run("ip", "-n", name, "link", "add", "c0", "master", "weave", "type", "veth", "peer", "name", "c1")
    for link in ("c0", "c1", "weave"):
        run("ip", "-n", name, "link", "set", link, "up")
    time.sleep(1)
    took, calls, call = [], [], syscall._call
    monkeypatch.setattr(syscall, "_call", lambda *arguments: calls.append(arguments) or call(*arguments))
    arrived: dict[str, int] = dict.fromkeys(lab.listeners, 0)
    with socket_in(name, socket.SOCK_RAW, socket.AF_PACKET) as sender:
        sender.bind(("c1", 0))
        for number in range(FRAMES):
            sender.send(address(number % ADDRESSES) + bytes.fromhex("02cc00000001") + b"\x88\xb5" + bytes(46))
            if number % 20 == 10:
                hop = ("10.99.0.1", "10.99.0.3")[number // 20 % 2]
                begun = time.perf_counter()
                table.set_routes(towards(hop))
                took.append(time.perf_counter() - begun)
            if number % 50 == 0:
                for receiver, _ in lab.read_sent(0.0):
                    arrived[receiver] += 1
    for receiver, _ in lab.read_sent():
        arrived[receiver] += 1
    assert sum(arrived.values()) == FRAMES and all(arrived.values())
    # The work does not depend on the number of addresses. Counted, since times depend on the machine.
    assert 0 < len(calls) <= len(took)
    print(f"median {sorted(took)[len(took) // 2] * 1e3:.2f} ms, worst {max(took) * 1e3:.2f} ms")
