"""Brings the records of the host's addresses up to date with what a start finds. Sans-IO.

This is the only place that infers anything from the bridge, the leases or the rules. Its result is stored, and a record
is never inferred again. Only an address that no record exposes is judged, by the first row that applies:

    evidence                                                            result
    none that it is the host's (`_is_own`)                              another program's: no record
    the previous rules close its network, or hold it only for DNS       the DNS server's, if that has no other
    our mark and the previous rules; the state was lost or is old       exposed, with NAT as in those rules
    the previous rules                                                  inherited, with NAT as in those rules
    no rules                                                            inherited, with NAT, the default of `expose`

An inherited address without proof (`_is_proven`) is presumed: it keeps its rules while it stays on the bridge, but the
router does not repair it, and uses it only as the gateway of a CNI network that has no other.

Example. The state file is lost, but the previous router's rules still masquerade 10.32.0.0/12 and 10.64.0.0/24. The
bridge has three addresses. Without a state, nothing shows that one is another program's, so all count as *own*.

- 10.32.0.1/12 is *marked*: the kernel stores our protocol number with it. A mark, a record or a lease makes an address
  *known* to be ours. This one is exposed again, as if by `weave expose`.
- 10.64.0.1/24 has no mark, so it is only *inherited*: its record ends if a later start misses it on the bridge. It is
  *proven*, because no other address explains the rules for its network. The running router therefore repairs it.
- 10.32.0.9/12 was added by keepalived. It is inherited too, but only *presumed*, since 10.32.0.1 already explains the
  rules for that network. When keepalived moves it to another host, the router does not add it again.

With the state intact, the first two would have their records, and the third would be recognised as another program's.
"""

from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto
from ipaddress import IPv4Address, IPv4Interface, IPv6Interface
from typing import NamedTuple

from weave_py.router.bridge.host_addresses import select_derived
from weave_py.shared.store.host_records import HostRecords


class StateOrigin(Enum):
    """Where the stored state comes from. OURS has been imported before, but may be a backup or follow a rollback."""

    OURS = auto()
    UNRECORDED = auto()  # a router has run on it, but has stored no host records
    WEAVE_NET = auto()
    LOST = auto()
    NEW = auto()


class Evidence(NamedTuple):
    """What a start finds."""

    origin: StateOrigin
    present: Sequence[IPv4Interface]  # this, `present6` and `marked` are addresses of the bridge
    present6: Sequence[IPv6Interface]
    marked: Collection[IPv4Interface | IPv6Interface]
    # The leases of `weave:expose`, oldest first, each with whether it was requested; None without IPAM.
    leases: Mapping[IPv4Address, bool] | None
    reserved: Collection[IPv4Address]  # the addresses that are known to be other programs'
    # This and `closed` are networks in the previous router's rules. It is None if those are gone.
    masqueraded: Collection[str] | None
    closed: Collection[str]
    is_ipv6_only: bool
    # The DNS address in those rules, if its network is exposed, with whether it is exposed itself.
    serving_dns: Mapping[str, bool] = {}
    # The networks that Weave Net has exposed, with or without NAT.
    forwarded: Collection[str] = ()


def import_records(records: HostRecords, found: Evidence) -> HostRecords:
    """Return the records with the host's unrecorded addresses, and without the inherited ones that have left."""
    for address in records.inherited.keys() - {*found.present, records.dns}:
        records = records.hide(address)
    unrecorded = [address for address in found.present if address not in (*records.exposed, records.dns)]
    own = [address for address in unrecorded if _is_own(address, records, found)]
    proven = {address for address in own if _is_proven(address, records, found)}
    for address in sorted(own, key=lambda address: address not in proven):
        masquerade = found.masqueraded is None or str(address.network) in found.masqueraded
        is_closed = str(address.network) in found.closed and not masquerade
        if is_closed or found.serving_dns.get(str(address)) is False:
            records = records if records.dns in found.present else records._replace(dns=address)
        elif address in found.marked and found.masqueraded is not None and found.origin is not StateOrigin.NEW:
            records = records.expose(address, masquerade)
        else:
            records = records.inherit(address, masquerade, is_repaired=address in proven)
    for address in records.exposed:
        if str(address) in found.serving_dns and address in found.present and records.dns not in found.present:
            records = records._replace(dns=address)
    dns = records.dns
    if dns is None or any(address.network == dns.network for address in records.exposed):
        return records
    # Weave Net exposes the DNS server's address without a record.
    if dns in found.present and str(dns.network) in (found.masqueraded or ()):
        return records.expose(dns, True)
    return records.inherit(dns, False, is_repaired=True) if _was_open_in_ipv6(dns, found) else records


def _is_proven(address: IPv4Interface, records: HostRecords, found: Evidence) -> bool:
    """Whether a router has added the address. A lease alone is weak evidence: a start claims all that it finds."""
    if address in found.marked or str(address) in found.serving_dns:
        return True

    newest_first = [ip for ip, is_requested in (found.leases or {}).items() if is_requested][::-1]
    seniority = {ip: rank for rank, ip in enumerate(newest_first, 1)}

    def weigh_evidence(other: IPv4Interface) -> tuple[bool, int]:
        is_certain = other in (*records.list_restored(), *found.marked) or str(other) in found.serving_dns
        return is_certain, seniority.get(other.ip, 0)

    # The rules of a network account for one address: the one with the oldest lease, which `weave expose` returns.
    # Without leases it is the oldest address, which Linux lists first.
    likeliest = max((other for other in found.present if other.network == address.network), key=weigh_evidence)
    if address != likeliest or address.network.num_addresses == 1:
        return False
    if found.masqueraded is None:
        return address.ip in seniority
    return str(address.network) in (*found.masqueraded, *found.closed, *found.forwarded)


def _is_own(address: IPv4Interface, records: HostRecords, found: Evidence) -> bool:
    """Return whether an address is taken for the host's own, rather than for another program's."""

    def is_known(other: IPv4Interface) -> bool:
        return other in (*records.exposed, records.dns, *found.marked) or other.ip in (found.leases or ())

    if is_known(address):
        return True
    if address.ip in found.reserved:
        return False
    has_leases = found.origin is StateOrigin.UNRECORDED and found.leases is not None
    if found.origin is not StateOrigin.OURS and not has_leases:
        return True
    # Older kernels keep no mark, but a router leaves rules that no other address explains.
    is_explained = any(is_known(other) and other.network == address.network for other in found.present)
    return not is_explained and str(address.network) in (*(found.masqueraded or ()), *found.closed)


def _was_open_in_ipv6(dns: IPv4Interface, found: Evidence) -> bool:
    """Return whether a release up to 0.2.0 has exposed the DNS server's address to IPv6-only containers."""
    if not found.is_ipv6_only or found.origin in (StateOrigin.OURS, StateOrigin.WEAVE_NET):
        return False
    derived = select_derived(found.present6, [dns])
    return dns not in found.present or any(str(address.network) not in found.closed for address in derived)
