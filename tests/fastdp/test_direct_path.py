"""The probes of direct routing, and the state machine that decides by them."""

from collections.abc import Callable, Sequence

import pytest

from fastdp.direct.codec import DirectProbeKind, ProbeMarker, encode_direct_probe, parse_direct_reply
from fastdp.direct.path import Attempt, DirectPath, DirectState
from fastdp.timing import TIMING
from mesh.overlay.frames import checksum
from tests.vectors import load

MACS = bytes.fromhex("02bb00000002 02bb00000001")
ONE, TWO, THREE, FOUR = (bytes((10, 32, 0, number)) for number in (1, 2, 3, 4))
MARKER = ProbeMarker(1, 2, 7, 5, DirectProbeKind.UDP)


def reflect(frame: bytes) -> bytes:
    """Mark a probe as a reply, as the peer's kernel does."""
    return frame[:86] + b"\0\0\0\1" + frame[90:]


def test_probe_matches_its_vector_and_only_its_reply_is_parsed() -> None:
    (vector,) = (bytes.fromhex(row["hex"]) for row in load("mesh", "extensions.json") if row["name"] == "direct-probe")
    assert encode_direct_probe(MARKER, MACS, ONE, TWO, 96, 0x00010002) == vector
    reply = reflect(vector)
    assert parse_direct_reply(reply) == MARKER
    assert [parse_direct_reply(frame) for frame in (vector, reply[:100], reply[:106] + bytes(4))] == [None] * 3


@pytest.mark.parametrize("kind", DirectProbeKind)
@pytest.mark.parametrize("size", [4, 16], ids=["IPv4", "IPv6"])
def test_probe_and_reply_have_the_full_mtu_and_valid_checksums(kind: DirectProbeKind, size: int) -> None:
    source, destination = ONE.rjust(size, b"\xfd"), TWO.rjust(size, b"\xfd")
    request = encode_direct_probe(MARKER._replace(kind=kind), MACS, source, destination, 1377, 0xDEADBEEF)
    for packet in (request[14:], reflect(request)[14:]):
        header, protocol = (20, packet[9]) if size == 4 else (40, packet[6])
        assert len(packet) == (94 if kind is DirectProbeKind.SYN else 1377) and (
            size == 16 or checksum(packet[:20]) == 0
        )
        pseudo_header = source + destination + bytes((0, protocol)) + (len(packet) - header).to_bytes(2, "big")
        assert checksum((b"" if protocol == 1 else pseudo_header) + packet[header:]) == 0


class Prober:
    """Runs a path as the router does for a link in use. `passes` decides which probes are reflected."""

    def __init__(self, destinations: Sequence[bytes] = (TWO,)) -> None:
        self.path, self.now, self.ticks = DirectPath(), 100.0, 0
        self.destinations = list(destinations)
        self.passes: Callable[[Attempt, DirectProbeKind], bool] = lambda attempt, kind: True
        self.attempts: list[Attempt] = []
        self.states: list[DirectState] = []

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / TIMING.kernel_poll)):
            if self.ticks % 4 == 0:
                self.path.start_round(self.ticks, self.now)
            serial = self.path.serial
            if serial is not None and (attempt := self.path.attempt([ONE], self.destinations, self.now)):
                self.attempts.append(attempt)
                for kind in attempt.kinds:
                    if self.passes(attempt, kind):
                        self.path.on_reply(serial, kind)
            if self.states[-1:] != [self.path.state]:
                self.states.append(self.path.state)
            self.now, self.ticks = self.now + TIMING.kernel_poll, self.ticks + 1


@pytest.mark.parametrize("filtered", DirectProbeKind)
def test_path_gets_no_lifetime_while_one_kind_of_probe_is_lost(filtered: DirectProbeKind) -> None:
    prober = Prober()
    prober.passes = lambda attempt, kind: kind is not filtered
    prober.run(120)
    assert (prober.states, prober.path.valid_until, prober.path.lost) == ([DirectState.UNPROVEN], 0, [filtered])
    assert len(prober.attempts) < 50 and not prober.path.is_undecided


def test_filter_ends_the_lifetime_within_3_s_and_three_rounds_restore_it() -> None:
    prober = Prober()
    prober.run(4.25)
    assert prober.now < prober.path.valid_until < prober.now + 3
    prober.passes = lambda attempt, kind: False
    prober.run(3)
    assert (prober.path.state, prober.path.valid_until) == (DirectState.FAILED, 0)
    prober.run(60)
    prober.passes, before = lambda attempt, kind: True, len(prober.attempts)
    while not prober.path.valid_until:
        prober.run(TIMING.kernel_poll)
    assert len(prober.attempts) - before == 3 and prober.now < 167.25 + 12
    assert (prober.path.state, prober.path.lost) == (DirectState.DIRECT, ())


def test_five_lost_attempts_in_every_round_do_not_end_direct_routing() -> None:
    prober = Prober()
    prober.run(1)
    prober.passes = lambda attempt, kind: len(prober.attempts) % 6 == 1
    prober.run(60)
    assert prober.states == [DirectState.DIRECT]


def test_suspended_router_keeps_its_state_but_late_replies_grant_no_lifetime() -> None:
    prober = Prober()
    prober.run(1)
    path = prober.path
    path.start_round(9, 101.0)
    assert path.attempt([ONE], [TWO], 101.0) and path.attempt([ONE], [TWO], 500.0)
    assert not any(path.on_reply(8, kind) for kind in DirectProbeKind)
    assert [path.on_reply(9, kind) for kind in DirectProbeKind] == [False, False, False, True]
    assert (path.state, path.valid_until) == (DirectState.DIRECT, 101.0 + TIMING.direct_lifetime)


def test_addresses_are_probed_in_turn_and_new_ones_first() -> None:
    prober = Prober([TWO, THREE])
    prober.run(3)
    prober.destinations.append(FOUR)
    prober.run(3)
    assert [attempt.destination for attempt in prober.attempts] == [TWO, THREE, TWO, FOUR, THREE, TWO]


def test_filter_for_one_address_holds_the_link_in_vxlan_until_that_address_is_gone() -> None:
    prober = Prober([TWO, THREE, FOUR])
    prober.passes = lambda attempt, kind: attempt.destination != FOUR
    prober.run(120)
    assert prober.states == [DirectState.DIRECT, DirectState.FAILED]
    prober.destinations.remove(FOUR)
    prober.run(12)
    assert prober.path.state is DirectState.DIRECT


def test_probes_for_a_container_that_has_ended_do_not_count_against_the_path() -> None:
    prober = Prober([TWO, THREE])
    prober.passes = lambda attempt, kind: attempt.destination != THREE
    prober.run(2.5)
    prober.destinations.remove(THREE)
    prober.run(5)
    assert prober.states == [DirectState.DIRECT]
