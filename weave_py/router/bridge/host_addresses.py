"""Derives this host's addresses on the bridge, and the inputs of their rules, from two records. Sans-IO.

    record      written by                          meaning
    exposed     `weave expose` and `hide`, CNI      the host takes part in these networks
    dns_only    the DNS server                      containers send their queries to this address

Invariant: an address is on the bridge while a record names it, and only `exposed` opens the host to more than DNS.
IPv6 addresses have no record, since they follow from these.

Both records draw on the leases of `weave:expose`, so the host needs only one address. A lease therefore implies nothing
about exposure; it ends with the last record that names it.
"""

from collections.abc import Collection, Sequence
from ipaddress import IPv4Address, IPv4Interface, IPv6Interface, ip_interface

from weave_py.router.bridge.firewall.plan import FirewallPlan
from weave_py.shared.ipam.inet6 import Families, Interface, extract_ipv4, merge_ipv6_prefixes

# The fields of a plan that `derive_ipv6` reads or writes.
FIELDS = ("exposed", "dns_only", "local", "exposed6", "dns_only6", "local6")


def derive_ipv6(
    plan: FirewallPlan, families: Families | None, present: Collection[IPv6Interface], *, keeps_dns6: bool = False
) -> FirewallPlan:
    """Return the plan with the IPv6 counterparts of its records. DNS needs one only if containers have no IPv4.

    `families` is None while the prefix is unknown; the addresses that are `present` on the bridge then stay in use.
    `keeps_dns6`: containers had no IPv4 at an earlier start.
    """

    def derive(address: IPv4Interface) -> IPv6Interface | None:
        return _find_counterpart(address, present) if families is None else families.derive_ipv6(address)

    serves_ipv6 = keeps_dns6 or families is None or 4 not in families.order
    return plan._replace(
        exposed6={derived: nat for address, nat in (plan.exposed or {}).items() if (derived := derive(address))},
        dns_only6=derive(plan.dns_only) if plan.dns_only and serves_ipv6 else None,
        local6=tuple(derived.network for network in plan.local if (derived := derive(IPv4Interface(network)))),
    )


def _find_counterpart(address: IPv4Interface, present: Collection[IPv6Interface]) -> IPv6Interface | None:
    """Find the IPv6 address that belongs to a record.

    The prefix length comes from the record, since the bridge may have a shorter one for another record.
    """
    host_bits = address.max_prefixlen - address.network.prefixlen
    for found in select_derived(present, [address]):
        if found.network.prefixlen <= (length := found.max_prefixlen - host_bits):
            return IPv6Interface((found.ip, length))
    return None


def select_derived(present: Collection[IPv6Interface], origins: Collection[Interface]) -> list[IPv6Interface]:
    """Return the IPv6 addresses that were derived from one of `origins`, with any prefix."""
    return [found for found in present if any(extract_ipv4(found.ip) == origin.ip for origin in origins)]


def list_addresses(plan: FirewallPlan) -> list[Interface]:
    """Return the addresses for the bridge."""
    addresses = filter(None, (*(plan.exposed or {}), plan.dns_only, *plan.list_addresses6()))
    return list(map(ip_interface, merge_ipv6_prefixes(addresses)))


def find_dns_lease(plan: FirewallPlan) -> IPv4Address | None:
    """Return the address whose lease only the DNS server's record holds."""
    if plan.dns_only is None or any(address.ip == plan.dns_only.ip for address in plan.exposed or {}):
        return None
    return plan.dns_only.ip


def choose_dns_address(plan: FirewallPlan, leases: Sequence[IPv4Interface], subnet_bits: int) -> IPv4Interface:
    """Choose among the host's leases in the default subnet. The current address wins, since containers query it."""
    current = plan.dns_only
    lease = next((lease for lease in leases if current and lease.ip == current.ip), leases[0])
    if current and lease.ip == current.ip and current in (plan.exposed or {}):
        # The operator chose this subnet, and the host may have another way to the rest of the default one.
        return current
    # The lease may be of a smaller subnet, but responses need a route to the whole default subnet.
    return IPv4Interface((lease.ip, min(lease.network.prefixlen, subnet_bits)))
