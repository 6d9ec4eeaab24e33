"""Tells the other hosts which multicast groups our containers have joined, so that only those hosts get their frames.

Containers' reports are read from the bridge: a join is told at once. At intervals, and after a container left a group,
all containers are looked at (`host.memberships`). The gossip channel `groups` carries each host's list: broadcast when
it changes, and exchanged between two hosts that do not know each other's yet. The core is `overlay.groups`.
Source: docs/protocol/extensions.md, "Groups".
"""

import asyncio
import contextlib
import logging
import socket
import time
from collections.abc import Callable, Collection
from functools import lru_cache, partial
from typing import TYPE_CHECKING

from bpf import socket_filter
from host.errors import HostError
from host.memberships import joined
from mesh.interfaces import Gossip, GossipError
from mesh.names import PeerName, format_peer_name
from mesh.scheduler import tick_interval, until_beat
from overlay.forwarding import FrameRouter
from overlay.groups import MAX_GROUPS, Groups, Members, branches, is_for_members
from weave_py.router.takeover import CONNECTIONS_FIRST_S

if TYPE_CHECKING:
    from fastdp.datapath import FastDataPath
    from fastdp.direct import DirectDataPath
    from mesh.tcp import MeshService

CHANNEL = "groups"
_FORMAT = 1
# Flags of a message: the sender wants everything; it asks for the receiver's list.
_ALL, _ASK = 1, 2
# Interval at which the groups of all containers are read, and the wait after a report that a container left a group.
_LOOK_S, _LOOK_SOON_S = 120.0, 0.5
# Wait before a broadcast of joined groups: after a quiet time, and soon after another broadcast. A join must take
# effect on other hosts within 0.2 s.
_SOON_S, _NEXT_S = 0.005, 0.05
# Number of requests to a host for its groups, the wait before the first one, and between two.
_ASKED_TIMES = 3
_ASK_S_PER_PEER, _ASK_AGAIN_S, _ASK_AGAIN_S_PER_PEER = 1 / 5, 4.0, 1 / 5
# A small mesh is asked at once; a large one when it has formed.
_ASK_AT_ONCE_S = 5.0
# With so many unknown hosts a broadcast of our groups replaces the first request: where all start together, all do
# so, and nobody has to relay a request for each pair.
_MANY_UNKNOWN = 50
# A broadcast is lost with a link on its way, whose end may be noticed this much later.
_UNSURE_S = 120.0
_IPV4, _IPV6 = 0x0800, 0x86DD
# Classic BPF: load octet, jump if equal, return. IPv4 with protocol IGMP; IPv6 with a hop-by-hop header before ICMPv6.
_LOAD, _EQUAL, _RETURN = 0x30, 0x15, 0x06
_FILTERS = {
    _IPV4: ((_LOAD, 0, 0, 23), (_EQUAL, 0, 1, 2), (_RETURN, 0, 0, 65535), (_RETURN, 0, 0, 0)),
    _IPV6: (
        (_LOAD, 0, 0, 20), (_EQUAL, 0, 3, 0), (_LOAD, 0, 0, 54), (_EQUAL, 0, 1, 58), (_RETURN, 0, 0, 65535),
        (_RETURN, 0, 0, 0),
    ),
}  # fmt: skip


def _ear(bridge: str, protocol: int) -> socket.socket:
    """A socket that receives reports from a bridge."""
    ear = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
    try:
        socket_filter.attach(ear, _FILTERS[protocol])
        ear.bind((bridge, protocol))
    except BaseException:
        ear.close()
        raise
    return ear


def encode(groups: Groups | None, *, asks: bool) -> bytes:
    """A message with a host's groups; None: it wants everything."""
    if groups is None or len(groups) > MAX_GROUPS:
        return bytes((_FORMAT, _ALL | _ASK * asks))
    return bytes((_FORMAT, _ASK * asks)) + b"".join(sorted(groups))


# Most hosts have the same groups, and share one set of them.
@lru_cache(maxsize=16)
def _groups(macs: bytes) -> Groups:
    return frozenset(macs[at : at + 6] for at in range(0, len(macs), 6))


def decode(message: bytes) -> tuple[Groups | None, bool] | None:
    """A host's groups, None for everything, and whether it asks for ours; None if the format is unknown."""
    if len(message) < 2 or message[0] != _FORMAT or (len(message) - 2) % 6 or len(message) > 2 + 6 * MAX_GROUPS:
        return None
    return None if message[1] & _ALL else _groups(message[2:]), bool(message[1] & _ASK)


class GroupGossip:
    """The user of the channel. `is_ours(mac)`: whether a container of this host has the address.

    `changed` is called some time after the groups of a host changed. `look` gives the groups of all containers,
    `topology` a digest of it.
    """

    def __init__(
        self,
        bridge: str,
        peers: Callable[[], Collection[PeerName]],
        *,
        is_ours: Callable[[bytes], bool],
        changed: Callable[[], None],
        look: Callable[[], Groups | None],
        log: logging.Logger,
        topology: Callable[[], int] = int,
    ) -> None:
        self._bridge = bridge
        self._topology = topology
        # After a change of our groups: the topology along which it was broadcast, and until when that matters.
        self._unsure = 0, 0.0
        self._peers = peers
        self._is_ours = is_ours
        self._changed = changed
        self._look = look
        self._log = log
        self._members = Members()
        # Our groups as last broadcast (None: all), once `_known` is true.
        self._told: Groups | None = None
        self._known = False
        self.wanted: dict[PeerName, Groups | None] = {}
        # The number of times that each host was asked, and when it may be asked again.
        self._asked: dict[PeerName, tuple[int, float]] = {}
        # Our groups as last sent to each host by a unicast.
        self._sent: dict[PeerName, Groups | None] = {}
        self._channel: Gossip | None = None
        self._ears: list[socket.socket] = []
        self._telling: asyncio.TimerHandle | None = None
        self._changing: asyncio.TimerHandle | None = None
        self._cost = 0.0
        self._next_word = 0.0
        self._left = asyncio.Event()

    def start(self, channel: Gossip) -> None:
        """Use this channel, and listen to reports."""
        self._channel = channel
        try:
            for protocol in _FILTERS:
                ear = _ear(self._bridge, protocol)
                self._ears.append(ear)
                asyncio.get_running_loop().add_reader(ear, self._readable, ear)
        except OSError as error:
            self._log.warning("this host gets the multicast of all groups, since reports cannot be read: %s", error)

    def stop(self) -> None:
        """Stop listening."""
        for timer in (self._telling, self._changing):
            if timer is not None:
                timer.cancel()
        for ear in self._ears:
            asyncio.get_running_loop().remove_reader(ear)
            ear.close()
        self._ears.clear()

    def document(self) -> dict[str, object]:
        """For the report: our containers' groups, None for everything; the hosts that get the frames of all groups."""
        groups = self._members.groups
        everything = [name for name in self._peers() if self.wanted.get(name) is None]
        return {
            "Groups": None if groups is None else sorted(group.hex(":") for group in groups),
            "Unpruned": sorted(map(format_peer_name, everything)),
        }

    async def follow(self) -> None:
        """Look at the containers, and ask hosts whose groups are unknown, until cancelled."""
        await asyncio.sleep(CONNECTIONS_FIRST_S)
        next_look = 0.0
        loop = asyncio.get_running_loop()
        while True:
            if self._left.is_set() or loop.time() >= next_look:
                self._left.clear()
                next_look = loop.time() + _LOOK_S
                await self._look_now()
            peers = set(self._peers())
            self._ask_others(peers)
            self._repeat(loop.time())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(until_beat(tick_interval(len(peers)), time.time())):
                    await self._left.wait()
                await asyncio.sleep(_LOOK_SOON_S)

    async def _look_now(self) -> None:
        begun = asyncio.get_running_loop().time()
        try:
            groups = await asyncio.to_thread(self._look) if self._ears else None
        except (HostError, OSError) as error:
            self._log.debug("containers' groups are unknown: %s", error)
            groups = None
        self._members.looked(None if groups is None else frozenset(filter(is_for_members, groups)), begun)
        self._tell()

    # --- our containers ---

    def _readable(self, ear: socket.socket) -> None:
        now = asyncio.get_running_loop().time()
        for _ in range(100):
            try:
                frame = ear.recv(65535)
            except OSError:
                break
            if self._is_ours(frame[6:12]) and self._members.heard(frame, now):
                self._left.set()
        if self._telling is None and self._known:
            self._telling = asyncio.get_running_loop().call_at(max(now + _SOON_S, self._next_word), self._tell)

    # --- gossip ---

    def _tell(self) -> None:
        """Broadcast our groups if they changed."""
        self._telling = None
        groups = self._members.groups
        if self._channel is not None and not (self._known and groups == self._told):
            now = asyncio.get_running_loop().time()
            if self._known:
                self._unsure = self._topology(), now + _UNSURE_S
            self._told, self._known = groups, True
            self._next_word = now + _NEXT_S
            self._channel.broadcast(encode(groups, asks=False))

    def _repeat(self, now: float) -> None:
        """Broadcast a recent change again if links have changed since: who missed a join would never send to us."""
        topology, until = self._unsure
        if self._channel is not None and now < until and topology != self._topology():
            self._unsure = self._topology(), until
            self._channel.broadcast(encode(self._told, asks=False))

    def _ask_others(self, peers: set[PeerName]) -> None:
        if peers == self.wanted.keys() and not self._asked:
            return
        for name in self._asked.keys() & self.wanted.keys():
            del self._asked[name]
        for held in (self.wanted, self._asked, self._sent):
            for name in held.keys() - peers:
                del held[name]
        now = asyncio.get_running_loop().time()
        unknown = peers - self.wanted.keys()
        broadcast = False
        for name in unknown:
            # Both ends ask. A host that does not use the channel never answers.
            times, due = self._asked.setdefault(name, (0, now + len(peers) * _ASK_S_PER_PEER - _ASK_AT_ONCE_S))
            if times < _ASKED_TIMES and now >= due:
                self._asked[name] = times + 1, now + _ASK_AGAIN_S + len(peers) * _ASK_AGAIN_S_PER_PEER
                if times or len(unknown) < _MANY_UNKNOWN:
                    self._send(name, asks=True)
                else:
                    broadcast = True
        if broadcast and self._channel is not None:
            self._channel.broadcast(encode(self._told, asks=False))

    def _send(self, name: PeerName, *, asks: bool) -> None:
        assert self._channel is not None, "start comes before all messages"
        try:
            self._channel.unicast(name, encode(self._told, asks=asks))
            self._sent[name] = self._told
        except GossipError:
            self._log.debug("no path for our groups to %s yet", name)

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        """A host tells its groups, and may ask for ours."""
        self._heard(sender, message)

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes:
        """A host's groups changed."""
        self._heard(source, message)
        return message

    def on_gossip(self, message: bytes) -> None:
        """This channel has no gossip between neighbours."""

    def gossip(self) -> None:
        """None: each host tells its own groups."""

    def _heard(self, name: PeerName, message: bytes) -> None:
        # A host that sends a later format gets everything.
        groups, asks = decode(message) or (None, False)
        # If both hosts ask at the same time, each has the other's groups already.
        crossed = name not in self.wanted and name in self._sent and self._sent[name] == self._told
        if name not in self.wanted or self.wanted[name] != groups:
            self.wanted[name] = groups
            if self._changing is None:
                # Spend at most a tenth of the time on it.
                delay = max(_SOON_S, 10 * self._cost)
                self._changing = asyncio.get_running_loop().call_later(delay, self._change)
        if asks and self._known and not crossed:
            self._send(name, asks=False)

    def _change(self) -> None:
        self._changing = None
        # Processor time: a moment of waiting on a busy host must not delay the next join tenfold.
        begun = time.thread_time()
        self._changed()
        self._cost = time.thread_time() - begun


def assemble(
    bridge: str,
    proc: str,
    service: "MeshService",
    frames: FrameRouter,
    fast: "FastDataPath | DirectDataPath | None",
    log: logging.Logger,
) -> GroupGossip:
    """The groups of a router's mesh, whose frames go to the hosts with members from now on."""
    router, writer = service.router, frames.writer

    def is_ours(mac: bytes) -> bool:
        if fast is not None:
            fast.read_learned()
        return frames.macs.owner(mac) in (None, router.ourself)

    def others() -> set[PeerName]:
        return service.topology.names() - {router.ourself}

    gossip = GroupGossip(
        bridge,
        others,
        is_ours=is_ours,
        changed=(lambda: None) if writer is None else writer.regroup,
        look=partial(joined, bridge, proc),
        log=log,
        topology=lambda: service.topology.digest,
    )
    if writer is not None:
        writer.branches = lambda source: branches(router.behind(source), gossip.wanted)
    return gossip
