"""Checks for devices, routes, packet rules and BPF programs that a removed container network left on the host.

Most of it is harmless until, for example, a bridge has an address of our range, or a filter drops packets of unknown
networks. The remedies are those of docs/coming-from-other-networks.md.
"""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from ipaddress import IPv4Interface
from pathlib import Path

from linux.netlink.links import links
from linux.netlink.routes import overlap
from linux.nft import readback
from linux.nft.ruleset import Family
from linux.nft.wire import NftError
from weave_py.doctor.check import Host
from weave_py.doctor.finding import Finding, error, warning
from weave_py.host.firewall.iptables import legacy_chains

_PAGE = "docs/coming-from-other-networks.md"
_DEFAULT_RANGE = "10.32.0.0/12"
# The tables of iptables.
_TABLES = ("filter", "nat", "mangle", "raw")


@dataclass(frozen=True, slots=True)
class Network:
    """How to recognise a network: patterns for its devices, chains and nftables tables, and the name of its program.

    `programs`: the directory that keeps its BPF programs in force. Removing it detaches them.
    """

    name: str
    devices: tuple[str, ...]
    chains: str
    agent: str
    tables: str = ""
    programs: str = ""


NETWORKS = (
    Network("flannel", ("flannel.*", "flannel-v6.*", "cni0"), "FLANNEL-*", "flanneld", "flannel-ipv[46]"),
    Network(
        "Calico", ("vxlan.calico", "vxlan-v6.calico", "wireguard.cali", "cali*"), "cali-*", "calico-node", "calico"
    ),
    Network(
        "Cilium",
        ("cilium_host", "cilium_vxlan", "cilium_geneve", "lxc_health"),
        "CILIUM_*",
        "cilium-agent",
        programs="sys/fs/bpf/cilium",
    ),
)


def networks(host: Host) -> Iterator[Finding]:
    """Remains of other networks whose program does not run."""
    devices, chains, tables = [link.name for link in links()], _chains(), _tables()
    for network in NETWORKS:
        left, removal = [], []
        if named := [name for name in devices if any(fnmatchcase(name, pattern) for pattern in network.devices)]:
            left.append(f"devices {', '.join(named[:4])}{' and others' if len(named) > 4 else ''}")
            removal += [f"ip link del {name}" for name in named]
        if programs := {program for program, name in chains if fnmatchcase(name, network.chains)}:
            left.append(f"chains {network.chains}")
            word = network.chains.rstrip("*")
            removal += [f"{program}-save | grep -v {word} | {program}-restore" for program in sorted(programs)]
        for family, name in tables:
            if fnmatchcase(name, network.tables):
                left.append(f"table {family} {name}")
                removal.append(f"nft delete table {family} {name}")
        if network.programs and (host.files / network.programs).is_dir():
            left.append("BPF programs")
            removal.append(f"rm -r {host.files / network.programs}")
        if left and not _runs(network.agent):
            yield warning(
                f"{network.name} was installed here and left {' and '.join(left)}",
                f"if they are not used ({_PAGE}): {' && '.join(removal)}",
                key=network.name,
            )


def _chains() -> set[tuple[str, str]]:
    """(program, chain) of all chains of iptables: those in nftables, which `iptables` shows, and legacy ones."""
    found = {(Path(program).name, chain) for program, _, chain in legacy_chains()}
    for table in _TABLES:
        # Without nftables, or without such a table, there are none.
        with contextlib.suppress(NftError):
            found.update(("iptables", chain) for chain in readback.chains(table, Family.IP))
    return found


def _tables() -> list[tuple[str, str]]:
    """(family, name) of all nftables tables of the IP families."""
    with contextlib.suppress(NftError):
        return [(family.name.lower(), name) for family in (Family.IP, Family.IP6) for name in readback.tables(family)]
    return []


def _runs(program: str) -> bool:
    """Whether a process with this name runs."""
    for path in Path("/proc").glob("[0-9]*/comm"):
        with contextlib.suppress(OSError):
            # The kernel keeps the first fifteen characters.
            if path.read_bytes().strip() == program.encode()[:15]:
                return True
    return False


def routes(host: Host) -> Iterator[Finding]:
    """Routes of other programs within our address range."""
    range_ = str((host.said.get("IPAM") or {}).get("Range") or _DEFAULT_RANGE)
    found = overlap(IPv4Interface(range_), host.bridge)
    if found is None:
        return
    if host.report is None:
        yield warning(f"{found}: 'weave launch' refuses its default range", found.remedy)
    else:
        yield error(f"{found}: containers there are not reached from this host", found.removal)
