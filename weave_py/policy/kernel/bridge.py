"""Enables br_netfilter for the bridge, and reads the other facts about this node that the rules depend on.

Without br_netfilter, frames that stay on the bridge pass no chain, and policies have no effect. It is enabled for this
one bridge instead of the whole host, and checked regularly.
"""

import contextlib
from collections.abc import Iterable
from ipaddress import ip_address
from pathlib import Path

from linux import sysctl
from linux.netlink.links import link_exists
from linux.netlink.rtnetlink import Rtnetlink
from linux.nft import expressions as nf
from linux.nft.ruleset import Family, Transaction
from linux.nft.wire import NftError

IPVS_DEVICE = "kube-ipvs0"
_BR_NETFILTER = Path("/proc/sys/net/bridge")


def is_pattern(name: str) -> bool:
    """Return whether a bridge's name, such as `veth*`, stands for the routed ports of pods that have no bridge."""
    return name.endswith("*")


def load_br_netfilter() -> None:
    """Have the kernel load a missing br_netfilter, and leave the host's other bridges unfiltered.

    That needs no CAP_SYS_MODULE, since the kernel loads the module for a rule with the match `physdev`.
    """
    if _BR_NETFILTER.exists():
        return
    # `ensure_br_netfilter` reports a failure.
    with contextlib.suppress(NftError, OSError), Transaction("weave_npc_probe", Family.IP) as change:
        change.ensure_table()
        change.add_chain("probe")
        change.add_rule("probe", nf.xt_from_bridge_port())
        change.delete_table()
    for tables in ("iptables", "ip6tables", "arptables"):
        sysctl.write(f"bridge/bridge-nf-call-{tables}", "0")


def ensure_br_netfilter(name: str) -> tuple[bool, str]:
    """Enable br_netfilter. Return whether that was needed, and why packets still bypass the rules (empty if none do).

    A missing bridge counts as correct. Blocks for a millisecond.
    """
    if not _BR_NETFILTER.exists():
        return (
            False,
            "the kernel has no br_netfilter: packets between pods of this node pass no rule (modprobe br_netfilter)",
        )
    try:
        with Rtnetlink() as host:
            link = host.get_link(name)
            # Another kind of device has no ports between which packets could pass.
            if link is None or link.kind != "bridge" or host.is_netfilter_enabled(link.index):
                return False, ""
            host.enable_netfilter(link.index)
            if host.is_netfilter_enabled(link.index):
                return True, ""
    except OSError as error:
        return False, f"unable to make packets of bridge {name} pass the rules: {error}"
    return False, f"packets of bridge {name} pass no rule: its nf_call_iptables does not stay 1"


def is_br_netfilter_enabled(name: str) -> bool:
    """Check quickly, in sysfs, whether the bridge's packets pass the rules. If they do not, `ensure` explains why."""
    directory = Path(f"/sys/class/net/{name}/bridge")
    try:
        return _BR_NETFILTER.exists() and all(
            (directory / option).read_text().strip() == "1" for option in ("nf_call_iptables", "nf_call_ip6tables")
        )
    except OSError:
        return False


def uses_ipvs() -> bool:
    """Return whether kube-proxy uses IPVS, in which case packets to services do not pass the forward hook."""
    return link_exists(IPVS_DEVICE)


def list_node_addresses() -> frozenset[bytes]:
    """Return all addresses of this node, packed."""
    with Rtnetlink() as host:
        return frozenset(entry.packed for entry in host.dump_addresses(0, None))


def list_host_addresses() -> frozenset[bytes]:
    """Return the addresses of this node, without loopback addresses and those that IPVS has for Services."""
    with Rtnetlink() as host:
        services = link.index if (link := host.get_link(IPVS_DEVICE)) else None
        addresses = (entry.packed for entry in host.dump_addresses(0, None) if entry.ifindex != services)
        return frozenset(one for one in addresses if not ip_address(one).is_loopback)


def list_bridge_addresses(name: str) -> frozenset[bytes]:
    """Return the addresses of the bridge, packed and including the link-local one; none if it does not exist."""
    with Rtnetlink() as host:
        if is_pattern(name):
            ports = {link.index for link in host.list_links() if link.name.startswith(name[:-1])}
            return frozenset(entry.packed for entry in host.dump_addresses(0, None) if entry.ifindex in ports)
        link = host.get_link(name)
        return frozenset(() if link is None else (entry.packed for entry in host.dump_addresses(link.index, None)))


def drop_queued_packets(bridge: str, addresses: Iterable[bytes]) -> None:
    """Drop the packets that wait for ARP or ND of these addresses. They have passed earlier rules. Raises OSError."""
    with Rtnetlink() as host:
        if link := host.get_link(bridge):
            for address in addresses:
                host.delete_neighbour(link.index, address)
