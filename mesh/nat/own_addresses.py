"""Learns this host's addresses as its neighbours see them: whether it is behind NAT, and its candidates.

Every neighbour, Weave Net 2.8 too, lists the address of our TCP connection in its topology entry. If that is not the
connection's local address, there is a NAT between us. Such a neighbour is asked for the address of our UDP port, if it
has the extension; otherwise the NAT is assumed to preserve the port.

Host candidates are up to four addresses of the host's interfaces, except those of the bridge and `--exclude-underlay`.
Server-reflexive ones come from reports and from the responses on punched links. Without any report, a router behind a
NAT that changes the port can be reached only by peers whose NAT does not filter.
Source: docs/protocol/nat.md, "Candidates".
"""

from collections import Counter, defaultdict
from collections.abc import Mapping
from functools import lru_cache
from ipaddress import ip_address

from mesh.base.names import PeerName, address_text, host_of
from mesh.nat.interfaces import Address
from mesh.nat.status import NatMapping, NatStatus
from mesh.nat.wire import MAX_CANDIDATES, Candidate, Description
from mesh.session.connection import Connection
from mesh.topology.local_router import LocalRouter

_MAX_OF_EACH_TYPE = MAX_CANDIDATES // 2


class OwnAddresses:
    """The observations of all neighbours, as of the last `refresh`."""

    def __init__(self, router: LocalRouter) -> None:
        self._router, self._config = router, router.config
        self.status = NatStatus(enabled=router.config.nat_traversal)
        self.candidates: tuple[Candidate, ...] = ()
        # Our IP address on each connection, and our UDP address, as the other end sees them.
        self._hosts: dict[Connection, str] = {}
        self._reports: dict[Connection, Address] = {}
        # The reports are kept by name, since a gateway's reboot ends the connection too.
        self._last_reports: dict[PeerName, Address] = {}
        # Connections that are listed with exactly their local address, so that no later entry can change the result.
        self._untranslated: set[Connection] = set()

    def is_translated(self, connection: Connection) -> bool:
        return self._hosts.get(connection, connection.local[0]) != connection.local[0]

    def list_offered(self) -> tuple[Candidate, ...]:
        """Return the candidates, with the addresses of interfaces that have no connection (RFC 8445, 5.1.1.1)."""
        hosts = self._router.underlay.select_addresses(self.status.local_addresses)[:_MAX_OF_EACH_TYPE]
        reflexive = (candidate for candidate in self.candidates if not candidate.is_host)
        return *(Candidate((host, self._config.port), is_host=True) for host in hosts), *reflexive

    def remove_ours(self, theirs: Description) -> Description:
        """Omit our own addresses from a peer's candidates. Sites use the same private addresses."""
        in_use = self.status.local_addresses
        ours = {(host, self._config.port) for host in (*in_use, *self._router.underlay.select_addresses(in_use))}
        return theirs._replace(candidates=tuple(each for each in theirs.candidates if each.address not in ours))

    def has_lost_connections(self, since: float) -> bool:
        """Whether no TCP connection through the NAT is older than this time, as after the gateway's reboot."""
        translated = (connection for connection in self._hosts if self.is_translated(connection))
        return bool(self.status.behind_nat) and all(each.punched or each.opened_at > since for each in translated)

    def record_report(self, connection: Connection, address: Address) -> bool:
        """Record the address from which a neighbour receives our datagrams. Returns whether the NAT has changed it."""
        changed = self._last_reports.get(connection.name, address) != address
        self._last_reports[connection.name] = address
        outdated = [other for other in self._reports if other is connection or (changed and other.punched)]
        for other in outdated:
            del self._reports[other]
        self._reports[connection] = address
        return changed

    def refresh(self, mapped: Mapping[Connection, Address]) -> None:
        """Update the status and the candidates. `mapped` has our address on each punched connection."""
        connections = set(self._router.connections.values())
        self._untranslated &= connections
        self._hosts = {connection: host for connection, host in self._hosts.items() if connection in connections}
        reports = {**self._reports, **mapped}
        self._reports = {connection: address for connection, address in reports.items() if connection in connections}
        if len(self._last_reports) > len(self._router.topology):
            self._last_reports = {connection.name: address for connection, address in self._reports.items()}
        for connection in connections - self._untranslated:
            if connection in mapped:
                self._hosts[connection] = mapped[connection][0]
            elif not connection.punched:
                self._read_listed_address(connection)
        self._summarise(connections)

    def _read_listed_address(self, connection: Connection) -> None:
        entry = self._router.topology.get(connection.name)
        link = None if entry is None else entry.links.get(self._config.name)
        if link is not None:
            self.record_seen_address(connection, link.address)

    def record_seen_address(self, connection: Connection, address: str) -> None:
        """Record the address of our end of a TCP connection, as the other end sees it."""
        if (host := _parse_host(address)) is not None:
            self._hosts[connection] = host
            if address == address_text(connection.local):
                self._untranslated.add(connection)

    def _summarise(self, connections: set[Connection]) -> None:
        port = self._config.port
        local = _rank(Counter(connection.local[0] for connection in connections))
        translated = list(filter(self.is_translated, self._hosts))
        public = _rank(Counter(self._hosts[connection] for connection in translated))
        reports = {
            connection: address for connection, address in self._reports.items() if self.is_translated(connection)
        }
        reflexive = _rank(Counter(reports.values()))
        mapping = _classify_mapping(reports) if translated or not self._hosts else NatMapping.NONE
        self.status = NatStatus(
            enabled=self._config.nat_traversal,
            behind_nat=bool(translated) if self._hosts else None,
            local_addresses=tuple(local),
            public_hosts=tuple(public or local),
            reflexive_addresses=tuple(map(address_text, reflexive[:MAX_CANDIDATES])),
            mapping=mapping,
            preserves_port=all(address[1] == port for address in reflexive) if reflexive else None,
            accepts_connections=any(not connection.outbound and not connection.punched for connection in translated),
        )
        if mapping is NatMapping.ENDPOINT_DEPENDENT:
            # No mapping serves another peer, so more candidates would only waste checks. Two are kept, since an
            # endpoint-independent NAT may show two ports after a reboot.
            reflexive = list(dict.fromkeys((next(reversed(reports.values())), *reflexive)))[:2]
        reported = {host for host, _ in reflexive}
        reflexive += [(host, port) for host in public if host not in reported]
        self.candidates = (
            *(Candidate((host, port), is_host=True) for host in local[:_MAX_OF_EACH_TYPE]),
            *(Candidate(address, is_host=False) for address in reflexive[:_MAX_OF_EACH_TYPE]),
        )


def _classify_mapping(reports: Mapping[Connection, Address]) -> NatMapping:
    """Compare the ports that observers at different addresses see on one public address (RFC 5780, section 4.3)."""
    ports: dict[tuple[str, str], dict[str, int]] = defaultdict(dict)
    for connection, (host, port) in reports.items():
        ports[connection.local[0], host][connection.remote[0]] = port
    comparable = [set(by_observer.values()) for by_observer in ports.values() if len(by_observer) > 1]
    if not comparable:
        return NatMapping.UNKNOWN
    return NatMapping.ENDPOINT_DEPENDENT if max(map(len, comparable)) > 1 else NatMapping.ENDPOINT_INDEPENDENT


def _rank[Key: (str, Address)](counts: Counter[Key]) -> list[Key]:
    """The most common first, in a stable order."""
    return sorted(counts, key=lambda key: (-counts[key], key))


@lru_cache(maxsize=256)
def _parse_host(address: str) -> str | None:
    try:
        host = ip_address(host_of(address).partition("%")[0])
    except ValueError:
        return None
    # A neighbour behind a local proxy sees all its callers there.
    return None if host.is_loopback else str(host)
