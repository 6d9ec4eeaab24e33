"""The guard of a pod's port: which raw frames of a pod reach another container."""

import asyncio
import logging
import os
import socket
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, ip_network
from pathlib import Path
from unittest.mock import patch

import pytest

from fastdp import anti_spoofing as guard
from fastdp.anti_spoofing import FilterState, SourceOrigin
from fastdp.kernel import load_programs
from lab.router import socket_in
from linux.bpf import tc
from linux.bpf.elf import parse_object
from linux.bpf.loader import load_object
from linux.bpf.syscall import get_program_info, open_program
from linux.netlink.links import get_link, list_bridge_ports
from linux.netlink.rtnetlink import Rtnetlink
from linux.netlink.rtnetlink import link as links
from tests.fastdp.offload_lab import PACKET_VNET_HDR, SOL_PACKET, request_checksum
from tests.namespaces import namespace, run, within
from weave_py.router.bridge import bypass
from weave_py.router.bridge.address_monitor import InterfaceAddresses
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.host_model import HostModel
from weave_py.router.bridge.ports.attach import attach
from weave_py.router.bridge.ports.pod_port import PodPort
from weave_py.router.cni.anti_spoofing import PodFilters
from weave_py.router.cni.pod import detach_pod
from weave_py.router.containers import filter_commands as guards
from weave_py.router.containers.filter_updates import FilterUpdates

OWN, OTHER = IPv4Address("10.32.0.9"), IPv4Address("10.32.0.10")
ALL = b"\xff" * 6
FOREIGN_MAC = bytes.fromhex("02aabbccddee")
VLAN = b"\x81\x00"
_EVERY = 3
PREVIOUS_OBJECT = Path(__file__).parents[1] / "vectors/fastdp/guard-a41a6b5.bpf.o"


@dataclass(frozen=True, slots=True)
class Site:
    """A pod and another container on a bridge."""

    host: str
    pod: str
    port: int
    mac: bytes
    sender: socket.socket
    listener: socket.socket
    guards: PodFilters

    def passes(self, *frames: bytes) -> list[bool]:
        """Which of these the other container gets."""
        last = ipv4(self.mac, OWN, b"last")
        for frame in (*frames, last):
            self.sender.send(frame)
        received = set()
        while last not in received:
            received.add(self.listener.recv(2048))
        # A tag is no part of a frame that was received.
        return [(frame[:12] + frame[16:] if frame[12:14] == VLAN else frame) in received for frame in frames]

    def dropped(self) -> dict[str, int]:
        (row,) = self.guards.report()["Ports"]
        return {kind: count for kind, count in row["Dropped"].items() if count}


@pytest.fixture
def site() -> Iterator[Site]:
    with namespace() as host, namespace() as pod, namespace() as other:
        within(host, lambda: ensure_bridge("weave", "0a:00:00:00:00:01", 1400))
        alias = PodPort("weave", "c0ffee", "ethwe", f"{OWN}/12").alias()
        made = within(host, lambda: attach(pod, [IPv4Interface(f"{OWN}/12")], alias=alias))
        within(host, lambda: attach(other, [IPv4Interface(f"{OTHER}/12")]))
        link = within(host, lambda: get_link(made.host_interface))
        assert link is not None
        ends = [socket_in(place, socket.SOCK_RAW, socket.AF_PACKET) for place in (pod, other)]
        for end in ends:
            end.bind(("ethwe", _EVERY))
            end.settimeout(10)
        guards = PodFilters("weave", logging.getLogger("test"), None)
        mac = bytes.fromhex(made.mac.replace(":", ""))
        yield Site(host, pod, link.index, mac, ends[0], ends[1], guards)
        for end in ends:
            end.close()


def cover(site: Site) -> None:
    assert within(site.host, site.guards._protect_all_ports) == ""


def ipv4(mac: bytes, source: IPv4Address, text: bytes = b"text") -> bytes:
    # A bridge whose packets pass iptables drops what has a wrong checksum.
    words = [0x4500, 24, 0, 0, 64 << 8 | 253, 0, *struct.unpack(">4H", source.packed + OTHER.packed)]
    words[5] = 0xFFFF - sum(words) % 0xFFFF
    return ALL + mac + b"\x08\x00" + struct.pack(">10H", *words) + text


def arp(mac: bytes, sender: bytes, source: IPv4Address) -> bytes:
    body = struct.pack(">HHBBH", 1, 0x0800, 6, 4, 1) + sender + source.packed + bytes(6) + OTHER.packed
    return ALL + mac + b"\x08\x06" + body


def ipv6(mac: bytes, source: IPv6Address, next_header: int, body: bytes) -> bytes:
    header = struct.pack(">IHBB", 6 << 28, len(body), next_header, 255)
    return ALL + mac + b"\x86\xdd" + header + source.packed + IPv6Address("ff02::1").packed + body


def advertisement(target: IPv6Address, mac: bytes, *more: bytes) -> bytes:
    return struct.pack(">BBHI", 136, 0, 0, 0) + target.packed + b"\x02\x01" + mac + b"".join(more)


@pytest.mark.parametrize("removal", ["qdisc del dev {} clsact", "filter del dev {} ingress"])
def test_removed_filter_is_restored_with_its_counters(site: Site, removal: str) -> None:
    cover(site)
    forged, name = ipv4(site.mac, OTHER), site.guards.report()["Ports"][0]["Port"]
    assert site.passes(forged) == [False]
    run("tc", "-n", site.host, *removal.format(name).split())
    assert site.passes(forged) == [True]
    assert within(site.host, lambda: [*site.guards.restore()]) == [f"{name} had lost its anti-spoofing program"]
    assert site.passes(forged) == [False]
    assert site.dropped()["ipv4"] == 2
    assert within(site.host, lambda: [*site.guards.restore()]) == []


def test_filter_passes_only_frames_with_the_pods_own_addresses(site: Site) -> None:
    own6, far6 = guard.derive_link_local(site.mac), IPv6Address("fe80::1")
    honest = [
        ipv4(site.mac, OWN),
        ipv4(site.mac, IPv4Address(0)),
        arp(site.mac, site.mac, OWN),
        arp(site.mac, site.mac, IPv4Address(0)),
        ipv6(site.mac, own6, 59, b""),
        ipv6(site.mac, IPv6Address(0), 58, struct.pack(">BBHI", 135, 0, 0, 0) + own6.packed + b"\x0e\x01abcdef"),
        ipv6(site.mac, own6, 58, advertisement(own6, site.mac)),
        ipv6(site.mac, own6, 0, b"\x3a\x00\x05\x02\x00\x00\x01\x00" + struct.pack(">BBH", 143, 0, 0) + bytes(4)),
        ALL + site.mac + b"\x88\xb5" + bytes(40),
    ]
    forged = {
        "mac": [ipv4(FOREIGN_MAC, OWN), arp(FOREIGN_MAC, site.mac, OWN), ALL + FOREIGN_MAC + b"\x88\xb5" + bytes(40)],
        "ipv4": [ipv4(site.mac, OTHER), ALL + site.mac + VLAN + bytes(2) + ipv4(site.mac, OTHER, b"tags")[12:]],
        "arp": [arp(site.mac, site.mac, OTHER), arp(site.mac, FOREIGN_MAC, OWN)],
        "ipv6": [ipv6(site.mac, far6, 59, b""), ipv6(site.mac, IPv6Address("fd00::9"), 59, b"")],
        "neighbour-discovery": [
            ipv6(site.mac, own6, 58, advertisement(far6, site.mac)),
            ipv6(site.mac, own6, 58, advertisement(own6, FOREIGN_MAC)),
            ipv6(site.mac, own6, 58, advertisement(own6, site.mac, b"\x02\x01" + FOREIGN_MAC)),
            ipv6(site.mac, own6, 58, struct.pack(">BBHIII", 134, 0, 0, 0, 0, 0)),
            ipv6(site.mac, own6, 60, b"\x3a\x00\x01\x04" + bytes(4) + advertisement(far6, site.mac)),
        ],
    }
    every = [frame for frames in forged.values() for frame in frames]
    assert all(site.passes(*honest, *every)), "nothing stops a pod without a guard"
    # As a router does that finds pods of an earlier one.
    cover(site)
    assert site.passes(*honest, *every) == [True] * len(honest) + [False] * len(every)
    assert site.dropped() == {kind: len(frames) for kind, frames in forged.items()}


def fragment(next_header: int, offset: int = 0, more: bool = False, ident: int = 1) -> bytes:
    return struct.pack(">BBHI", next_header, 0, offset | more, ident)


def options(next_header: int) -> bytes:
    return bytes((next_header, 0, 1, 4)) + bytes(4)


def tag(frame: bytes, *kinds: int) -> bytes:
    return frame[:12] + b"".join(struct.pack(">HH", kind, 0) for kind in kinds) + frame[12:]


def test_hidden_neighbour_discovery_is_dropped(site: Site) -> None:
    own6 = guard.derive_link_local(site.mac)
    forged, echo = advertisement(IPv6Address("fe80::1"), site.mac), b"\x80" + bytes(7)

    def packet(next_header: int, *parts: bytes) -> bytes:
        return ipv6(site.mac, own6, next_header, b"".join(parts))

    cases = {
        "atomic fragment": packet(44, fragment(58), forged),
        "own address in a fragment": packet(44, fragment(58), advertisement(own6, site.mac)),
        "router advertisement in a fragment": packet(44, fragment(58), b"\x86" + bytes(15)),
        "first fragment": packet(44, fragment(58, more=True), forged[:8]),
        "empty first fragment": packet(44, fragment(58, more=True)),
        "first fragment of options only": packet(44, fragment(60, more=True), options(58)),
        "first fragment that ends inside the chain": packet(44, fragment(60, more=True), options(60)),
        "padding that looks like an echo": packet(44, fragment(60, more=True), options(58)) + echo,
        "type that an overlap could rewrite": packet(44, fragment(60, more=True), options(58), echo),
        "chain that an overlap could rewrite": packet(44, fragment(60, more=True), options(60), options(17), bytes(8)),
        "options before the fragment": packet(0, options(60), options(44), fragment(58), forged),
        "options behind the fragment": packet(44, fragment(60), options(58), forged),
        "two fragment headers": packet(44, fragment(44), fragment(58), forged),
        "authentication header": packet(51, bytes((58, 4)) + bytes(22), forged),
        **{f"header {kind}": packet(kind, options(58), forged) for kind in (0, 43, 60, 135, 139, 140)},
        **{f"{n} headers": packet(60, options(60) * (n - 1), options(58), forged) for n in (5, 8, 9, 100)},
        "no payload length": packet(58) + forged,
        "fragment without payload length": packet(44) + fragment(58) + forged,
        "VLAN tag": tag(packet(44, fragment(58), forged), 0x8100),
        "service tag": tag(packet(58, forged), 0x88A8),
        "two tags": tag(packet(58, forged), 0x88A8, 0x8100),
        "old service tag": tag(packet(58, forged), 0x9100),
        "SNAP": ALL + site.mac + b"\x00\x50\xaa\xaa\x03\0\0\0" + packet(58, forged)[12:],
    }
    cover(site)
    # The bridge may hold back or rewrite fragments, so the counters show what the filter did.
    passed = []
    for name, frame in cases.items():
        before = sum(site.dropped().values())
        site.passes(frame)
        if sum(site.dropped().values()) == before:
            passed.append(name)
    assert passed == []


def test_ordinary_fragments_and_extension_headers_pass(site: Site) -> None:
    own6, echo = guard.derive_link_local(site.mac), b"\x80" + bytes(7)
    # Bytes that would be an advertisement at the beginning of an ICMPv6 message.
    payload = b"\x88" * 64
    bodies = [
        (44, fragment(17, more=True) + payload),
        (44, fragment(17, 64) + payload),
        (44, fragment(58, more=True, ident=2) + echo),
        (44, fragment(58, 8, ident=2) + payload),
        (44, fragment(60, more=True, ident=3) + options(17) + payload),
        (44, fragment(50, more=True, ident=4) + payload),
        (44, fragment(60, ident=5) + options(58) + echo),
        (0, options(43) + options(44) + fragment(6, more=True, ident=6) + payload),
        (51, bytes((58, 4)) + payload[:22] + echo),
        (60, options(60) * 7 + options(58) + advertisement(own6, site.mac)),
    ]
    cover(site)
    spanning_tree = ALL + site.mac + b"\x00\x26\x42\x42\x03" + bytes(35)
    site.passes(spanning_tree, *(ipv6(site.mac, own6, *body) for body in bodies))
    assert site.dropped() == {}


def test_outdated_filter_is_replaced_with_its_counters(site: Site) -> None:
    previous = load_object(parse_object(PREVIOUS_OBJECT.read_bytes()))
    within(site.host, lambda: guard.attach_filter(site.port, site.mac, [OWN], previous)).close()
    hidden = ipv6(
        site.mac, guard.derive_link_local(site.mac), 44, fragment(58) + advertisement(IPv6Address(1), site.mac)
    )
    site.passes(hidden, ipv4(site.mac, OTHER))
    cover(site)
    assert site.dropped() == {"ipv4": 1}
    site.passes(hidden, ipv4(site.mac, OTHER))
    assert site.dropped() == {"ipv4": 2, "neighbour-discovery": 1}


@pytest.mark.parametrize(
    ("router_started", "now", "owner", "adopted"),
    [
        (1, 1001, "", True),
        (1, 1001, "host2", False),
        (1, 1031, "", False),
        (1100, 1101, "", False),
        (1100, 1105, "", True),
        (1100, 1135, "", False),
        (2000, 2005, "", False),
    ],
)
def test_one_unused_mac_is_adopted_while_the_pod_starts(
    site: Site, router_started: int, now: int, owner: str, adopted: bool
) -> None:
    held = within(site.host, lambda: guard.attach_filter(site.port, site.mac, [OWN]))
    held.write(held.read()._replace(started=1000 * 10**9))
    held.close()
    updates, second = FilterUpdates(lambda mac, port: owner, router_started), b"\2" * 6

    def update(mac: bytes) -> bool:
        with Rtnetlink() as host:
            return updates.select_permitted(host, site.port, InterfaceAddresses(mac, ()), now) is not None

    assert within(site.host, lambda: [update(FOREIGN_MAC), update(second)]) == [adopted, False]
    assert site.passes(ipv4(FOREIGN_MAC, OWN), ipv4(second, OWN)) == [adopted, False]


def test_further_sources_pass_until_their_last_origin_withdraws_them(site: Site) -> None:
    cover(site)
    held = within(site.host, lambda: guard.find_filter(site.port))
    assert held is not None
    inside6, foreign6 = IPv6Address("fd00::1:9"), guard.derive_link_local(FOREIGN_MAC)
    held.permit(SourceOrigin.CONFIGURATION, [ip_network("10.32.0.10/31"), ip_network("fd00::1:0/112"), FOREIGN_MAC])
    held.permit(SourceOrigin.OTHER_INTERFACE, [ip_network("10.32.0.10/31")])
    frames = [
        arp(site.mac, site.mac, OTHER + 1),
        ipv4(FOREIGN_MAC, OTHER),
        ipv6(FOREIGN_MAC, foreign6, 58, advertisement(inside6, FOREIGN_MAC)),
        ipv4(site.mac, OTHER + 2),
        ipv6(site.mac, IPv6Address("fd00::2:9"), 59, b""),
        ipv6(site.mac, IPv6Address(OTHER.packed + bytes(12)), 59, b""),
    ]
    assert site.passes(*frames) == [True, True, True, False, False, False]
    held.permit(SourceOrigin.CONFIGURATION, [])
    assert site.passes(*frames[:3]) == [True, False, False]
    held.permit(SourceOrigin.OTHER_INTERFACE, [])
    assert site.passes(frames[0]) == [False]
    held.close()


def test_filter_outlives_its_router_and_is_opened_on_demand(site: Site) -> None:
    cover(site)
    first = within(site.host, lambda: tc.get_program_id(site.port, "ingress", tc.FIRST_PRIORITY))
    again = PodFilters("weave", logging.getLogger("test"), None)
    within(site.host, again._protect_all_ports)
    assert within(site.host, lambda: tc.get_program_id(site.port, "ingress", tc.FIRST_PRIORITY)) == first
    assert site.passes(ipv4(site.mac, OTHER)) == [False]
    held = within(site.host, lambda: guard.find_filter(site.port))
    assert held is not None and held.read().dropped["ipv4"] == 1
    held.permit_any_source()
    assert site.passes(ipv4(FOREIGN_MAC, OTHER), arp(FOREIGN_MAC, FOREIGN_MAC, OTHER)) == [True, True]
    assert again.report()["Ports"][0]["AnySource"]


def test_new_pod_gets_a_filter_without_touching_other_ports(site: Site) -> None:
    def names() -> dict[int, str]:
        return {port.index: port.name for port in list_bridge_ports("weave")}

    mine = within(site.host, names)[site.port]
    assert within(site.host, lambda: site.guards._protect_port(mine)) == ""
    assert site.passes(ipv4(site.mac, OWN), ipv4(site.mac, OTHER)) == [True, False]
    assert site.dropped() == {"ipv4": 1}
    run("ip", "-n", site.host, "link", "del", mine)
    cover(site)
    assert site.guards.report()["Ports"] == [], "removed ports are forgotten"


def test_new_pod_gets_the_preloaded_filter(site: Site) -> None:
    site.guards._load_spare_program()
    assert site.guards._spare is not None
    spare = get_program_info(site.guards._spare.programs[guard.PROGRAM]).map_ids
    cover(site)
    (number,) = within(site.host, lambda: tc.list_program_ids(site.port))
    descriptor = open_program(number)
    assert get_program_info(descriptor).map_ids == spare
    os.close(descriptor)
    assert site.passes(ipv4(site.mac, OWN), ipv4(site.mac, OTHER)) == [True, False]
    assert site.guards._spare is None, "each pod has a guard of its own"


def test_port_that_bypasses_the_bridge_is_filtered(site: Site) -> None:
    """The program that bypasses the bridge comes second, whichever was there first."""
    program = load_programs(("bypass",), {}).programs["bypass"]
    within(site.host, lambda: tc.attach(site.port, {"ingress": program}, tc.SECOND_PRIORITY))
    cover(site)
    assert site.passes(ipv4(site.mac, OWN), ipv4(site.mac, OTHER)) == [True, False]

    def programs() -> list[str]:
        return [guard.program_name(number) for number in tc.list_program_ids(site.port)]

    def end() -> None:
        with Rtnetlink() as links:
            links.set_alias(site.port, bypass.MARK)
        bypass.remove_programs("weave")

    assert within(site.host, programs) == ["source", "bypass"]
    within(site.host, end)
    assert within(site.host, programs) == ["source"], "who no longer passes by is guarded still"


def test_command_exempts_a_pod_and_reports_its_drops(site: Site) -> None:
    cover(site)
    assert site.passes(ipv4(site.mac, OTHER)) == [False]
    (line,) = within(site.host, guards.describe_drops)
    assert line.endswith("of pod c0ffee dropped 1 frame under addresses that are not the pod's: ipv4 1")
    assert within(site.host, lambda: guards.allow_any_source(f"/run/netns/{site.pod}"))
    assert site.passes(ipv4(site.mac, OTHER)) == [True]
    with namespace() as nobody:
        assert not within(site.host, lambda: guards.allow_any_source(f"/run/netns/{nobody}"))


@pytest.mark.parametrize("version", [4, 6])
def test_checksum_of_a_packet_socket_is_written_only_to_its_field(site: Site, version: int) -> None:
    source = OWN if version == 4 else guard.derive_link_local(site.mac)
    destination, start = (OTHER, 34) if version == 4 else (IPv6Address("ff02::1"), 54)

    def make_frame(protocol: int, body: bytes) -> bytes:
        if isinstance(source, IPv6Address):
            return ipv6(site.mac, source, protocol, body)
        header = struct.pack(">BBHIBB2x", 0x45, 0, 20 + len(body), 0, 64, protocol) + source.packed + destination.packed
        return ALL + site.mac + b"\x08\x00" + fill_checksum(header, 0, 10) + body

    def fill_checksum(frame: bytes, first: int, field: int) -> bytes:
        total = int.from_bytes(frame[first:] + bytes(len(frame) % 2), "big") % 0xFFFF
        return frame[:field] + (0xFFFF - total).to_bytes(2, "big") + frame[field + 2 :]

    def forward(frame: bytes, first: int, offset: int) -> list[bytes]:
        last = ipv4(site.mac, OWN, b"last")
        sender.send(request_checksum(first, offset) + frame)
        sender.send(bytes(10) + last)
        return [one for one in iter(lambda: site.listener.recv(2048), last) if one[:start] == frame[:start]]

    cover(site)
    # The kernel then fills in what is still pending, as before a NIC without offload.
    for port in within(site.host, lambda: list_bridge_ports("weave")):
        run("ip", "netns", "exec", site.host, "ethtool", "-K", port.name, "tx", "off")
    with socket_in(site.pod, socket.SOCK_RAW, socket.AF_PACKET) as sender:
        sender.bind(("ethwe", 0))
        sender.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
        for protocol, field, smallest in ((socket.IPPROTO_UDP, 6, 8), (socket.IPPROTO_TCP, 16, 20)):
            for size in (smallest, 61, 256, 257, 512, 1301):
                frame = make_frame(protocol, os.urandom(size))
                for offset in (0, 2, field):
                    assert forward(frame, start, offset) == [fill_checksum(frame, start, start + field)]
        for protocol in (socket.IPPROTO_UDP, socket.IPPROTO_GRE):
            tunnel = make_frame(protocol, os.urandom(90))
            assert forward(tunnel, start + 50, 6) == [fill_checksum(tunnel, start + 50, start + 56)]
        assert forward(tunnel, start, 2) == []
        assert forward(make_frame(socket.IPPROTO_SCTP, os.urandom(40)), start, 2) == []
        assert forward(arp(site.mac, site.mac, OWN), 34, 0) == []
    assert site.dropped() == {"checksum": 3}


def test_filter_state_survives_encoding() -> None:
    one = FilterState(
        FOREIGN_MAC, (OWN, OTHER, IPv6Address("fd00::1")), True, {"mac": 1, "ipv4": 2, "arp": 0, "ipv6": 0}
    )
    read = FilterState.unpack(one.pack())
    assert (read.mac, read.addresses, read.any_source) == (one.mac, one.addresses, True)
    assert read.dropped == {**one.dropped, "neighbour-discovery": 0, "checksum": 0}


def test_del_and_the_following_repair_cost_the_same_beside_few_and_many_pods(site: Site) -> None:
    async def count_parsed_links(others: int) -> int:
        for number in range(others + 1):
            pod = PodPort("weave", f"pod{others}-{number}", f"eth{others}-{number}", f"10.33.{others}.{number + 1}/24")
            attach(
                site.pod, [IPv4Interface(pod.cidr)], interface=pod.interface, identity=pod.container, alias=pod.alias()
            )
        await site.guards.reconcile_filters()
        observer = asyncio.create_task(site.guards.observe_ports(host := HostModel()))
        await asyncio.sleep(0)
        # The first check adds the multicast filters, whose notifications cause another.
        for _ in range(2):
            list(site.guards.restore())
            host.read_version()
        with patch.object(links, "_parse_link", wraps=links._parse_link) as parse:
            detach_pod(None, "weave", pod.container, pod.interface)
            await site.guards.forget_removed_ports(pod.container)
            host.read_version()
            assert list(site.guards.restore()) == []
        observer.cancel()
        await host.stop()
        assert pod.alias() not in str(site.guards.report())
        return parse.call_count

    few, many = (within(site.host, lambda size=size: asyncio.run(count_parsed_links(size))) for size in (1, 8))
    # The kernel may still announce the carrier of the last ports.
    assert 0 < many <= few + 2
