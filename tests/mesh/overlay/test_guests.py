"""Which frames of a guest enter the mesh, and which data paths may carry them."""

import struct
from ipaddress import ip_address

import pytest

from mesh.base.names import PeerName
from mesh.overlay.datapath_selection import DataPathSelection
from mesh.overlay.interfaces import PathTraits
from sleeve.datagram import frame_header
from tests.mesh.overlay.fakes import LOG, FakePath, Recorder, params
from tests.sleeve.stacks import LOCAL, REMOTE, Stack

GUEST = PeerName(2)
MAC = GUEST.to_bytes(6)
OWN4, OWN6, OTHER4, OTHER6, LINK_LOCAL = (
    ip_address(text).packed for text in ("10.40.0.0", "fd00::a28:0", "10.32.0.1", "fd00::a20:1", "fe80::200:ff:fe00:2")
)
UDP = struct.pack(">4H", 1, 2, 8, 0)


def ethernet(ethertype, packet, source=MAC):
    return LOCAL + source + ethertype.to_bytes(2) + packet


def ipv4(source):
    return struct.pack(">BBHIBBH", 0x45, 0, 28, 0, 64, 17, 0) + source + OTHER4 + UDP


def arp(mac, address):
    return ethernet(0x0806, struct.pack(">HHBBH", 1, 0x0800, 6, 4, 2) + mac + address + LOCAL + OTHER4)


def ipv6(source, protocol, payload):
    return ethernet(0x86DD, struct.pack(">IHBB", 6 << 28, len(payload), protocol, 255) + source + OTHER6 + payload)


def discovery(kind, target, mac=MAC):
    return bytes((kind,)) + bytes(7) + target + bytes((kind - 134, 1)) + mac


def fragment(protocol, offset, payload):
    return ipv6(OWN6, 44, struct.pack(">BxHI", protocol, offset | 1, 7) + payload)


OWN_FRAMES = {
    "IPv4": ethernet(0x0800, ipv4(OWN4)),
    "ARP": arp(MAC, OWN4),
    "IPv6": ipv6(OWN6, 17, UDP),
    "ping": ipv6(OWN6, 58, b"\x80" + bytes(7)),
    "solicitation": ipv6(LINK_LOCAL, 58, discovery(135, OTHER6)),
    "advertisement": ipv6(OWN6, 58, discovery(136, OWN6)),
    "first fragment": fragment(58, 0, b"\x80" + bytes(7)),
    "later fragment": fragment(58, 8, b"\x88" + bytes(7)),
}
FOREIGN_FRAMES = {
    "MAC address": ethernet(0x0800, ipv4(OWN4), REMOTE),
    "IPv4 source": ethernet(0x0800, ipv4(OTHER4)),
    "no IPv4 source": ethernet(0x0800, ipv4(bytes(4))),
    "VLAN 0": ethernet(0x8100, b"\0\0\x08\0" + ipv4(OWN4)),
    "other protocol": ethernet(0x88B5, ipv4(OWN4)),
    "ARP for a server": arp(MAC, OTHER4),
    "ARP with a server's MAC": arp(REMOTE, OWN4),
    "IPv6 source": ipv6(OTHER6, 17, UDP),
    "link-local source": ipv6(LINK_LOCAL[:-1] + b"\1", 58, discovery(135, OTHER6)),
    "solicitation with a server's MAC": ipv6(OWN6, 58, discovery(135, OTHER6, REMOTE)),
    "advertisement for a server": ipv6(OWN6, 58, discovery(136, OTHER6)),
    "second option": ipv6(OWN6, 58, discovery(136, OWN6) + b"\2\1" + REMOTE),
    "router advertisement": ipv6(LINK_LOCAL, 58, b"\x86" + bytes(15)),
    "redirect": ipv6(LINK_LOCAL, 58, b"\x89" + bytes(39)),
    "advertisement behind options": ipv6(OWN6, 60, b"\x3a" + bytes(7) + discovery(136, OTHER6)),
    "advertisement in a fragment": fragment(58, 0, discovery(136, OWN6)),
    "options in a fragment": fragment(60, 0, b"\x3a" + bytes(7)),
    "empty fragment": fragment(58, 0, b""),
    "truncated": ipv6(OWN6, 17, UDP)[:50],
}


@pytest.fixture(params=["native", "python"])
def stack(request):
    stack = Stack(request.param)
    for mac in (MAC, REMOTE):
        stack.router.macs.learn_remote(mac, GUEST, 0.0)
    yield stack
    stack.close()


def confine(stack, guests):
    stack.router.guests = guests
    stack.switch.set_guests(guests, is_guest=False)


def list_passing(stack, frames, source=GUEST, destination=1):
    """Send frames over the guest's link, and return the names of those that are delivered or relayed."""
    passing = []
    for name, frame in frames.items():
        stack.neighbours[GUEST].send(frame_header(source, PeerName(destination), len(frame)) + frame)
        stack.settle()
        if stack.injected() + stack.read_sent():
            passing.append(name)
    return passing


@pytest.mark.parametrize("destination", [1, 6], ids=["delivered", "relayed"])
def test_neighbour_passes_only_a_guests_own_frames(stack, destination):
    frames = OWN_FRAMES | FOREIGN_FRAMES
    confine(stack, {GUEST: (OWN4, OWN6)})
    assert list_passing(stack, frames, destination=destination) == list(OWN_FRAMES)
    assert stack.router.counts["guest"] == len(FOREIGN_FRAMES)
    if stack.packets == "native":
        assert stack.path.counts["core-injected" if destination == 1 else "core-relayed"] == 2
    confine(stack, {GUEST: ()})
    assert list_passing(stack, frames, destination=destination) == ["solicitation"]
    confine(stack, {})
    assert list_passing(stack, frames, destination=destination) == list(frames)


def test_guest_cannot_send_under_another_peers_name(stack):
    confine(stack, {GUEST: (OWN4, OWN6)})
    assert list_passing(stack, OWN_FRAMES, source=PeerName(4)) == []
    assert stack.router.counts["guest"] == len(OWN_FRAMES)


@pytest.mark.parametrize(("guests", "is_guest"), [({GUEST: ()}, False), ({}, True)], ids=["the peer", "this host"])
def test_link_with_a_guest_never_uses_the_kernel(guests, is_guest):
    fast, sleeve, recorder = FakePath("fastdp"), FakePath("sleeve"), Recorder()
    sleeve.traits = PathTraits(serves_guests=True)
    selection = DataPathSelection([fast, sleeve], log=LOG, peer_gone=lambda name: None)
    earlier = selection.prepare_connection(params({"Overlays": "fastdp sleeve"}), recorder)
    earlier.confirm()
    assert earlier.attrs()["name"] == "fastdp"
    selection.set_guests(guests, is_guest=is_guest)
    assert fast.calls[-1] == ("stop",) and not recorder.recorded
    fast.events = None
    later = selection.prepare_connection(params({"Overlays": "fastdp sleeve"}), recorder)
    later.confirm()
    assert fast.events is None
    assert earlier.attrs() == later.attrs() == {"name": "sleeve", "reason": "no fastdp: one end is a guest"}
    selection.set_guests({}, is_guest=False)
    assert recorder.recorded == ["reconnecting, since neither end is a guest any more"]
