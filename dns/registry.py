"""The registry of DNS names: the tables of both address families, their gossip channels, and the journal.

IPv4 names use Weave Net's channel `nameserver`, IPv6 names a channel of our own. Source: docs/protocol/dns.md.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from functools import partial
from ipaddress import IPv4Address, IPv6Address, ip_address

from dns.entries import VALID_TEXT, NameEntry, is_valid_text, qualify_name
from dns.gossip_wire import NameFamily
from dns.interfaces import HOSTS_LABEL, SHORT_LABEL, STATIC_CONTAINER, NameJournal
from dns.journal import JournalWriter, Row
from dns.names_channel import NameChannel
from dns.table import NameTable
from mesh.base.interfaces import Gossip, Gossiper
from mesh.base.names import PeerName
from mesh.base.timers import CoalescedCall, until_aligned_tick
from mesh.tcp import LoopScheduler

# Names whose container has this prefix belong to no container, and stay until they are removed.
_RESERVED_PREFIX = "weave:"
_EARLY_RETRY_S = 0.25  # the interval at which names that have arrived before their origin are retried
_PURGE_S = 60.0  # the interval at which expired tombstones are purged


class NameRegistry:
    """The names of this host and of the mesh, and the `Gossiper` of `nameserver`. Use it on the event loop only.

    `known` returns whether a peer is in the mesh, and `clock` returns Unix time in seconds. `on_change` is called with
    the name, the address and the address's `size` for every change of a live entry.
    """

    def __init__(
        self,
        ourself: PeerName,
        domain: str,
        known: Callable[[PeerName], bool],
        clock: Callable[[], float],
        journal: NameJournal | None,
        log: logging.Logger,
        on_change: Callable[..., None],
    ) -> None:
        self.domain = qualify_name(domain)
        self._now: Callable[[], int] = lambda: int(clock())
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._on_change = on_change
        # Each is called with a packed address whose names have changed.
        self.observers: list[Callable[[bytes], None]] = []
        self._tables = self._v4, self._v6 = [
            NameTable(ourself, domain, known, partial(self._report_change, size)) for size in (4, 16)
        ]
        self._channel4 = NameChannel(NameFamily.V4, self._v4, self._now, self._loop.call_soon, log)
        self._channel6 = NameChannel(NameFamily.V6, self._v6, self._now, self._loop.call_soon, log)
        self._channels = {self._v4: self._channel4, self._v6: self._channel6}
        self._early_retry = CoalescedCall(LoopScheduler(self._loop), _EARLY_RETRY_S, self._retry_early)
        self._channel4.on_early = self._channel6.on_early = self._early_retry.request
        self._journal = JournalWriter(journal, log)
        # The rows of the journal that were not registered again since the start.
        self._inherited: set[Row] = set()
        # The inherited rows that are outside the domain. They stay stored, since its change may be a mistake.
        self._unserved: set[Row] = set()
        # The host names and addresses of each container of this host.
        self._by_container: dict[str, set[tuple[str, str]]] = {}
        # The table of endpoints sets these. The first precedes a client's registration, and gets the container and
        # whether the name must end with it. The second follows the registration.
        self.prepare_owner: Callable[[str, bool], Awaitable[None]] | None = None
        self.store_owner: Callable[[], Awaitable[None]] | None = None
        # The containers that their runtime calls starting, unhealthy or stopping.
        self.unready: set[str] = set()
        # Called with a container and an address if a name of them has changed, or the container's readiness.
        self.on_own_address: Callable[[str, str], None] = lambda container, address: None
        self._purge_timer: asyncio.TimerHandle | None = None

    def _report_change(self, size: int, name: str, address: int) -> None:
        self._on_change(name, address, size=size)
        for observe in self.observers:
            observe(address.to_bytes(size))

    def attach(self, open_channel: Callable[[str, Gossiper], Gossip]) -> None:
        """Open our gossip channels (`MeshService.open_channel`)."""
        self._channel4.sender = open_channel(NameFamily.V4.value, self)
        self._channel6.sender = open_channel(NameFamily.V6.value, self._channel6)

    async def restore_names(self) -> None:
        """Register the stored names. Call it before the mesh starts, or we would delete them when peers gossip them."""
        for hostname, container, address in await self._journal.load():
            table, number = self._parse_address(address)
            entries = table.add(hostname, container, number)
            self._channels[table].announce(entries)
            self._inherited.add((hostname, container, address))
            self._index_row((hostname, container, address), present=True)
            if not entries:
                self._unserved.add((hostname, container, address))
        if names := {hostname.lower() for hostname, _, _ in self._unserved}:
            self._log.warning(
                "Stored names outside %s are not served: %s; restore --dns-domain, or use 'weave dns-remove'",
                self.domain,
                min(names) + (f" and {len(names) - 1} more" if len(names) > 1 else ""),
            )
        self._purge_periodically()

    async def stop(self) -> None:
        """Stop the timers, and wait until all changes are stored."""
        self._early_retry.cancel()
        if self._purge_timer is not None:
            self._purge_timer.cancel()
        await self._journal.stop()

    # --- names of this host ---

    def add(self, hostname: str, container: str, address: str, *, is_primary: bool = False) -> bool:
        """Register a name. Returns False, and ignores it, if it is invalid or outside the domain. Raises ValueError.

        `is_primary`: a reverse lookup of the address gives this name.
        """
        table, number = self._parse_address(address)
        if not is_valid_text(qualify_name(hostname)) or not is_valid_text(container):
            self._log.warning("Ignoring registration %.300r %s %.300r (%s)", hostname, address, container, VALID_TEXT)
            return False
        entries = table.add(hostname, container, number, is_primary=is_primary)
        if not entries:
            self._log.info(
                "Ignoring registration %s %s %s (not a subdomain of %s)", hostname, address, container, self.domain
            )
            return False
        self._publish_entries(table, entries)
        return True

    def delete(self, *, hostname: str | None = None, container: str | None = None, address: str | None = None) -> int:
        """Remove our names that match all given selectors; returns their number. Raises ValueError."""
        only_table, number = (None, None) if address is None else self._parse_address(address)
        count = 0
        for table in self._tables if only_table is None else [only_table]:
            tombstones = table.delete(self._now(), hostname=hostname, container=container, address=number)
            self._publish_entries(table, tombstones)
            count += len(tombstones)
        return count + self._delete_unserved(hostname, container, address)

    def _delete_unserved(self, hostname: str | None, container: str | None, address: str | None) -> int:
        rows = {
            (name, ident, text)
            for name, ident, text in self._unserved
            if container in (None, ident)
            and (hostname is None or qualify_name(hostname).lower() == name.lower())
            and (address is None or self._parse_address(address) == self._parse_address(text))
        }
        self._unserved -= rows
        self._inherited -= rows
        for row in rows:
            self._index_row(row, present=False)
            self._journal.set_row(row, present=False)
        return len(rows)

    def container_died(self, container: str) -> int:
        """Remove the names of a container that ended; returns their number."""
        addresses = dict.fromkeys(address for _, address in self.list_names(container))
        return sum(self.delete(container=container, address=address) for address in addresses)

    def set_ready(self, container: str, is_ready: bool) -> None:
        """Record whether a container can serve clients. Call it before its names are added."""
        (self.unready.discard if is_ready else self.unready.add)(container)
        for address in {address for _, address in self.list_names(container)}:
            self.on_own_address(container, address)

    def list_names(self, container: str) -> list[tuple[str, str]]:
        """Return the host names that a container has registered here, each with its address."""
        return sorted(self._by_container.get(container, ()))

    def list_containers_at(self, address: str) -> set[str]:
        """Return the containers that have registered a name for an address here."""
        table, number = self._parse_address(address)
        return {entry.container for entry in table.own_at(number)}

    def release_addresses(self, addresses: Iterable[str]) -> None:
        """Remove the names of addresses whose leases ended, except static names."""
        for address in addresses:
            for container in self.list_containers_at(address) - {STATIC_CONTAINER}:
                self.delete(container=container, address=address)

    def own_names(self) -> list[Row]:
        """The names registered on this host: hostname, container, address."""
        return [
            (e.hostname, e.container, self._format_address(table, e)) for table in self._tables for e in table.own()
        ]

    def reconcile(self, containers: Collection[str], addresses: Collection[str]) -> int:
        """Remove inherited names whose containers ended while the router was down; returns their number.

        The arguments list what is on this host now. Names for `weave:…` and names registered since the start stay.
        """
        return sum(
            self.delete(hostname=hostname, container=container, address=address)
            for hostname, container, address in list(self._inherited)
            if not container.startswith(_RESERVED_PREFIX) and container not in containers and address not in addresses
        )

    def remove_superseded_names(self, container: str, names: Collection[tuple[str, str]]) -> int:
        """Remove the inherited names of a container that was restarted while the router was down; returns their number.

        It was restarted if its current `names`, each (hostname, address), have none of the inherited addresses.
        """
        hostnames = {hostname for hostname, _ in names}
        previous = {address for name, ident, address in self._inherited if ident == container and name in hostnames}
        if not previous.isdisjoint(address for _, address in names):
            return 0
        return sum(self.delete(container=container, address=address) for address in previous)

    async def flush_journal(self) -> str | None:
        """Wait until all changes are stored. Returns the error message if some were not, else None."""
        return await self._journal.flush()

    def _publish_entries(self, table: NameTable, entries: list[NameEntry]) -> None:
        """Broadcast and store changed entries of our own."""
        self._channels[table].announce(entries)
        for entry in entries:
            row = entry.hostname, entry.container, self._format_address(table, entry)
            self._inherited.discard(row)
            self._index_row(row, present=entry.live)
            self._journal.set_row(row, present=entry.live)
            self.on_own_address(*row[1:])

    def _index_row(self, row: Row, *, present: bool) -> None:
        hostname, container, address = row
        names = self._by_container.setdefault(container, set())
        (names.add if present else names.discard)((hostname, address))
        if not names:
            del self._by_container[container]

    def _parse_address(self, address: str) -> tuple[NameTable, int]:
        """The table for an address, and the address as a number. Raises ValueError."""
        try:
            ip = ip_address(address)
        except ValueError:
            raise ValueError(f"invalid IP Address: {address}") from None
        if isinstance(ip, IPv6Address) and ip.ipv4_mapped is not None:
            ip = ip.ipv4_mapped
        return self._v4 if ip.version == 4 else self._v6, int(ip)

    def _format_address(self, table: NameTable, entry: NameEntry) -> str:
        return str(IPv6Address(entry.address) if table is self._v6 else IPv4Address(entry.address))

    # --- names of hosts ---

    def reserve_names(self, hosts: Mapping[str, Collection[PeerName]]) -> None:
        """Serve each of these labels in the domain only with the addresses that its hosts have exposed."""
        reserved = {f"{label}.{self.domain}".lower(): peers for label, peers in hosts.items()}
        # Otherwise a container could take the short name of a host that is switched off.
        for subdomain in (HOSTS_LABEL, SHORT_LABEL):
            reserved |= {f"{label}.{subdomain}.{self.domain}".lower(): () for label in hosts}
        for table in self._tables:
            table.reserve_names(reserved)

    def restrict_hosts(self, hosts: Mapping[PeerName, tuple[str, Collection[bytes]]]) -> None:
        """Serve of each of these hosts only one label in the domain, and only with these packed addresses."""
        for table, size in ((self._v4, 4), (self._v6, 16)):
            table.restrict_hosts(
                {
                    host: (
                        f"{label}.{self.domain}".lower(),
                        {int.from_bytes(one) for one in addresses if len(one) == size},
                    )
                    for host, (label, addresses) in hosts.items()
                }
            )

    def list_labels(self, address: bytes, host: PeerName) -> tuple[str, ...]:
        """Return the names that a host has registered for a packed address, in lower case and without the domain."""
        names = (self._v4 if len(address) == 4 else self._v6).list_names_of(int.from_bytes(address), host)
        return tuple(sorted({name.lower().removesuffix(f".{self.domain.lower()}") for name in names}))

    def list_host_addresses(self, label: str, host: PeerName) -> tuple[str, ...]:
        """Return the addresses that a host has exposed under a label in the domain."""
        name = f"{label}.{self.domain}".lower()
        entries = ((table, entry) for table in self._tables for entry in sorted(table.list_host_entries(name, host)))
        return tuple(self._format_address(table, entry) for table, entry in entries)

    # --- gossip ---

    @property
    def has_gossip(self) -> bool:
        """Whether a peer's names have been merged. An empty table is gossiped only for IPv4."""
        return self._channel4.has_gossip

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        """This channel has no unicasts."""

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes | None:
        return self._channel4.on_broadcast(source, message)

    def on_gossip(self, message: bytes) -> bytes | None:
        return self._channel4.on_gossip(message)

    def gossip(self) -> bytes | list[bytes] | None:
        return self._channel4.gossip()

    def _retry_early(self) -> None:
        for channel in self._channels.values():
            channel.retry_early()

    def peer_gone(self, name: PeerName) -> None:
        """Drop the names of a peer that left the mesh."""
        for channel in self._channels.values():
            channel.peer_gone(name)

    def digest(self, without: Collection[PeerName] = ()) -> tuple[int, int]:
        """A 64-bit digest of the live entries, and their number. Tombstones are left out: peers purge them apart."""
        (digest4, live4), (digest6, live6) = (table.summarize(without) for table in self._tables)
        # IPv6 has another weight, since an address of either family may be the same number.
        return (digest4 + 3 * digest6) % (1 << 64), live4 + live6

    def purge(self) -> None:
        """Drop expired tombstones."""
        for table in self._tables:
            table.purge(self._now())

    def _purge_periodically(self) -> None:
        # All routers purge at the same time, so their tables stay equal and their gossip needs no decoding.
        wait = until_aligned_tick(_PURGE_S, self._now())
        self._purge_timer = self._loop.call_later(wait, self._purge_periodically)
        self.purge()
