"""Name services without a mesh, and conversion of entries from the vectors."""

import asyncio
import json
import logging
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from ipaddress import IPv4Address, ip_address, ip_network
from random import Random
from typing import Any

from dns.clients import ClientPolicy, HostNetworks, parse_networks
from dns.entries import NameEntry
from dns.interfaces import ClientNetworks
from dns.service import NameService
from dns.settings import NameSettings
from mesh.base.interfaces import Gossiper
from mesh.base.names import PeerName, parse_peer_name
from tests.vectors import ROOT

NOW = 1_700_000_000
LOG = logging.getLogger("dns")


def cases(file: str) -> list[dict[str, Any]]:
    """The cases of a file of vectors."""
    listed = json.loads((ROOT / "dns" / file).read_text())["cases"]
    assert listed
    return list(listed)


def entry(shown: Mapping[str, Any]) -> NameEntry:
    """An entry as a vector shows it."""
    return NameEntry(
        shown["hostname"],
        parse_peer_name(shown["origin"]),
        shown["container_id"],
        int(IPv4Address(shown["addr"])),
        shown["version"],
        shown["tombstone"],
    )


def entries(shown: Iterable[Mapping[str, Any]] | None) -> list[NameEntry]:
    return [entry(one) for one in shown or ()]


class FakeChannel:
    """A channel that records its broadcasts (`mesh.base.interfaces.Gossip`)."""

    def __init__(self) -> None:
        self.broadcasts: list[bytes] = []

    def unicast(self, destination: PeerName, message: bytes) -> None:
        raise AssertionError("names send no unicasts")

    def broadcast(self, message: bytes) -> None:
        self.broadcasts.append(message)

    def send_to_neighbours(self, message: bytes) -> None:
        raise AssertionError("the mesh relays updates by itself")


class Rows:
    """A journal in memory (`dns.interfaces.NameJournal`)."""

    def __init__(self) -> None:
        self.rows: list[tuple[str, str, str]] = []
        self.broken = False

    def names(self) -> list[tuple[str, str, str]]:
        return list(self.rows)

    def add_name(self, hostname: str, container: str, address: str) -> None:
        if self.broken:
            raise OSError("no space left on device")
        if (hostname, container, address) not in self.rows:
            self.rows.append((hostname, container, address))

    def remove_name(self, hostname: str, container: str, address: str) -> None:
        if self.broken:
            raise OSError("no space left on device")
        self.rows = [row for row in self.rows if row != (hostname, container, address)]


class Node:
    """One service, with its channels and its clock."""

    def __init__(
        self,
        name: int,
        settings: NameSettings | None = None,
        journal: Rows | None = None,
        networks: ClientNetworks | None = None,
    ) -> None:
        self.now = float(NOW)
        self.peers = {PeerName(number) for number in range(1, 10)}
        self.sent: dict[str, FakeChannel] = {}
        self.service = NameService(
            PeerName(name),
            settings or NameSettings(),
            known=self.peers.__contains__,
            clock=lambda: self.now,
            rng=Random(1),
            journal=journal,
            log=LOG,
            networks=networks,
        )
        self.users: dict[str, Gossiper] = {}
        self.service.attach(self._open)

    def _open(self, name: str, user: Gossiper) -> FakeChannel:
        self.users[name] = user
        self.sent[name] = FakeChannel()
        return self.sent[name]

    async def take_broadcasts(self, channel: str = "nameserver") -> list[bytes]:
        """What was broadcast since the last call."""
        await asyncio.sleep(0)
        announced, self.sent[channel].broadcasts = self.sent[channel].broadcasts, []
        return announced

    def names(self) -> list[tuple[str, str]]:
        """Live (hostname, address) pairs, in table order."""
        return [(one.hostname, one.address) for one in self.service.entries() if not one.tombstone]


@asynccontextmanager
async def serving(
    settings: NameSettings | None = None, journal: Rows | None = None, host: str = "127.0.0.1", number: int = 1
) -> AsyncIterator[Node]:
    """A node that answers at a free port of `host`."""
    node = Node(number, settings, journal)
    await node.service.start((host, 0))
    try:
        yield node
    finally:
        await node.service.stop()


class FakeHost:
    """A host with its clock, which counts the scans of its networks."""

    def __init__(self, *always: str) -> None:
        self.now = 100.0
        self.scans = 0
        self.networks = ["172.17.0.0/16", "fd00::/64"]
        self.counts: Counter[str] = Counter()
        self.clients = ClientPolicy(self.scan_networks, parse_networks(always), lambda: self.now, self.counts)

    def scan_networks(self) -> None:
        self.scans += 1
        own = frozenset(ip_address(text).packed for text in ("192.0.2.1", "::1"))
        self.clients.set_networks(HostNetworks(own, tuple(map(ip_network, self.networks))))

    def admits(self, host: str, cost: int = 1) -> bool:
        return self.clients.admit(ip_address(host).packed, cost)
