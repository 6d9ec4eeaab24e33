"""A whole node from TAP to UDP that runs step by step, to compare the C extension with Python.

The TAP is a SOCK_SEQPACKET pair, the underlay is loopback, and each `Neighbour` is a socket with a session. Nothing
runs in the background: `settle` lets a node work until it is idle.
"""

import contextlib
import logging
import select
import socket
from collections import Counter
from collections.abc import Callable
from typing import Any

from mesh.base.interfaces import ConnectionParams
from mesh.base.names import PeerName
from mesh.base.probing import Activity
from mesh.overlay.datapath_selection import DataPathSelection
from mesh.overlay.forwarding import FrameRouter
from mesh.overlay.table import TableWriter
from sleeve.datagram import PlainSession, SealedSession, Session, decode_frames
from sleeve.datapath import SleeveDataPath
from sleeve.forwarder import SleeveForwarder
from sleeve.path import PacketPath
from sleeve.probes import parse_probe
from sleeve.python_path import PythonPath
from tests.sleeve.offload import Vnet, cut

OURSELF = PeerName(0x1)
# Peers 2 and 3 are neighbours, 4 and 5 lie behind 3; 9 is unknown.
NEIGHBOURS = {2: bytes(range(32)), 3: None, 6: bytes(range(1, 33))}
# The neighbour that marks flooded unicast.
MARKING = 6
# The neighbour that does not announce ECN.
WITHOUT_ECN = 6
HOPS = {2: 2, 3: 3, 4: 3, 5: 3, 6: 6}
FLOODS = {1: [2, 3, 6], 2: [3], 3: [2, 6], 4: [], 5: [6], 6: []}
LOCAL, LOCAL2, REMOTE, FAR, UNKNOWN_MAC = (bytes((2, 0, 0, 0, 0, n)) for n in (1, 2, 3, 4, 5))
OWNERS = {REMOTE: 2, FAR: 4}
MTU = 1400

# The neighbour, DF, the source and destination peer, the frame, and the outer ECN field.
Sent = tuple[int, bool, int, int, bytes, int]


class Loop:
    """An event loop that runs only in `turn`."""

    def __init__(self) -> None:
        self.readers: dict[int, Callable[[], None]] = {}
        self.soon: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        self.now = 1000.0

    def add_reader(self, descriptor: int, callback: Callable[[], None]) -> None:
        self.readers[descriptor] = callback

    def remove_reader(self, descriptor: int) -> None:
        self.readers.pop(descriptor, None)

    def call_soon(self, callback: Callable[..., None], *arguments: Any) -> None:
        self.soon.append((callback, arguments))

    def call_at(self, at: float, callback: Callable[[], None]) -> Loop:
        return self

    def call_later(self, wait: float, callback: Callable[[], None]) -> Loop:
        return self

    def cancel(self) -> None:
        """Timers never fire here."""

    def time(self) -> float:
        return self.now

    def turn(self) -> bool:
        """Run what is due; returns whether anything was."""
        due, self.soon = self.soon, []
        for callback, arguments in due:
            callback(*arguments)
        ready = select.select(list(self.readers), [], [], 0)[0] if self.readers else []
        for descriptor in ready:
            self.readers[descriptor]()
        return bool(due or ready)


class Topology:
    """The mesh of the tables above."""

    ourself = OURSELF

    def knows(self, name: PeerName) -> bool:
        return name in FLOODS

    def names(self) -> list[PeerName]:
        return [PeerName(name) for name in FLOODS]

    def unicast(self, destination: PeerName) -> PeerName | None:
        return PeerName(HOPS[destination]) if destination in HOPS else None

    def broadcast(self, source: PeerName) -> list[PeerName]:
        return [PeerName(hop) for hop in FLOODS.get(source, [])]

    def upstream(self, source: PeerName) -> PeerName | None:
        return self.unicast(source)

    def nickname(self, name: PeerName) -> str:
        return ""

    def short_id(self, name: PeerName) -> int | None:
        return None


class IgnoredEvents:
    """Ignores the connection's events."""

    def on_established(self) -> None: ...

    def on_failed(self, error: Exception) -> None: ...

    def send_control(self, tag: int, payload: bytes) -> None: ...


class Neighbour:
    """A neighbour's socket, and its side of the session."""

    def __init__(self, name: int, key: bytes | None, port: int) -> None:
        self.name = name
        self.sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
        self.sock.setsockopt(socket.IPPROTO_IP, socket.IP_RECVTOS, 1)
        self.sock.bind(("127.0.0.1", 0))
        # Sends with the neighbour's name from another address.
        self.foreign_sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.to = ("127.0.0.1", port)
        self.session: Session = (
            PlainSession(PeerName(name)) if key is None else SealedSession(PeerName(name), key, outbound=False)
        )

    def send(self, body: bytes, df: bool = True) -> None:
        self.send_raw(self.session.seal(body, df))

    def set_ecn(self, ecn: int) -> None:
        self.sock.setsockopt(socket.IPPROTO_IP, socket.IP_TOS, ecn)

    def receive(self) -> tuple[bytes, int]:
        """A datagram, and the traffic class of its header."""
        datagram, ((_, _, tos),), _, _ = self.sock.recvmsg(65536, socket.CMSG_SPACE(1))
        return datagram, tos[0]

    def send_raw(self, datagram: bytes) -> None:
        self.sock.sendto(datagram, self.to)

    def close(self) -> None:
        self.sock.close()
        self.foreign_sock.close()

    def read_sent(self) -> tuple[list[Sent], int]:
        """Frames that arrived, each with whether it came on the path with DF, and the number of datagrams."""
        frames: list[Sent] = []
        datagrams = 0
        with contextlib.suppress(BlockingIOError):
            while True:
                datagram, ecn = self.receive()
                datagrams += 1
                df = self.session.encrypted and bool(datagram[6] & 0x80)
                body = self.session.open(datagram)
                assert datagram[:6] == b"\0\0\0\0\0\1"
                assert body is not None
                frames += [(self.name, df, source, to, frame, ecn) for source, to, frame in decode_frames(body)]
        return frames, datagrams


def _create_path(packets: str, loop: Any) -> PacketPath:
    if packets == "python":
        return PythonPath(loop, OURSELF, "127.0.0.1", 0)
    from sleeve.native import NativePath

    class Stepped(NativePath):
        """Without threads."""

        def _start_thread(self, name: str, loops: int) -> None: ...

    return Stepped(loop, OURSELF, "127.0.0.1", 0)


class Stack:
    """A node with the named packet path."""

    def __init__(self, packets: str, *, fragments_pass: bool = True) -> None:
        self.packets = packets
        self.loop = Loop()
        log = logging.Logger("stack")
        log.addHandler(logging.NullHandler())
        loop: Any = self.loop
        self.path = _create_path(packets, loop)
        self.data_path = SleeveDataPath(loop, Topology(), self.path, log=log)
        switch = self.switch = DataPathSelection([self.data_path], log=log, peer_gone=lambda name: None)
        self.tap, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        for end in (self.tap, theirs):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 << 20)
        port = self.path.open_port(theirs.detach())
        writer = None
        if self.path.table is not None:
            # The C extension stamps addresses with the uptime. Translate that to the fake clock, which stands still.
            seen = self.path.table.read_last_seen
            self.path.table.read_last_seen = lambda mac: self.loop.now if seen(mac) else 0.0
            writer = TableWriter(Topology(), switch.find_connection, self.path.table, self.loop.call_soon, clock=float)
            switch.on_changed = writer.request_write
        self.router = FrameRouter(
            Topology(), port, switch.find_connection, clock=lambda: self.loop.now, log=log, writer=writer,
            marks_floods=switch.marks_floods,
        )  # fmt: skip
        self.data_path.attach(self.router)
        port.start(self.router.on_captured, self.data_path.flush)
        self.port = port
        self.neighbours: dict[int, Neighbour] = {}
        for name, key in NEIGHBOURS.items():
            self._connect_neighbour(switch, name, key, fragments_pass)
        for mac in (LOCAL, LOCAL2):
            self.router.macs.learn_local(mac, 0.0)
        for mac, owner in OWNERS.items():
            self.router.macs.learn_remote(mac, PeerName(owner), 0.0)
        if writer is not None:
            for source in FLOODS:
                writer.ensure_flood_tree(PeerName(source))
        self.settle()

    def _connect_neighbour(self, switch: DataPathSelection, name: int, key: bytes | None, fragments_pass: bool) -> None:
        if self.packets == "python":
            ours = self.path._sockets[0]._sock.getsockname()[1]  # type: ignore[attr-defined]
        else:
            ours = self.path._sockets[0][0].getsockname()[1]  # type: ignore[attr-defined]
        neighbour = self.neighbours[name] = Neighbour(name, key, ours)
        there = neighbour.sock.getsockname()
        features = {"Overlays": "sleeve", **({"Extensions": ""} if name == MARKING else {})}
        features |= {} if name == WITHOUT_ECN else {"SleeveECN": "1"}
        params = ConnectionParams(PeerName(name), "", 7, key, ("127.0.0.1", 1), there, True, features)
        connection = switch.prepare_connection(params, IgnoredEvents())
        connection.confirm()
        forwarder = connection.forwarder
        assert isinstance(forwarder, SleeveForwarder)
        forwarder.mtu.mtu = MTU
        forwarder.mtu.max_payload = MTU + 58
        forwarder.link.fragments_pass = fragments_pass
        forwarder.link.ecn.is_valid = name != WITHOUT_ECN
        forwarder._apply_link_state()

    def settle(self) -> None:
        """Work until nothing is left to do."""
        while True:
            stepped = False
            if self.packets == "native":
                from sleeve._sleeve import lib

                stepped = lib.core_step_rx(self.path.core) > 0  # type: ignore[attr-defined]
                stepped |= lib.core_step_tx(self.path.core) > 0  # type: ignore[attr-defined]
            if not (self.loop.turn() or stepped):
                return

    def injected(self) -> list[bytes]:
        """Read the frames on the bridge, segmenting coalesced ones."""
        frames: list[bytes] = []
        with contextlib.suppress(BlockingIOError):
            while True:
                written = self.tap.recv(70000)
                frames += cut(Vnet.read(written), written[Vnet.SIZE :])
        return frames

    def read_sent(self) -> list[Sent]:
        """Read the frames at the neighbours, except special frames other than replies to probes."""
        batches = [neighbour.read_sent()[0] for neighbour in self.neighbours.values()]
        return [sent for sents in batches for sent in sents if any(sent[4][:14]) or parse_probe(sent[4])]

    def take_activity(self) -> dict[PeerName, Activity]:
        return {link.peer: link.channel.take_activity() for link in self.data_path.links()}

    @property
    def counts(self) -> Counter[str]:
        """The counters that both packet paths keep in the same way."""
        shared = ("replayed", "malformed", "frames-in", "datagrams-in", "bytes-in", "too-big-for-datagram")
        shared += ("foreign-address", "marked-not-ect")
        total: Counter[str] = Counter()
        for link in self.data_path.links():
            total.update({name: number for name, number in link.counts.items() if name in shared})
        return total

    def close(self) -> None:
        for link in self.data_path.links():
            link.stop()
        self.data_path.close()
        with contextlib.suppress(OSError):
            self.port.close()
        self.tap.close()
        for neighbour in self.neighbours.values():
            neighbour.close()
