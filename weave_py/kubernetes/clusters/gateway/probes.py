"""Finds out whether the packets of pods arrive. Source: docs/protocol/clusters.md, "Probes".

Each active gateway offers the others its standby as a target, or itself if none is alive. The standby is an ordinary
pod, so a probe and its reply pass the tunnel, both translations, and the cluster's overlay, routes and filters.
The offer also states whether the sender's own probes are answered, so both ends know both halves of the path.

A silent standby may have a fault of its own node. So the offer also names witnesses: system pods on several nodes,
whose kernels answer a probe with "port unreachable". They are probed only while replies are overdue.

Without a standby on another node, probes do not cross the overlay, so the gateway queries its own DNS pods there.
Their silence moves no Lease: it may be their own fault, and no replica could do better.

Time is counted in rounds, so a pause of this process fails no path.
"""

import asyncio
import contextlib
import math
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address

from mesh.base.interfaces import Gossiper, GossipError
from mesh.base.names import PeerName
from weave_py.kubernetes.clusters.gateway.context import OwnPod
from weave_py.kubernetes.clusters.gateway.signals import PROBE, SignalPort
from weave_py.kubernetes.clusters.member import Member, MemberView
from weave_py.kubernetes.clusters.names import DNS_PORT
from weave_py.shared.runtime.component import Component, OpenChannel, Tasks

_CHANNEL = "cluster-probes"
_ROUND_S = 0.5
# A reply counts for longer than it takes to replace a dead standby as the target, or UDP by TCP.
_VALID_ROUNDS = 12
_OVERDUE_ROUNDS = 4
_MAX_WITNESSES, _OFFSET_BYTES = 3, 4
_ANSWERED, _CUT_OFF = 1, 2
SERVER_PORT = 53
_QUERY_ROUND_S, _SILENT_ROUNDS = 3.0, 3


@dataclass(slots=True)
class _Path:
    """A member with a route: its last offer, and by IP version the round of the last reply."""

    member: Member
    first_round: int
    targets: tuple[str, ...] = ()
    witnesses: tuple[str, ...] = ()
    flags: int = 0
    replied_in: dict[int, float] = field(default_factory=dict)


def choose_targets(pod: OwnPod, standby: str, is_apart: bool, witnesses: Mapping[str, str]) -> list[str]:
    """The target and the witnesses to offer. `witnesses` are by node."""
    # If the overlay does not connect the replicas, either node may be cut off, so a pod on ours proves nothing.
    useful = [address for node, address in witnesses.items() if not (is_apart and node == pod.node)]
    return [standby or str(pod.addresses[0]), *useful[:_MAX_WITNESSES]]


class PathProbes(Component, Gossiper):
    """Probes whether pods' packets pass to each member and back.

    `find_standby` comes from `LeaderLease`, and `list_system_pods` from `ServicesController`.
    """

    def __init__(self, port: SignalPort, pod: OwnPod, find_standby: Callable[[], tuple[str, bool]]) -> None:
        self._port, self._pod, self._find_standby = port, pod, find_standby
        self.list_system_pods: Callable[[int], Mapping[str, str]] = lambda port: {}
        self._paths: dict[PeerName, _Path] = {}
        self._versions: set[int] = set()
        self._round = self._silent_rounds = 0
        port.on_probe_reply = self._record_reply

    def open_channels(self, open_channel: OpenChannel) -> None:
        self._channel = open_channel(_CHANNEL, self)

    def set_members(self, view: MemberView) -> None:
        self._versions = {alias.version for alias in view.local.aliases} if view.local else set()
        kept = {path.member: path for path in self._paths.values()}
        reachable = (member for member in view.others if member.is_reachable)
        self._paths = {member.gateway: kept.get(member) or _Path(member, self._round) for member in reachable}

    def is_delivering(self, key: bytes) -> bool:
        """Whether both halves of the path to a member work."""
        paths = (path for path in self._paths.values() if path.member.key == key)
        return any(path.flags & _ANSWERED and self._is_answered(path) for path in paths)

    def find_cut_off(self, key: bytes) -> str:
        """Name the end of the path to a member whose gateway reaches no other node; empty if there is none."""
        names = (path.member.name for path in self._paths.values() if path.member.key == key and path.flags & _CUT_OFF)
        return "this cluster" if self._silent_rounds >= _SILENT_ROUNDS else next(names, "")

    def list_tasks(self) -> Tasks:
        return {"probes": self._send_probes, "overlay-check": self._check_overlay}

    async def _check_overlay(self) -> None:
        while True:
            await asyncio.sleep(_QUERY_ROUND_S)
            is_probed = self._find_standby()[0] and self.list_system_pods(DNS_PORT).keys() - {self._pod.node}
            pods = {} if is_probed else self.list_system_pods(SERVER_PORT)
            servers = [address for node, address in pods.items() if node != self._pod.node]
            answers = await asyncio.gather(*map(_query_server, servers[:_MAX_WITNESSES]))
            self._silent_rounds = self._silent_rounds + 1 if answers and not any(answers) else 0

    async def _send_probes(self) -> None:
        witnesses: Mapping[str, str] = {}
        while True:
            self._round += 1
            for sender in self._port.read_witness_replies():
                self._record_reply(sender)
            # A large cluster has many endpoints to search.
            if self._round % _VALID_ROUNDS == _OVERDUE_ROUNDS:
                witnesses = self.list_system_pods(0)
            offered = choose_targets(self._pod, *self._find_standby(), witnesses)
            offsets = b"".join(ip_address(address).packed[-_OFFSET_BYTES:] for address in offered)
            for peer, path in list(self._paths.items()):
                flags = _ANSWERED * self._is_answered(path) | _CUT_OFF * (self._silent_rounds >= _SILENT_ROUNDS)
                with contextlib.suppress(GossipError):
                    self._channel.unicast(peer, bytes([flags]) + offsets)
                for target in path.targets:
                    self._port.send_datagram(target, PROBE)
                for witness in path.witnesses:
                    replied_in = path.replied_in.get(ip_address(witness).version, path.first_round)
                    if self._round - replied_in > _OVERDUE_ROUNDS:
                        self._port.probe_witness(witness)
            await asyncio.sleep(_ROUND_S)

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        if path := self._paths.get(sender):
            # A pod has the same offset in the ranges of both families.
            starts, aliases = range(1, len(message), _OFFSET_BYTES)[: 1 + _MAX_WITNESSES], path.member.aliases
            offsets = (int.from_bytes(message[start : start + _OFFSET_BYTES]) for start in starts)
            addresses = tuple(str(alias[offset & int(alias.hostmask)]) for offset in offsets for alias in aliases)
            path.targets, path.witnesses = addresses[: len(aliases)], addresses[len(aliases) :]
            path.flags = int.from_bytes(message[:1])

    def _record_reply(self, sender: str) -> None:
        for path in self._paths.values():
            if sender in path.targets + path.witnesses:
                path.replied_in[ip_address(sender).version] = self._round

    def _is_answered(self, path: _Path) -> bool:
        common = self._versions.intersection(alias.version for alias in path.member.aliases)
        return all(self._round - path.replied_in.get(version, -math.inf) <= _VALID_ROUNDS for version in common)


async def _query_server(address: str) -> bool:
    # Imported late, since most gateways have a standby on another node.
    from dnslib import DNSRecord

    family = socket.AF_INET if ip_address(address).version == 4 else socket.AF_INET6
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as udp:
        udp.connect((address, SERVER_PORT))
        udp.send(DNSRecord.question("dns-version.clusterset.local", "TXT").pack())
        # The refusal of a server that restarts has crossed the overlay, too.
        with contextlib.suppress(ConnectionRefusedError):
            await asyncio.wait_for(asyncio.get_running_loop().sock_recv(udp, 1), _QUERY_ROUND_S)
        return True
    return False
