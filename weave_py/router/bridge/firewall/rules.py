"""Writes this host's firewall rules in one transaction, and restores them if another program changes them.

`weave_py.router.bridge.firewall.chains` builds them.
"""

import contextlib
import threading
from collections.abc import Collection, Iterator
from ipaddress import collapse_addresses
from typing import NamedTuple

from linux import sysctl
from linux.errors import HostError
from linux.nft import expressions as nf
from linux.nft import readback
from linux.nft.audit import Difference, Kind, Repair
from linux.nft.elements import Key, SetMember, encode_key
from linux.nft.own_tables import FIREWALL, HOST_PORTS, POLICY, SENDER_LABELS, list_declared
from linux.nft.ruleset import ChainType, Description, Hook, Transaction
from linux.nft.wire import NftError, NftSession
from weave_py.router.bridge.firewall import (
    chains,
    dns_rules,
    forward_chain,
    isolated_subnets,
    nat_rules,
    routing_rules,
    tunnel_guard,
)
from weave_py.router.bridge.firewall.plan import FirewallPlan, describe_chains
from weave_py.router.bridge.foreign_rules.blockages import describe_blocking_chains

TABLE = FIREWALL.name
_TRIAL_CHAIN = "load_conntrack"
_MESH_PORTS_KEY = (Key.PROTOCOL, Key.PORT)


@contextlib.contextmanager
def _as_rules_error(action: str, kind: type[HostError] = HostError) -> Iterator[None]:
    try:
        yield
    except (NftError, OSError) as error:
        raise kind(f"unable to {action} the firewall rules: {error}") from error


def _describe_table(plan: FirewallPlan, ports: Collection[int]) -> Description:
    """Describe the plan's part of the table. The tunnel has these `ports` besides those of this router."""
    description = FIREWALL.describe()
    if plan.mesh_port is not None:
        tunnel_guard.add_sets(description)
        tunnel_guard.add_ports(description, {plan.mesh_port, plan.mesh_port + 1, *ports})
    if plan.no_masq_local:
        description.add_set(nat_rules.LOCAL, Key.IPV4, interval=True)
        description.add_elements(nat_rules.LOCAL, Key.IPV4, map(str, collapse_addresses(plan.local)), interval=True)
        description.add_set(nat_rules.LOCAL6, Key.IPV6, interval=True)
        description.add_elements(nat_rules.LOCAL6, Key.IPV6, map(str, collapse_addresses(plan.local6)), interval=True)
    routing_rules.add_objects(description, plan)
    if plan.mesh_port is not None:
        description.add_counter(chains.DROP_COUNTER)
        description.add_set(chains.MESH_PORTS, _MESH_PORTS_KEY)
        description.add_members(chains.MESH_PORTS, _MESH_PORTS_KEY, _encode_mesh_ports(plan.mesh_port))
    describe_chains(description, chains.build_chains(plan), chains.HOOKS)
    return description


def _ensure_table(plan: FirewallPlan, *, reads_ports: bool, prunes_ports: bool = False) -> tuple[str, ...]:
    """Write what differs from the plan, and wake all our tables. Return the names of what was changed.

    With `reads_ports`, the tunnel's ports are completed from the peers' sets; `prunes_ports` also removes all others.
    Raises RulesWriteError, or NftError or OSError if the rules cannot be read.
    """
    with contextlib.ExitStack() as stack:
        with _as_rules_error("write", forward_chain.RulesWriteError):
            session = stack.enter_context(NftSession())
            woken = [str(table) for table in list_declared() if table.wake(session)]
        description = _describe_table(plan, tunnel_guard.read_needed_ports(session, TABLE) if reads_ports else ())
        if prunes_ports:
            description.open_sets.discard(tunnel_guard.ALL_PORTS)
        differences = FIREWALL.compare(description, session)
        with _as_rules_error("write", forward_chain.RulesWriteError):
            FIREWALL.repair(description, differences, session)
    return (*woken, *(f"{one.kind} inet {TABLE} {one.name}" for one in differences if one.kind is not Kind.TABLE))


def _prepare_kernel() -> None:
    """Create the table even if it has no rules, for `has_rules`. Load nf_conntrack, for the flow cache's sysctls."""
    with _as_rules_error("write", forward_chain.RulesWriteError), Transaction(TABLE) as change:
        change.ensure_table()
        # The kernel loads the module for any NAT chain.
        if not sysctl.read("netfilter/nf_conntrack_count"):
            change.add_chain(_TRIAL_CHAIN, Hook.POSTROUTING, kind=ChainType.NAT)
            change.delete_chain(_TRIAL_CHAIN)


def _encode_mesh_ports(port: int) -> list[SetMember]:
    """Return the set elements for the ports of control connections, sleeve and VXLAN."""
    ports = (
        (nf.TransportProtocol.TCP, port),
        (nf.TransportProtocol.UDP, port),
        (nf.TransportProtocol.UDP, port + 1),
    )
    return [SetMember(encode_key(_MESH_PORTS_KEY, str(int(protocol)), str(number))) for protocol, number in ports]


def _ensure_accepts(plan: FirewallPlan) -> tuple[str, ...]:
    """Put our rules into the chains of iptables, and return the names of those that were changed."""
    changed = []
    if forward_chain.ensure_accepts(chains.build_accepts(plan), ipv6=bool(plan.exposed6), is_node=plan.is_node):
        changed.append(forward_chain.CHAIN)
    if not plan.is_node and forward_chain.ensure_dns_accepts(plan.dns_servers):
        changed.append(forward_chain.INPUT_CHAIN)
    return tuple(f"chain ip {forward_chain.TABLE} {name}" for name in changed)


def _read_counter(name: str) -> int:
    try:
        with NftSession() as channel:
            return readback.read_counters(channel, TABLE).get(name, (0, 0))[0]
    except NftError, OSError:
        return 0


class Firewall:
    """The installed rules. Methods block for milliseconds and may be called from any thread."""

    def __init__(self, plan: FirewallPlan) -> None:
        self.plan = plan
        self._lock = threading.Lock()
        self._has_write_failed = False
        # What earlier routers refused, perhaps with other networks.
        self._unrouted_before = dict.fromkeys((routing_rules.INBOUND_COUNTER, routing_rules.OUTBOUND_COUNTER), 0)
        # Why the tunnel's frames are not marked; empty if they are.
        self.marks_error = ""

    def apply(self) -> None:
        """Put the plan in force at a start. No peer may be added meanwhile. Raises HostError."""
        with self._lock:
            self._apply_plan(self.plan, is_start=True)
            self._unrouted_before = {name: _read_counter(name) for name in self._unrouted_before}

    def update_plan(self, **changes: object) -> None:
        """Change fields of the plan and apply it. Raises HostError; the previous plan then stays in force."""
        with self._lock:
            plan = self.plan._replace(**changes)  # type: ignore[arg-type]
            self._apply_plan(plan)
            self.plan = plan

    def rewrite_chain(self, name: str) -> None:
        """Write an existing chain although it is intact, which invalidates the flow cache. Raises HostError."""
        with self._lock, _as_rules_error("write"):
            FIREWALL.repair(_describe_table(self.plan, ()), [Difference(Kind.CHAIN, name, Repair.REFILL)])

    def restore_missing(self) -> tuple[str, ...]:
        """Restore what differs from the plan, and return the names of those chains, sets and counters.

        Raises RulesWriteError, or another HostError if the rules cannot be read.
        """
        with self._lock, _as_rules_error("check"):
            if self._has_write_failed:
                self._apply_plan(self.plan)
            if missing := _ensure_table(self.plan, reads_ports=True):
                before = self._unrouted_before
                self._unrouted_before = {name: min(count, _read_counter(name)) for name, count in before.items()}
            return missing + self._ensure_marks() + _ensure_accepts(self.plan)

    def describe_blocking_chains(self) -> list[str]:
        """Describe, with a remedy, each foreign chain that drops the overlay's packets. Raises HostError."""
        try:
            blockages = describe_blocking_chains(
                self.plan.bridge, ipv6=bool(self.plan.exposed6), is_node=self.plan.is_node
            )
        except NftError as error:
            raise HostError(str(error)) from error
        return [str(blockage) for blockage in blockages]

    def count_dropped(self) -> int:
        """Return how many packets from containers to the mesh's ports were dropped since the table was created."""
        return _read_counter(chains.DROP_COUNTER)

    def count_unrouted(self, *, outbound: bool = False) -> int:
        """Return how many packets were not routed into the overlay, or out of it, since `apply`."""
        name = routing_rules.OUTBOUND_COUNTER if outbound else routing_rules.INBOUND_COUNTER
        return max(0, _read_counter(name) - self._unrouted_before[name])

    def _apply_plan(self, plan: FirewallPlan, *, is_start: bool = False) -> None:
        with _as_rules_error("write"):
            is_unknown, self._has_write_failed = is_start or self._has_write_failed, True
            _ensure_table(plan, reads_ports=is_unknown, prunes_ports=is_start)
            if is_unknown or not FIREWALL.exists():
                _prepare_kernel()
            if is_unknown:
                self._ensure_marks()
            self._has_write_failed = False
            _ensure_accepts(plan)

    def _ensure_marks(self) -> tuple[str, ...]:
        """Return the chain if it had to be written. A kernel without the bridge family still gets all other rules."""
        if self.plan.route_to is None:
            return ()
        try:
            differences, self.marks_error = SENDER_LABELS.ensure(routing_rules.describe_marks()), ""
        except NftError as error:
            differences, self.marks_error = [], str(error)
        return tuple(f"chain bridge {TABLE} {one.name}" for one in differences if one.kind is Kind.CHAIN)


class InstalledExposure(NamedTuple):
    """The networks with NAT (None without rules), those that get only DNS, and the DNS address in an exposed one."""

    masqueraded: set[str] | None
    closed: set[str]
    # The DNS address in an exposed network, with whether the address is exposed itself.
    serving_dns: dict[str, bool]


def read_exposure() -> InstalledExposure:
    """Return what the installed rules reveal about the host's addresses."""
    try:
        comments = [
            rule.comment or "" for chain in (chains.INPUT, chains.NAT) for rule in readback.list_rules(TABLE, chain)
        ]
    except NftError, OSError:
        # This is reported when the rules are written.
        comments = []

    def select_networks(template: str) -> set[str]:
        return {net for comment in comments if comment == template.format(net := comment.partition(" ")[0])}

    masqueraded = select_networks(nat_rules.MASQUERADED) if comments else None
    serving_dns = {cidr: exposed for exposed, text in dns_rules.SERVES_DNS.items() for cidr in select_networks(text)}
    return InstalledExposure(masqueraded, select_networks(dns_rules.UNEXPOSED), serving_dns)


def has_rules() -> bool:
    """Return whether a router has left its table on this host; False if the caller may not read it."""
    try:
        return FIREWALL.exists()
    except NftError, OSError:
        return False


def has_inbound_filter() -> bool:
    """Return whether the installed rules limit the machines for which this host routes into the overlay."""
    try:
        return FIREWALL.has_chain(routing_rules.INTO_MESH)
    except NftError, OSError:
        # This is reported when the rules are written.
        return False


def remove_policy_rules() -> list[str]:
    """Delete weave-npc's tables, and return their names. Raises HostError."""
    with _as_rules_error("remove"):
        return [str(table) for table in list_declared(POLICY.name) if table.remove()]


def remove_rules() -> list[str]:
    """Delete the router's rules, also from other programs' chains, and return their names. Raises HostError."""
    with _as_rules_error("remove"):
        isolated_subnets.remove_routes()
        removed = [str(table) for table in (FIREWALL, SENDER_LABELS, HOST_PORTS) if table.remove()]
        if forward_chain.ensure_accepts(()):
            removed.append(f"rules of {forward_chain.TABLE} {forward_chain.CHAIN}")
        if forward_chain.ensure_dns_accepts(()):
            removed.append(f"rules of {forward_chain.TABLE} {forward_chain.INPUT_CHAIN}")
    return removed
