"""Decides when the leases and DNS names of this host's containers begin and end. Sans-IO.

`reconcile` compares the records of endpoints with their ports. It runs for all records at the start and periodically,
and for one container's records after an event. A record belongs to a port, so no rule asks what a container is called.

    situation                                       result
    an attach is in progress                        the record stays, and nobody can release the request's addresses
    the port exists, even off the bridge            its granted addresses stay leased
    the port is unreadable                          this record stays as it is; others are not affected
    the port has an address without a lease         the address is adopted
    the port has the address of an ended record     the lease moves, and the address is adopted
    the port lacks an adopted address               it is released after a delay, unless it has a name
    the container's process has ended               its names are removed; for WEAVE_CIDR, also its port
    the port is gone                                its names are removed, and its addresses are released after a delay
    a client has given up an address                it is released once no port has it

A Kubernetes pod's addresses wait for DEL or GC, since the cluster lists them until then. An adopted address with a name
stays, since a floating address comes back, and nobody would register its name again. For the same reason, a runtime's
container loses its names only in a periodic run: the event may be the first half of a restart.

An address leaves its record only when its release is stored. So an action that fails on a full disk recurs by itself.
"""

from collections.abc import Iterable, Mapping, Set
from enum import Enum, auto
from types import MappingProxyType
from typing import NamedTuple, Protocol

from weave_py.shared.ipam.interfaces import Address, Cidr
from weave_py.shared.store.endpoint import ENDED, FLOATING_PORT, NO_PORT, Endpoint, Kind

# The addresses of an ended container stay leased this long, since it may be restarted.
RELEASE_DELAY_S = 30.0
# An adopted address that its port has lost stays leased this long.
ADOPTED_DELAY_S = 10.0
# Periodic runs are not exactly punctual, and a delay must not last a whole further period for that reason.
_JITTER_S = 0.5
# A claim that the owner of the address has refused is repeated at this interval.
_CLAIM_RETRY_S = 60.0
# A container can give itself any number of addresses, and each claim may split a range of the ring.
_MAX_ADOPTED = 16


class Port(NamedTuple):
    """What is behind a port: the ring's addresses that may be adopted for it, and all `addresses` that it uses."""

    cidrs: tuple[Cidr, ...] = ()
    addresses: frozenset[Address] = frozenset()


class Occasion(Enum):
    """Why the host was read. An event reads only one container's ports, so it adopts nothing and ends no delay."""

    START = auto()
    TIMER = auto()
    EVENT = auto()


class Observation(NamedTuple):
    """What was read from the host."""

    occasion: Occasion
    # A port that is missing here is gone, and None means that it is unreadable.
    ports: Mapping[int, Port | None]
    # The processes and namespaces of records that no longer exist.
    ended: Set[str] = frozenset()
    # The IDs of the records that changed during the reading, which wait for the next run.
    outdated: Set[int] = frozenset()
    # The successors of ended processes.
    restarted: Mapping[str, str] = MappingProxyType({})


class Leases(Protocol):
    """The queries of `reconcile` about leases and names."""

    def find_holder(self, address: Address) -> str | None: ...

    def list_leased(self, holder: str) -> frozenset[Address]: ...

    def holds(self, holder: str, address: Address) -> bool:
        """Whether a holder has a lease in memory or on disk, or has a claim that awaits its answer."""

    def is_waiting(self, holder: str) -> bool:
        """Whether a request of this holder waits for an address."""

    def may_claim(self, address: Address, *, at_start: bool, in_range: bool) -> bool:
        """Whether a claim makes sense now. With `in_range`, only for an address of the allocation range."""

    def list_containers_at(self, address: Address) -> set[str]:
        """Return the containers that have a name for an address."""

    def has_names(self, container: str) -> bool | None:
        """Whether a container has names; None without DNS, when the stored ones stay for a later start."""


class Claim(NamedTuple):
    """Lease an address that is in use, or move its lease."""

    holder: str
    cidr: Cidr
    is_container: bool  # the flag of the lease


class Release(NamedTuple):
    """End a lease, and the names of its address."""

    holder: str
    address: Address
    reason: str = ""  # for the log; empty if a client has asked for it


class RemoveNames(NamedTuple):
    """Remove the names of a container (None: of any) at these addresses (None: at any)."""

    container: str | None
    addresses: frozenset[Address] | None = None


class DeletePort(NamedTuple):
    port: int


Action = Claim | Release | RemoveNames | DeletePort


def reconcile(
    endpoints: Iterable[Endpoint], leases: Leases, seen: Observation, now: float, *, is_node: bool = False
) -> tuple[list[Endpoint], list[Action]]:
    """Return the records that remain, and what to do. `endpoints` has all records of each container among them.

    `is_node` means that the endpoints of CNI are Kubernetes pods.
    """
    run = _Run(leases, seen, now, is_node)
    records = [record if record.id in seen.outdated else run.follow_port(record) for record in endpoints]
    run.index_records(records)
    remaining = (record if record.id in seen.outdated else run.apply_rules(record) for record in records)
    return [record for record in remaining if record is not None], run.actions


def drop_released(record: Endpoint, leases: Leases) -> Endpoint:
    """Return a record without the addresses that its holder no longer has, whoever has released them."""
    lost = frozenset(ip for ip in record.addresses | record.releasing if not leases.holds(record.get_holder(ip), ip))
    return record.without(lost) if lost else record


class _Run:
    """One call of `reconcile`: each record follows its port, and then the rules that involve other records apply."""

    def __init__(self, leases: Leases, seen: Observation, now: float, is_node: bool) -> None:
        self.actions: list[Action] = []
        self._leases = leases
        self._seen = seen
        self._now = now
        self._is_node = is_node
        self._sees_all = seen.occasion is not Occasion.EVENT
        self._port_of = {ip: index for index, port in seen.ports.items() if port for ip in port.addresses}
        # The containers that keep their names, the holders that keep their leases, and those with an unreadable port.
        self._running: set[str] = set()
        self._present: set[str] = set()
        self._unreadable: set[str] = set()
        self._pending: set[Address] = set()
        # The leases of ended records, and the addresses whose claim or release is under way.
        self._movable: set[tuple[str, Address]] = set()
        self._claimed: set[Address] = set()

    def follow_port(self, record: Endpoint) -> Endpoint:
        """Update a record from its leases, the deadlines of its requests, and the existence of its port."""
        record = drop_released(record, self._leases)
        if record.process in self._seen.restarted:
            record = record._replace(process=self._seen.restarted[record.process])
        if record.requests and not self._leases.is_waiting(record.holder):
            requests = {number: deadline for number, deadline in record.requests.items() if self._now < deadline}
            record = record._replace(requests=requests, pending=record.pending if requests else frozenset())
        if record.kind is Kind.API:
            return self._follow_addresses(record)
        if record.has_port:
            has_ended = record.port not in self._seen.ports
        else:
            # An event may come between the two halves of a restart.
            may_end = record.is_running and (self._sees_all or not record.process)
            has_ended = may_end and not self._seen.ended.isdisjoint((record.process, record.namespace))
        return record._replace(port=ENDED) if has_ended and not record.requests else record

    def _follow_addresses(self, record: Endpoint) -> Endpoint:
        """Bind a record of the API to the port that has one of its addresses, which may move between ports."""
        if record.port in self._seen.ports and (self._seen.ports[record.port] is None or not self._sees_all):
            return record
        ports = (self._port_of[ip] for ip in record.addresses if ip in self._port_of)
        return record._replace(port=max(ports, default=NO_PORT))

    def index_records(self, records: Iterable[Endpoint]) -> None:
        for record in records:
            self._pending |= record.pending
            self._claimed.update(
                ip for ip in record.addresses | record.releasing if self._leases.find_holder(ip) is None
            )
            if record.is_running and record.process not in self._seen.ended:
                self._running.add(record.container)
            if record.has_port or record.requests or (record.is_running and record.process):
                self._present.add(record.holder)
            if record.has_port and self._seen.ports.get(record.port, ()) is None:
                self._unreadable.add(record.holder)
            is_settled = not record.requests and record.id not in self._seen.outdated
            if record.port == ENDED and is_settled and not self._is_pod(record):
                self._movable.update((record.holder, ip) for ip in record.addresses)

    def apply_rules(self, record: Endpoint) -> Endpoint | None:
        """Return the record's next state, or None if nothing depends on it any more."""
        record = self._release_requested(record)
        if record.requests:
            return record
        if record.has_port:
            return self._keep_attached(record)
        if not record.is_running:
            return self._expire(record)
        return self._keep_unattached(record) if record.kind is Kind.UNATTACHED and self._sees_all else record

    def _is_pod(self, record: Endpoint) -> bool:
        return self._is_node and record.kind is Kind.CNI

    def _release_requested(self, record: Endpoint) -> Endpoint:
        if not record.releasing or record.holder in self._unreadable:
            return record
        due = record.releasing - self._pending
        used = {ip for ip in due if ip in self._port_of}
        self.actions += (Release(record.holder, ip) for ip in sorted(due - used, key=int))
        # The host's addresses are restored after a loss, and floating ones come back, so their release is void.
        void = used if record.kind is Kind.BRIDGE else used & record.adopted
        return record._replace(releasing=record.releasing - void) if record.has_port else record

    # --- records with a port ---

    def _keep_attached(self, record: Endpoint) -> Endpoint:
        if record.absent_since is not None:
            record = record._replace(absent_since=None)
        if record.process in self._seen.ended:
            # A sidecar or a closing socket keeps the namespace alive.
            if self._sees_all:
                self._remove_names(record)
            if record.kind is Kind.WEAVE_CIDR:
                self.actions.append(DeletePort(record.port))
                return record
            record = record._replace(process="") if self._sees_all else record
        port = self._seen.ports[record.port]
        if port is None or not self._sees_all or record.kind is Kind.API:
            return record
        return self._release_missing(self._adopt_addresses(record, port))

    def _adopt_addresses(self, record: Endpoint, port: Port) -> Endpoint:
        # A start may have lost its state, so it claims all that a request could have leased.
        at_start = self._seen.occasion is Occasion.START
        in_range = not at_start or record.port == FLOATING_PORT
        adopted, claimed_at = record.adopted, {}
        for cidr in port.cidrs if at_start else port.cidrs[:_MAX_ADOPTED]:
            ip, holder = cidr.addr, record.get_holder(cidr.addr)
            if (previous := self._leases.find_holder(ip)) is None:
                if not self._leases.may_claim(ip, at_start=at_start, in_range=in_range):
                    continue
                is_recent = ip in record.claimed_at and self._now < record.claimed_at[ip] + _CLAIM_RETRY_S
                claimed_at[ip] = record.claimed_at[ip] if is_recent else self._now
                if is_recent:
                    continue
            elif previous == holder or (previous, ip) not in self._movable:
                continue
            if ip not in self._claimed:
                self._claimed.add(ip)
                adopted |= {ip}
                self.actions.append(Claim(holder, cidr, record.kind is not Kind.BRIDGE and not self._is_pod(record)))
        return record._replace(adopted=adopted, claimed_at=claimed_at)

    def _release_missing(self, record: Endpoint) -> Endpoint:
        missing = (ip for ip in record.adopted - self._pending if ip not in self._port_of)
        since = {
            ip: record.missing_since.get(ip, self._now) for ip in missing if not self._leases.list_containers_at(ip)
        }
        for ip in sorted(since, key=int):
            if self._now + _JITTER_S >= since[ip] + ADOPTED_DELAY_S:
                self.actions.append(Release(record.get_holder(ip), ip, "its interface no longer has it"))
        return record._replace(missing_since=since)

    # --- records without a port ---

    def _keep_unattached(self, record: Endpoint) -> Endpoint | None:
        is_used = any(ip in self._port_of for ip in self._leases.list_leased(record.holder))
        if not (record.process or record.namespace or is_used or record.holder in self._present):
            # No container has this identifier, and none uses its leases.
            self.actions.append(RemoveNames(record.container))
            return None
        return record if self._leases.has_names(record.container) is not False else None

    def _expire(self, record: Endpoint) -> Endpoint | None:
        unused = frozenset(ip for ip in record.addresses - self._pending if ip not in self._port_of)
        since = record.absent_since
        if since is None and record.port == ENDED:
            may_restart = record.process or record.kind in (Kind.CNI, Kind.DOCKER, Kind.ENGINE)
            if may_restart and not self._sees_all and self._leases.has_names(record.container):
                return record
            self._remove_names(record)
            if record.kind is Kind.DOCKER:
                # The holder of such a lease does not name its container.
                self.actions.append(RemoveNames(None, unused))
        if since is None or record.holder in self._present:
            since = self._now
        is_due = self._sees_all and self._now + _JITTER_S >= since + RELEASE_DELAY_S
        if is_due and not self._is_pod(record):
            self.actions += (Release(record.holder, ip, "its interface is gone") for ip in sorted(unused, key=int))
        # The watcher may yet ask the engine whether the container was removed, which ends the delay.
        is_needed = record.addresses or record.releasing or (record.kind is Kind.ENGINE and not is_due)
        return record._replace(absent_since=since) if is_needed else None

    def _remove_names(self, record: Endpoint) -> None:
        """Remove the names of an ended record. Its container's other names end with the last running record."""
        is_last = record.container not in self._running
        self.actions.append(RemoveNames(record.container, None if is_last else record.addresses))
