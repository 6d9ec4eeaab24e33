"""Differential test: compares the C extension with Python on the same valid, damaged and random input.

    python -m tests.sleeve.differ --seeds 500 --seed 1
    python -m tests.sleeve.differ --core DIR            an extension built elsewhere, for example with sanitizers

Three whole nodes (`tests.sleeve.stacks`: Python frame by frame, the C extension, Python with GRO) get the same
datagrams from peers and foreign addresses, and the same frames from the TAP, with or without offloads. Their counters
must agree, and so must the frames on the bridge and at each neighbour, in send path, ECN and the order of each flow.
The input depends only on the seed.
"""

import argparse
import importlib.machinery
import importlib.util
import os
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Hashable, Sequence
from pathlib import Path
from random import Random, choice
from typing import TYPE_CHECKING

from mesh.base.names import PeerName
from sleeve.datagram import frame_header
from tests.sleeve.offload import Packet, Vnet, cut, ones_complement

if TYPE_CHECKING:
    from tests.sleeve.stacks import Sent, Stack

# How long a difference may last before it counts, since a busy kernel delivers datagrams late.
_LATE_S = 30.0
_EDGES = (0, 1, 2, 13, 14, 15, 20, 33, 34, 54, 59, 60, 64, 255, 256, 1386, 1400, 1414, 1415, 9000, 65463, 65487, 65535)


class Differ:
    """Three nodes and the generator of their input."""

    def __init__(self, seed: int, random: Random | None = None) -> None:
        from tests.sleeve import stacks

        self.stacks = stacks
        self.random = random or Random(seed)
        # When MAC addresses move between peers, upcalled frames overtake others, so they are sent one at a time.
        self.stable_macs = seed % 2 == 0
        passing = self.random.random() < 0.7
        self.plain = stacks.Stack("python", fragments_pass=passing)
        self.core = stacks.Stack("native", fragments_pass=passing)
        self.python_gro = stacks.Stack("python", fragments_pass=passing)
        self.macs = [stacks.LOCAL, stacks.LOCAL2, stacks.REMOTE, stacks.FAR, stacks.UNKNOWN_MAC, b"\xff" * 6]
        self.macs += [bytes(6), b"\x01\x80\xc2\0\0\0", b"\x33\x33\0\0\0\1"]
        self.earlier: list[tuple[int, bytes]] = []
        # The stage of rekeying of each neighbour.
        self.stages: Counter[int] = Counter()

    def close(self) -> None:
        for stack in self.all():
            stack.close()

    def all(self) -> tuple[Stack, Stack, Stack]:
        return self.plain, self.core, self.python_gro

    # --- generated input ---

    def mac(self, *likely: bytes) -> bytes:
        return self.random.choice(likely if self.stable_macs or self.random.random() < 0.8 else self.macs)

    def size(self) -> int:
        draw = self.random.random()
        if draw < 0.2:
            return self.random.choice(_EDGES)
        return self.random.randrange(1500 if draw < 0.9 else 20000)

    def packet(self, destination: bytes, source: bytes, payload: int) -> Packet:
        random = self.random
        return Packet(
            destination,
            source,
            random.randbytes(payload),
            v6=random.random() < 0.3,
            udp=random.random() < 0.4,
            ident=random.choice((0, 5, 65535)),
            df=random.random() < 0.8,
            sequence=random.choice((0, 1000, 0xFFFFFF00)),
            flags=random.choice((0x10, 0x18, 0x11, 0x02, 0x50, 0x90, 0x30)),
            options=random.choice((b"", b"", b"\1\1\x08\x0a" + bytes(8), b"\1" * 40)),
            ports=(random.choice((1000, 1001)), 2000),
            tos=random.choice((0, 0, 1, 2, 3)),
            vlan=random.choice((b"", b"", b"", b"\x81\0\0\7")),
        )

    def frame(self, destination: bytes, source: bytes) -> bytes:
        """Any frame, usually a valid one."""
        random = self.random
        draw = random.random()
        if draw < 0.1:
            return random.randbytes(self.size() % 1600)
        if draw < 0.15:
            return bytes(random.choice((14, 22, 100, 1414)))
        if draw < 0.17:
            return random.choice(
                (bytes(14) + bytes((random.randrange(4),)), bytes(12) + b"\x88\xb5")
            ) + random.randbytes(2)
        if draw < 0.22:
            return (b"\xff" * 6 + source + b"\x08\x06" + random.randbytes(8)).ljust(60, b"\0")
        built = bytearray(self.packet(destination, source, self.size() % 9000).to_bytes())
        if random.random() < 0.15:
            for _ in range(random.randrange(1, 4)):
                built[random.randrange(14 if self.stable_macs else 0, len(built))] ^= 1 << random.randrange(8)
        if random.random() < 0.05:
            built += bytes(random.randrange(1, 30))
        if random.random() < 0.05:
            del built[random.randrange(len(built)) :]
        return bytes(built)

    def stream(self, destination: bytes, source: bytes) -> list[bytes]:
        """Frames of one flow, as in a bulk transfer, with an occasional different one."""
        random = self.random
        first = self.packet(destination, source, 0)
        size = random.choice((1, 64, 500, 1300))
        frames, sequence, ident = [], first.sequence, first.ident
        for number in range(random.randrange(2, 12)):
            changed: dict[str, object] = {"sequence": sequence & 0xFFFFFFFF, "ident": ident & 0xFFFF}
            length = size
            if random.random() < 0.15:
                changed |= random.choice(
                    ({"flags": 0x18}, {"flags": 0x11}, {"window": 7}, {"acknowledged": 9}, {"tos": 9}, {"sequence": 7},
                     {"ident": 77}, {"df": not first.df}, {"options": b"\1\1\1\1"}, {"ports": (7, 8)})
                )  # fmt: skip
            elif random.random() < 0.15:
                length = random.randrange(0, 2 * size)
            fields = {name: getattr(first, name) for name in first.__slots__}
            built = bytearray(Packet(**{**fields, "payload": bytes((number,)) * length, **changed}).to_bytes())
            if first.udp and random.random() < 0.1:
                built[first.l4 + 6 : first.l4 + 8] = b"\0\0"
            if random.random() < 0.05:
                built[-1] ^= 1
            frames.append(bytes(built))
            sequence += length
            ident += random.choice((1, 1, 1, 1, 0))
        return frames

    # --- steps ---

    def send_datagrams(self) -> None:
        """Send datagrams of a neighbour, some of them damaged, replayed or from a foreign address."""
        random, stacks = self.random, self.stacks
        peer = random.choice(list(stacks.NEIGHBOURS))
        for _ in range(random.randrange(1, 4) if self.stable_macs else 1):
            body = b""
            while random.random() < 0.7 and len(body) < (30000 if self.stable_macs else 1):
                # Most frames are of a source whose parent this neighbour is; the others fail the reverse path check.
                behind = [source for source, hop in stacks.HOPS.items() if hop == peer and source in (2, 4)] * 3
                source = random.choice((*behind, 2, 4) if self.stable_macs else (*behind, peer, 2, 3, 4, 5, 9, 1))
                to = random.choice((1, 1, 1, 1, 2, 3, 5, 9))
                mac = {2: stacks.REMOTE, 4: stacks.FAR}.get(source, stacks.UNKNOWN_MAC)
                destination, sender = self.mac(stacks.LOCAL, stacks.LOCAL2, b"\xff" * 6), self.mac(mac)
                draw = random.random()
                built = self.stream(destination, sender) if draw < 0.5 else [self.frame(destination, sender)]
                for frame in built:
                    body += frame_header(PeerName(source), PeerName(to), len(frame)) + frame
            if random.random() < 0.05:
                body += random.randbytes(random.randrange(20))
            self._send_body(peer, body[:60000])

    def _send_body(self, peer: int, body: bytes) -> None:
        random = self.random
        df = random.random() < 0.5
        datagram = b""
        for stack in self.all():
            datagram = stack.neighbours[peer].session.seal(body, df)
        draw = random.random()
        if draw < 0.1 and not (self.stable_macs and self.stacks.NEIGHBOURS[peer] is None):
            # Damage to an unencrypted datagram goes unnoticed, and may change the source of its frames.
            damaged = bytearray(datagram)
            damaged[random.randrange(len(damaged))] ^= 1 << random.randrange(8)
            datagram = bytes(damaged)
        elif draw < 0.15:
            datagram = datagram[: random.randrange(len(datagram) + 1)]
        elif draw < 0.2 and any(sender == peer for sender, _ in self.earlier):
            datagram = random.choice([earlier for sender, earlier in self.earlier if sender == peer])
        elif draw < 0.25:
            self.earlier = [*self.earlier[-20:], (peer, datagram)]
        # An encrypted datagram would be accepted, and might overtake earlier ones on the other socket.
        foreign = self.stacks.NEIGHBOURS[peer] is None and random.random() < 0.05
        ecn = random.choice((0, 0, 0, 1, 2, 3))
        for stack in self.all():
            neighbour = stack.neighbours[peer]
            neighbour.set_ecn(ecn)
            (neighbour.foreign_sock if foreign else neighbour.sock).sendto(datagram, neighbour.to)

    def step_rekeying(self) -> None:
        """One step of rekeying: both accept the new key, the peer uses it, we use it, the old one is dropped."""
        peer = self.random.choice([peer for peer, key in self.stacks.NEIGHBOURS.items() if key is not None])
        key, stage = self.random.randbytes(32), self.stages[peer]
        self.stages[peer] = (stage + 1) % 4
        for stack in self.all():
            ours = next(link.channel for link in stack.data_path.links() if link.peer == peer)
            theirs = stack.neighbours[peer].session
            if stage == 0:
                ours.accept_new_key(key)
                theirs.accept_new_key(key)
            elif stage == 1:
                theirs.send_with_new_key()
            elif stage == 2:
                ours.send_with_new_key()
            else:
                ours.forget_key()
                theirs.forget_key()

    def send_captured_frames(self) -> None:
        """Send frames from the bridge: segmented to the Python nodes, with offloads to the C extension."""
        random, stacks = self.random, self.stacks
        for _ in range(random.randrange(1, 6)):
            destination = self.mac(stacks.REMOTE, stacks.FAR, b"\xff" * 6)
            source = self.mac(stacks.LOCAL, stacks.LOCAL2)
            if random.random() < 0.5:
                frame = self.frame(destination, source)
                self._send_to_taps(Vnet(), frame)
                continue
            packet = self.packet(destination, source, random.randrange(1, 20000))
            fields = {name: getattr(packet, name) for name in packet.__slots__}
            packet = Packet(**{**fields, "checksum": False})
            gso = random.choice((0, 1300, 1346, 1388, 1400, 4000))
            if gso and len(packet.payload) // gso > 60:
                gso = 0
            raw = packet.unfinished(gso)
            self._send_to_taps(Vnet.read(raw), raw[Vnet.SIZE :])

    def _send_to_taps(self, head: Vnet, frame: bytes) -> None:
        pieces = cut(head, frame)
        self.core.tap.send(head.to_bytes() + frame)
        # The number of frames that are read at a time is limited.
        if not self.stable_macs:
            self.core.settle()
        for piece in pieces:
            # The Python path leaves segmentation and checksums to the kernel.
            self.python_gro.tap.send(Vnet().to_bytes() + piece)
        self.python_gro.settle()
        for piece in pieces:
            self.plain.tap.send(Vnet().to_bytes() + piece)
            self.plain.settle()

    def step(self) -> None:
        """One round. Raises AssertionError where the nodes differ."""
        if self.random.random() < 0.1:
            self.step_rekeying()
        if self.random.random() < 0.6:
            self.send_datagrams()
        else:
            self.send_captured_frames()
        bridges: list[list[bytes]] = [[], [], []]
        neighbours: list[list[Sent]] = [[], [], []]
        end = time.monotonic() + _LATE_S
        while True:
            for stack, bridge, sent in zip(self.all(), bridges, neighbours, strict=True):
                stack.settle()
                bridge += map(_normalize_frame, stack.injected())
                sent += stack.read_sent()
            try:
                self._assert_same("core", self.core, bridges[1], bridges[0], neighbours[1], neighbours[0])
                self._assert_same("joining", self.python_gro, bridges[2], bridges[0], neighbours[2], neighbours[0])
            except AssertionError:
                # A busy kernel is slow to deliver, even on loopback.
                if time.monotonic() > end:
                    raise
                time.sleep(0.002)
            else:
                break
        expected, *others = (stack.take_activity() for stack in self.all())
        assert others == [expected, expected], "the activity of the links"

    def _assert_same(
        self,
        who: str,
        stack: Stack,
        bridge: list[bytes],
        plain: list[bytes],
        sent: list[Sent],
        expected: list[Sent],
    ) -> None:
        assert Counter(bridge) == Counter(plain), _describe_difference(f"{who}, bridge", bridge, plain)
        assert _group_by_flow(bridge) == _group_by_flow(plain), f"{who}: the order of a flow on the bridge"
        assert Counter(sent) == Counter(expected), _describe_difference(f"{who}, neighbours", sent, expected)
        assert stack.counts == self.plain.counts, (who, stack.counts, self.plain.counts)
        for mac, owner, _ in self.plain.router.macs.list_entries():
            assert stack.router.macs.owner(mac) == owner, f"{who}: {mac.hex(':')}"
        assert len(stack.router.macs) == len(self.plain.router.macs)

    def send_bad_headers(self) -> None:
        """Send virtio-net headers that no kernel writes: they must affect no other frame."""
        random = self.random
        kinds, numbers = [random.choice((0, 1, 5, 0x80, 0x84)) for _ in "12"], [random.choice(_EDGES) for _ in "1234"]
        head = Vnet(*kinds, *numbers)
        frame = head.to_bytes()[: random.choice((3, 10, 10, 10))] + self.frame(self.macs[2], self.macs[0])
        for stack in (self.core, self.python_gro):
            stack.tap.send(frame)
            stack.settle()
            stack.injected()
            stack.read_sent()


def _normalize_frame(frame: bytes) -> bytes:
    """Clear what GRO may change: the identification of a packet that is never fragmented (RFC 6864)."""
    if frame[12:15] != b"\x08\0\x45" or frame[20:22] != b"\x40\0" or ones_complement(frame[14:34]) != 0xFFFF:
        return frame
    return frame[:18] + bytes(2) + frame[20:24] + bytes(2) + frame[26:]


def _group_by_flow(frames: list[bytes]) -> dict[bytes, list[bytes]]:
    """Group frames by Ethernet header and, for IP, by protocol, addresses and the next bytes (usually ports)."""
    flows: dict[bytes, list[bytes]] = defaultdict(list)
    for frame in frames:
        if len(frame) > 1414:
            # An oversize flood is relayed by Python, so it may be late.
            continue
        key = {b"\x08\0": frame[23:24] + frame[26:38], b"\x86\xdd": frame[20:21] + frame[22:58]}.get(frame[12:14], b"")
        flows[frame[:14] + key].append(frame)
    return flows


def _describe_difference(where: str, core: Sequence[Hashable], plain: Sequence[Hashable]) -> str:
    more, less = Counter(core) - Counter(plain), Counter(plain) - Counter(core)
    shown = [repr(item)[:300] for surplus in (more, less) for item in list(surplus)[:1]]
    return f"{where}: {sum(more.values())} more, {sum(less.values())} less than plain Python: {shown}"


def load_core(directory: str) -> None:
    """Load the C extension from this directory instead of the installed one."""
    path = next(Path(directory).glob("sleeve/_sleeve*.so"))
    loader = importlib.machinery.ExtensionFileLoader("sleeve._sleeve", str(path))
    spec = importlib.util.spec_from_file_location("sleeve._sleeve", path, loader=loader)
    assert spec is not None
    module = importlib.util.module_from_spec(spec)
    loader.exec_module(module)
    sys.modules["sleeve._sleeve"] = module


def run(seed: int, steps: int) -> None:
    """Run `steps` rounds on fresh nodes."""
    differ = Differ(seed)
    try:
        for number in range(steps):
            try:
                differ.step()
            except AssertionError as error:
                raise AssertionError(f"seed {seed}, step {number}: {error}") from error
        # These come last, because they change the C extension's counters.
        for _ in range(steps // 4):
            differ.send_bad_headers()
    finally:
        differ.close()


def main() -> None:
    """Run the given number of consecutive seeds."""
    parser = argparse.ArgumentParser(prog="tests.sleeve.differ")
    parser.add_argument("--seeds", type=int, default=30)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--steps", type=int, default=60)
    parser.add_argument("--core", default="")
    options = parser.parse_args()
    # Datagrams of several senders keep their order on the loopback interface only if one processor handles all of them.
    os.sched_setaffinity(0, {choice(sorted(os.sched_getaffinity(0)))})
    if options.core:
        load_core(options.core)
    for seed in range(options.seed, options.seed + options.seeds):
        run(seed, options.steps)
    print(f"{options.seeds} seeds of {options.steps} rounds: no difference")


if __name__ == "__main__":
    main()
