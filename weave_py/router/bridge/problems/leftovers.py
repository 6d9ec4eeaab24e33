"""Checks for devices, routes, firewall rules and eBPF programs that a removed container network left on the host.

Most leftovers are harmless until, for example, a bridge has an address of our range, or a filter drops packets of
unknown networks. The remedies are those of docs/migrate.md.
"""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from ipaddress import IPv4Interface
from pathlib import Path

from linux.netlink.links import list_links
from linux.netlink.routes import find_route_overlap
from linux.nft.ruleset import Family
from linux.nft.table import Table
from linux.nft.wire import NftError
from weave_py.router.bridge.foreign_rules import index, legacy
from weave_py.router.bridge.programs import find_legacy_iptables
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity
from weave_py.shared.runtime.problems import ProblemType

_PAGE = "docs/migrate.md"
_DEFAULT_RANGE = "10.32.0.0/12"
# The tables of iptables.
_TABLES = ("filter", "nat", "mangle", "raw")

OTHER_NETWORK_LEFTOVERS = ProblemType(
    "other-network-leftovers",
    "leftovers",
    Severity.WARNING,
    "{subject} was installed here and left {leftovers}",
    f"if they are not used ({_PAGE}): {{removal}}",
)
DEFAULT_RANGE_OVERLAP = ProblemType(
    "default-range-overlap",
    "routes",
    Severity.WARNING,
    "{conflict}: 'weave launch' refuses its default range",
    "{remedy}",
)
RANGE_OVERLAP = ProblemType(
    "range-overlap",
    "routes",
    Severity.ERROR,
    "{conflict}: this host cannot reach containers in that network",
    "{remedy}",
)


@dataclass(frozen=True, slots=True)
class OtherNetwork:
    """How to recognise another network: patterns for its devices and chains, and the names of its agent and tables."""

    name: str
    devices: tuple[str, ...]
    chains: str
    agent: str
    tables: tuple[str, ...] = ()
    # The directory in which its eBPF programs are pinned. Removing it detaches them.
    programs: str = ""


NETWORKS = (
    OtherNetwork(
        "flannel", ("flannel.*", "flannel-v6.*", "cni0"), "FLANNEL-*", "flanneld", ("flannel-ipv4", "flannel-ipv6")
    ),
    OtherNetwork(
        "Calico", ("vxlan.calico", "vxlan-v6.calico", "wireguard.cali", "cali*"), "cali-*", "calico-node", ("calico",)
    ),
    OtherNetwork(
        "Cilium",
        ("cilium_host", "cilium_vxlan", "cilium_geneve", "lxc_health"),
        "CILIUM_*",
        "cilium-agent",
        programs="sys/fs/bpf/cilium",
    ),
)


def find_other_networks(host: CheckedHost) -> Iterator[Finding]:
    """Report the leftovers of other networks whose agent is not running."""
    devices, chains = [link.name for link in list_links()], _list_chains()
    for network in NETWORKS:
        leftovers, removal = [], []
        if matches := [name for name in devices if any(fnmatchcase(name, pattern) for pattern in network.devices)]:
            leftovers.append(f"devices {', '.join(matches[:4])}{' and others' if len(matches) > 4 else ''}")
            removal += [f"ip link del {name}" for name in matches]
        if programs := {program for program, name in chains if fnmatchcase(name, network.chains)}:
            leftovers.append(f"chains {network.chains}")
            prefix = network.chains.rstrip("*")
            removal += [f"{program}-save | grep -v {prefix} | {program}-restore" for program in sorted(programs)]
        for table in _find_tables(network.tables):
            leftovers.append(str(table))
            removal.append(f"nft delete {table}")
        if network.programs and (host.files / network.programs).is_dir():
            leftovers.append("eBPF programs")
            removal.append(f"rm -r {host.files / network.programs}")
        if leftovers and not _is_running(network.agent):
            yield OTHER_NETWORK_LEFTOVERS.describe(
                network.name, leftovers=" and ".join(leftovers), removal=" && ".join(removal)
            )


def _list_chains() -> set[tuple[str, str]]:
    """List the program and the name of every iptables chain, of both the nftables and the legacy backend."""
    program = find_legacy_iptables()
    chains = {(Path(program).name, chain) for chain in legacy.list_chains()} if program else set()
    # Without nftables, there are none.
    with contextlib.suppress(NftError):
        for chain in index.list_all_chains():
            if chain.family == Family.IP and chain.table in _TABLES:
                chains.add(("iptables", chain.name))
    return chains


def _find_tables(names: tuple[str, ...]) -> list[Table]:
    """Return the nftables tables for IPv4 or IPv6 that have one of these names."""
    tables = (Table(name, family) for family in (Family.IP, Family.IP6) for name in names)
    with contextlib.suppress(NftError):
        return [table for table in tables if table.exists()]
    return []


def _is_running(program: str) -> bool:
    """Whether a process with this name is running."""
    for path in Path("/proc").glob("[0-9]*/comm"):
        with contextlib.suppress(OSError):
            # The kernel keeps the first fifteen characters.
            if path.read_bytes().strip() == program.encode()[:15]:
                return True
    return False


def find_overlapping_routes(host: CheckedHost) -> Iterator[Finding]:
    """Report routes of other programs within our address range."""
    mesh_range = host.sections.get("IPAM", {}).get("Range") or _DEFAULT_RANGE
    conflict = find_route_overlap(IPv4Interface(mesh_range), host.bridge, ignore_wider=host.report is not None)
    if conflict is None:
        return
    if host.report is None:
        yield DEFAULT_RANGE_OVERLAP.describe(conflict=conflict, remedy=conflict.remedy)
    else:
        remedy = conflict.remedy if conflict.is_underlay else conflict.removal
        yield RANGE_OVERLAP.describe(conflict=conflict, remedy=remedy)
