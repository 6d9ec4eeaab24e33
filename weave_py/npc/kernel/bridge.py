"""Makes packets between ports of a bridge pass the packet rules, by attributes of the bridge.

Without them frames that stay on the bridge pass no chain, and policies have no effect. They are set for the one bridge,
not for the host, and checked regularly.
"""

from ipaddress import ip_interface
from pathlib import Path

from pyroute2 import IPRoute
from pyroute2.netlink.exceptions import NetlinkError

from linux.netlink.rtnetlink import Rtnetlink

IPVS_DEVICE = "kube-ipvs0"
_BR_NETFILTER = Path("/proc/sys/net/bridge")
_ATTRIBUTES = ("IFLA_BR_NF_CALL_IPTABLES", "IFLA_BR_NF_CALL_IP6TABLES")


def ensure(name: str) -> tuple[bool, str]:
    """Set the bridge's attributes.

    Returns whether that was needed, and why packets still bypass the rules (empty: none do).

    A missing bridge counts as correct. Blocks for a millisecond.
    """
    if not _BR_NETFILTER.exists():
        return (
            False,
            "the kernel has no br_netfilter: packets between pods of this node pass no rule (modprobe br_netfilter)",
        )
    try:
        with IPRoute() as ip:
            found = ip.link_lookup(ifname=name)
            if not found:
                return False, ""
            if _is_set(ip, found[0]):
                return False, ""
            ip.link("set", index=found[0], kind="bridge", br_nf_call_iptables=1, br_nf_call_ip6tables=1)
            if _is_set(ip, found[0]):
                return True, ""
    except (NetlinkError, OSError) as error:
        return False, f"unable to make packets of bridge {name} pass the rules: {error}"
    return False, f"packets of bridge {name} pass no rule: its nf_call_iptables does not stay 1"


def is_ensured(name: str) -> bool:
    """Whether the bridge's packets pass the rules, by a quick check; if not, `ensure` tells why."""
    place = Path(f"/sys/class/net/{name}/bridge")
    try:
        return _BR_NETFILTER.exists() and all(
            (place / one).read_text().strip() == "1" for one in ("nf_call_iptables", "nf_call_ip6tables")
        )
    except OSError:
        return False


def ipvs() -> bool:
    """Whether kube-proxy uses IPVS, in which case packets to services do not pass FORWARD."""
    with IPRoute() as ip:
        return bool(ip.link_lookup(ifname=IPVS_DEVICE))


def addresses() -> frozenset[bytes]:
    """All addresses of this node in network byte order."""
    with Rtnetlink() as host:
        return frozenset(ip_interface(cidr).packed for cidr in host.addresses())


def _is_set(ip: IPRoute, index: int) -> bool:
    [link] = ip.get_links(index)
    about = link.get_attr("IFLA_LINKINFO")
    bridge = None if about is None else about.get_attr("IFLA_INFO_DATA")
    # Another kind of device has no ports between which packets could pass.
    return bridge is None or about.get_attr("IFLA_INFO_KIND") != "bridge" or all(map(bridge.get_attr, _ATTRIBUTES))
