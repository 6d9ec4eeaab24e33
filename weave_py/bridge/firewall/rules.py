"""Writes this host's firewall rules in one transaction, and restores them if they are deleted.

`weave_py.bridge.firewall.chains` builds them.
"""

import contextlib
import threading
from collections.abc import Collection, Iterator
from ipaddress import collapse_addresses
from typing import NamedTuple

from linux.errors import HostError
from linux.nft import expressions as nf
from linux.nft import readback
from linux.nft.elements import Key, SetMember, encode_key
from linux.nft.ruleset import ChainType, Family, Transaction
from linux.nft.wire import NftError, NftSession
from weave_py.bridge.firewall import chains, dns_rules, forward_chain, isolated_subnets, nat_rules, tunnel_guard
from weave_py.bridge.firewall.plan import FirewallPlan
from weave_py.bridge.foreign_rules.own_tables import wake_own_tables

TABLE = "weave"
POLICY_TABLE = "weave_npc"
# weave-npc's tables: policies, terminated connections, the stand-in that filters while the first is replaced, and the
# queue of DNS responses.
POLICY_TABLES = (POLICY_TABLE, "weave_npc_ended", "weave_npc_stand_in", "weave_npc_names")
_MESH_PORTS_KEY = (Key.PROTOCOL, Key.PORT)


@contextlib.contextmanager
def _as_rules_error(action: str, kind: type[HostError] = HostError) -> Iterator[None]:
    try:
        yield
    except (NftError, OSError) as error:
        raise kind(f"unable to {action} the firewall rules: {error}") from error


def _write_table(plan: FirewallPlan, ports: Collection[int] = (), *, prune: bool = False) -> None:
    """`ports` are added to those of the tunnel, or replace them with `prune`."""
    with _as_rules_error("write", forward_chain.RulesWriteError), Transaction(TABLE) as change:
        change.ensure_table()
        if plan.mesh_port is not None:
            tunnel_guard.add_sets(change)
            if prune:
                change.flush_set(tunnel_guard.ALL_PORTS)
            tunnel_guard.add_ports(change, {plan.mesh_port, plan.mesh_port + 1, *ports})
        if plan.no_masq_local:
            change.add_set(nat_rules.LOCAL, Key.IPV4, interval=True)
            change.flush_set(nat_rules.LOCAL)
            local = map(str, collapse_addresses(plan.local))
            change.add_elements(nat_rules.LOCAL, Key.IPV4, local, interval=True)
            change.add_set(nat_rules.LOCAL6, Key.IPV6, interval=True)
            change.flush_set(nat_rules.LOCAL6)
            change.add_elements(nat_rules.LOCAL6, Key.IPV6, map(str, collapse_addresses(plan.local6)), interval=True)
        if plan.counts_unrouted:
            change.add_counter(chains.ROUTING_COUNTER)
        if plan.mesh_port is not None:
            change.add_counter(chains.DROP_COUNTER)
            change.add_set(chains.MESH_PORTS, _MESH_PORTS_KEY)
            change.flush_set(chains.MESH_PORTS)
            change.add_members(chains.MESH_PORTS, _MESH_PORTS_KEY, _encode_mesh_ports(plan.mesh_port))
        # An unused chain is not added only to be deleted: removing a hook drops all packets that wait in an NFQUEUE.
        # The exception is a new table's NAT chain, which loads nf_conntrack, whose sysctls the flow cache needs.
        built = chains.build_chains(plan)
        rewritten = [name for name in built if readback.find_chain(TABLE, name)] or (chains.NAT,)
        planned = {name: rules for name, rules in built.items() if rules or name in rewritten}
        # All chains are emptied first, since one that a rule jumps to cannot be deleted.
        for name in planned:
            hook, priority, kind = chains.HOOKS.get(name, (None, 0, ChainType.FILTER))
            change.add_chain(name, hook, priority, kind=kind)
            change.flush_chain(name)
        for name, rules in planned.items():
            for rule in rules:
                change.add_rule(name, *rule.expressions, comment=rule.comment)
            if not rules:
                change.delete_chain(name)


def _encode_mesh_ports(port: int) -> list[SetMember]:
    """Return the set elements for the ports of control connections, sleeve and VXLAN."""
    ports = (
        (nf.TransportProtocol.TCP, port),
        (nf.TransportProtocol.UDP, port),
        (nf.TransportProtocol.UDP, port + 1),
    )
    return [SetMember(encode_key(_MESH_PORTS_KEY, str(int(protocol)), str(number))) for protocol, number in ports]


def _find_drifted_chains(plan: FirewallPlan) -> tuple[str, ...]:
    """Return the chains whose rules in the kernel differ from the plan."""
    planned = {name: [rule.comment for rule in rules] for name, rules in chains.build_chains(plan).items()}
    return tuple(
        f"chain inet {TABLE} {name}"
        for name, comments in planned.items()
        if comments != [rule.comment for rule in readback.list_rules(TABLE, name)]
    )


def _read_ports(plan: FirewallPlan) -> tuple[set[int], set[int]]:
    return (set(), set()) if plan.mesh_port is None else tunnel_guard.read_ports(TABLE, plan.mesh_port)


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
    except (NftError, OSError):
        return 0


class Firewall:
    """The installed rules. Methods block for milliseconds and may be called from any thread."""

    def __init__(self, plan: FirewallPlan) -> None:
        self.plan = plan
        self._lock = threading.Lock()
        self._has_write_failed = False
        # What earlier routers refused, perhaps with other networks.
        self._unrouted_before = 0

    def apply(self) -> None:
        """Write all rules, replacing what exists. No peer may be added meanwhile. Raises HostError."""
        with self._lock:
            self._apply_plan(self.plan, is_start=True)
            self._unrouted_before = _read_counter(chains.ROUTING_COUNTER)

    def update_plan(self, **changes: object) -> None:
        """Change fields of the plan and apply it. Raises HostError; the previous plan then stays in force."""
        with self._lock:
            plan = self.plan._replace(**changes)  # type: ignore[arg-type]
            self._apply_plan(plan)
            self.plan = plan

    def restore_missing(self) -> tuple[str, ...]:
        """Restore missing rules, and return the names of their chains.

        Raises RulesWriteError, or another HostError if the rules cannot be read.
        """
        with self._lock, _as_rules_error("check"):
            if self._has_write_failed:
                self._apply_plan(self.plan)
            missing = wake_own_tables() + _find_drifted_chains(self.plan)
            needed, present = _read_ports(self.plan)
            if needed - present:
                missing = missing or (f"set inet {TABLE} {tunnel_guard.ALL_PORTS}",)
            if missing:
                _write_table(self.plan, needed)
                self._unrouted_before = min(self._unrouted_before, _read_counter(chains.ROUTING_COUNTER))
            return missing + _ensure_accepts(self.plan)

    def describe_blocking_chains(self) -> list[str]:
        """Describe, with a remedy, each foreign chain that drops the overlay's packets. Raises HostError."""
        try:
            blockages = forward_chain.describe_blocking_chains(
                self.plan.bridge, (TABLE, POLICY_TABLE), ipv6=bool(self.plan.exposed6), is_node=self.plan.is_node
            )
        except NftError as error:
            raise HostError(str(error)) from error
        return [str(blockage) for blockage in blockages]

    def count_dropped(self) -> int:
        """Return how many packets from containers to the mesh's ports were dropped since the table was created."""
        return _read_counter(chains.DROP_COUNTER)

    def count_unrouted(self) -> int:
        """Return how many packets of other machines were not routed into the overlay since `apply`."""
        return max(0, _read_counter(chains.ROUTING_COUNTER) - self._unrouted_before) if self.plan.counts_unrouted else 0

    def _apply_plan(self, plan: FirewallPlan, *, is_start: bool = False) -> None:
        with _as_rules_error("write"):
            is_unknown, self._has_write_failed = is_start or self._has_write_failed, True
            with _as_rules_error("write", forward_chain.RulesWriteError):
                wake_own_tables()
            # An earlier release has added peers without their ports.
            _write_table(plan, _read_ports(plan)[0] if is_unknown else (), prune=is_start)
            self._has_write_failed = False
            _ensure_accepts(plan)


class InstalledExposure(NamedTuple):
    """The networks with NAT (None without rules), those that get only DNS, and the DNS address in an exposed one."""

    masqueraded: set[str] | None
    closed: set[str]
    # With whether the address is exposed itself.
    serving_dns: dict[str, bool]


def read_exposure() -> InstalledExposure:
    """Return what the installed rules say about the host's addresses."""
    try:
        comments = [
            rule.comment or "" for chain in (chains.INPUT, chains.NAT) for rule in readback.list_rules(TABLE, chain)
        ]
    except (NftError, OSError):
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
        return TABLE in readback.list_tables()
    except (NftError, OSError):
        return False


def remove_rules() -> list[str]:
    """Delete all our rules, also from other programs' chains, and return their names. Raises HostError."""
    removed = []
    with _as_rules_error("remove"):
        isolated_subnets.remove_routes()
        for family, name in (*((Family.INET, name) for name in (TABLE, *POLICY_TABLES)), (Family.BRIDGE, POLICY_TABLE)):
            if name in readback.list_tables(family):
                with Transaction(name, family) as change:
                    change.delete_table()
                removed.append(f"table {family.name.lower()} {name}")
        if forward_chain.ensure_accepts(()):
            removed.append(f"rules of {forward_chain.TABLE} {forward_chain.CHAIN}")
        if forward_chain.ensure_dns_accepts(()):
            removed.append(f"rules of {forward_chain.TABLE} {forward_chain.INPUT_CHAIN}")
    return removed
