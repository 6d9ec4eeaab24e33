"""Multicast groups: what reports say, and which hosts get a group's frames."""

import asyncio
import logging
import random
import socket
import struct
from types import SimpleNamespace

import pytest

from mesh.names import PeerName
from overlay.groups import OTHER_GROUPS, Members, branches, is_for_members, mac4, mac6, reported
from weave_py.router.groups import GroupGossip, decode, encode

ONE, TWO = socket.inet_aton("239.1.2.3"), socket.inet_aton("239.129.2.4")
SIX = socket.inet_pton(socket.AF_INET6, "ff05::1:3")


def igmp(message: bytes, options: bytes = b"\x94\4\0\0") -> bytes:
    header = bytes((0x45 + len(options) // 4, 0xC0)) + bytes(7) + b"\2" + bytes(10)
    return bytes(12) + b"\x08\0" + header + options + message


def mld(message: bytes) -> bytes:
    return bytes(12) + b"\x86\xdd" + b"\x60" + bytes(5) + b"\0\1" + bytes(32) + b"\x3a\0\5\2\0\0\1\0" + message


def record(kind: int, group: bytes, *sources: bytes) -> bytes:
    return struct.pack("!BBH", kind, 0, len(sources)) + group + b"".join(sources)


def test_addresses() -> None:
    assert mac4(TWO) == mac4(socket.inet_aton("224.1.2.4")) == bytes.fromhex("01005e010204")
    assert mac6(SIX) == bytes.fromhex("333300010003")


@pytest.mark.parametrize(
    ("frame", "found"),
    [
        (igmp(b"\x16\0\0\0" + ONE), [(mac4(ONE), True)]),
        (igmp(b"\x12\0\0\0" + ONE, b""), [(mac4(ONE), True)]),
        (igmp(b"\x17\0\0\0" + ONE), [(mac4(ONE), False)]),
        (
            igmp(b"\x22\0\0\0\0\0\0\3" + record(4, ONE) + record(3, TWO) + record(5, ONE, bytes(4))),
            [(mac4(ONE), True), (mac4(TWO), False), (mac4(ONE), True)],
        ),
        (igmp(b"\x22\0\0\0\0\0\0\1" + record(4, socket.inet_aton("224.0.0.251"))), []),
        (mld(b"\x83\0\0\0\0\0\0\0" + SIX), [(mac6(SIX), True)]),
        (mld(b"\x84\0\0\0\0\0\0\0" + SIX), [(mac6(SIX), False)]),
        (mld(b"\x8f\0\0\0\0\0\0\2" + record(4, SIX) + record(3, SIX)), [(mac6(SIX), True), (mac6(SIX), False)]),
        (igmp(b"\x11\0\0\0" + ONE), []),
    ],
    ids=["v2", "v1", "leave", "v3", "for everybody", "mld1", "done", "mld2", "a query"],
)
def test_reports(frame: bytes, found: list[tuple[bytes, bool]]) -> None:
    assert reported(frame) == found


def test_damaged_reports_cost_nothing() -> None:
    rng = random.Random(1)
    sound = [igmp(b"\x22\0\0\0\0\0\0\3" + 3 * record(4, ONE)), mld(b"\x8f\0\0\0\0\0\0\2" + 2 * record(4, SIX))]
    for _ in range(5000):
        frame = bytearray(rng.choice(sound))
        for _ in range(rng.randrange(1, 4)):
            frame[rng.randrange(12, len(frame))] = rng.randrange(256)
        assert len(reported(bytes(frame[: rng.randrange(len(frame) + 1)]))) <= 20


def test_members_by_looks_and_reports() -> None:
    members, one, two = Members(), mac4(ONE), mac4(TWO)
    members.looked(frozenset({one}), 0.0)
    assert not members.heard(igmp(b"\x16\0\0\0" + TWO), 5.0)
    assert members.groups == {one, two}
    members.looked(frozenset(), 4.0)
    assert members.groups == {two}, "it joined while the look was under way"
    assert members.heard(igmp(b"\x17\0\0\0" + TWO), 6.0), "somebody else may still be in it"
    members.looked(None, 7.0)
    assert members.groups is None


def test_who_gets_a_groups_frames() -> None:
    one, two, three, four = map(PeerName, (1, 2, 3, 4))
    group, other = mac4(ONE), mac4(TWO)
    wanted = {two: frozenset({group}), three: frozenset({other}), four: None}
    found = branches({two: two, three: three, four: four}, wanted)
    assert found == {OTHER_GROUPS: (four,), group: (two, four), other: (three, four)}
    assert list(found)[-1] == OTHER_GROUPS
    found = branches({two: two, three: three, four: two}, wanted)
    assert found == {OTHER_GROUPS: (two,), group: (two,), other: (two, three)}, "the fourth is behind the second"
    assert branches({two: three, three: three}, wanted) == {OTHER_GROUPS: (), group: (three,), other: (three,)}
    assert branches({one: one}, {}) == {OTHER_GROUPS: (one,)}


def test_messages() -> None:
    groups = frozenset({mac4(ONE), mac6(SIX)})
    assert decode(encode(groups, asks=True)) == (groups, True)
    assert decode(encode(None, asks=False)) == (None, False)
    many = frozenset(bytes((1, 0, 0x5E, 1, n >> 8, n & 255)) for n in range(1001))
    assert decode(encode(many, asks=False)) == (None, False)
    assert decode(b"\2\0") is None and decode(b"\1\0abc") is None and decode(b"") is None
    assert is_for_members(mac4(ONE)) and not is_for_members(b"\xff" * 6)


async def test_a_join_right_after_a_broadcast_waits_less_than_a_tenth_of_a_second():
    told = []
    gossip = GroupGossip("", set, is_ours=bool, changed=list, look=frozenset, log=logging.getLogger("test"))
    gossip._channel = SimpleNamespace(broadcast=told.append)
    gossip._tell()
    container, ear = socket.socketpair(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    with container, ear:
        container.send(igmp(b"\x16\0\0\0" + ONE))
        gossip._readable(ear)
    # Timers of one event loop keep their order, however late they are.
    await asyncio.sleep(0.1)
    assert decode(told[-1]) == ({mac4(ONE)}, False)


async def test_a_join_is_told_again_after_links_changed():
    told, links, log = [], [1], logging.getLogger("test")
    gossip = GroupGossip("", set, is_ours=bool, changed=list, look=frozenset, log=log, topology=lambda: links[0])
    gossip._channel = SimpleNamespace(broadcast=told.append)
    gossip._tell()
    now = asyncio.get_running_loop().time()
    links[0] = 2
    gossip._repeat(now)
    assert len(told) == 1, "hosts that have heard nothing ask"
    gossip._members.heard(igmp(b"\x16\0\0\0" + ONE), now)
    gossip._tell()
    for links[0], later_s, count in ((2, 5, 2), (3, 10, 3), (3, 15, 3), (4, 200, 3)):
        gossip._repeat(now + later_s)
        assert len(told) == count
    assert decode(told[-1]) == ({mac4(ONE)}, False)


async def test_among_many_unknown_hosts_a_broadcast_comes_before_requests(monkeypatch):
    told, asked, peers = [], [], set(range(2, 102))
    gossip = GroupGossip("", set, is_ours=bool, changed=list, look=frozenset, log=logging.getLogger("test"))
    gossip._channel = SimpleNamespace(broadcast=told.append, unicast=lambda name, message: asked.append(name))
    for name in ("_ASK_S_PER_PEER", "_ASK_AGAIN_S", "_ASK_AGAIN_S_PER_PEER"):
        monkeypatch.setattr(f"weave_py.router.groups.{name}", 0)
    gossip._ask_others(peers)
    assert (len(told), asked) == (1, [])
    for name in peers - {7}:
        gossip.on_broadcast(name, told[0])
    gossip._ask_others(peers)
    assert (len(told), asked) == (1, [7])
