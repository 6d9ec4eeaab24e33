"""Finds the rules of this node's kube-proxy, and asks it which clients of Services it masquerades.

Distributions configure kube-proxy by a ConfigMap, by flags, or inside their own program. Only `/configz` on its metrics
port has the result for all of them. Kubernetes versions differ in the case and the nesting of that document's fields.
"""

import contextlib
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from ipaddress import ip_network
from typing import Any, NamedTuple

from linux import legacy_tables
from linux.nft.readback import list_rules
from linux.nft.ruleset import Family
from linux.nft.table import Table
from linux.nft.wire import NftError
from weave_py.router.bridge.foreign_rules import legacy
from weave_py.router.bridge.foreign_rules.services import FILTER_CHAINS, NAT_TABLE, PROXY_TABLE
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.pod_subnet import PodSubnets
from weave_py.shared.kube_api.resource import Object

_FAMILIES = {4: Family.IP, 6: Family.IP6}
# The modes iptables and IPVS both give their jump this comment.
_JUMP_COMMENT = "kubernetes service portals"


class ProxySettings(NamedTuple):
    """kube-proxy's mode, and the settings by which it masquerades the clients that it does not take for pods."""

    cluster_cidrs: PodSubnets = ()
    masquerades_all: bool = False
    local_mode: str = "ClusterCIDR"  # how it recognises pods
    bridge: str = ""
    interface_prefix: str = ""
    mode: str = ""

    def find_masquerading_flag(self, pod_ranges: PodSubnets, bridge: str) -> str:
        """Return the flag because of which pods are masqueraded; empty if they keep their addresses."""
        if self.masquerades_all:
            return "--masquerade-all"
        if self.local_mode != "ClusterCIDR":
            recognises_bridge = {
                "BridgeInterface": bridge == self.bridge,
                "InterfaceNamePrefix": bridge.startswith(self.interface_prefix),
            }
            return "" if recognises_bridge.get(self.local_mode) else f"--detect-local-mode={self.local_mode}"
        for cidr in self.cluster_cidrs:
            if any(pods.version == cidr.version and not (pods[0] in cidr and pods[-1] in cidr) for pods in pod_ranges):
                return f"--cluster-cidr={','.join(map(str, self.cluster_cidrs))}"
        return ""


def parse_proxy_settings(document: Object) -> ProxySettings:
    """Parse the response of `/configz`. Raises KubeError."""
    try:
        fields = dict(_flatten_fields(document["kubeproxy.config.k8s.io"]))
        cidrs = fields.get("clustercidrs") or fields.get("clustercidr", "").split(",")
        return ProxySettings(
            tuple(ip_network(cidr.strip(), strict=False) for cidr in cidrs if cidr),
            "masqueradeall" in fields,
            str(fields.get("detectlocalmode", "ClusterCIDR")),
            str(fields.get("bridgeinterface", "")),
            str(fields.get("interfacenameprefix", "")),
            str(fields.get("mode", "")),
        )
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise KubeError("the response is not a configuration of kube-proxy") from error


def _flatten_fields(section: Object) -> Iterator[tuple[str, Any]]:
    """Yield the fields that are set, at any depth, with their names in lower case."""
    for name, value in section.items():
        if isinstance(value, dict):
            yield from _flatten_fields(value)
        elif value:
            yield name.lower(), value


def may_have_proxy_rules() -> bool:
    """Return False if this node has no rules of kube-proxy, in any mode, as with another proxy. Blocks."""
    try:
        return any(
            Table("kube-proxy", family).exists() or Table("nat", family).has_chain("KUBE-SERVICES")
            for family in (Family.IP, Family.IP6)
        ) or not legacy.list_chains().isdisjoint(FILTER_CHAINS)
    except NftError, OSError:
        return True


class ServiceRules:
    """Finds the IP versions for which kube-proxy has rules, in any mode and with either backend of iptables.

    That is its own table, or else its jump from PREROUTING, since a flush leaves the chains. `read_version` returns a
    value that changes with nftables.
    """

    def __init__(self, read_version: Callable[[], object]) -> None:
        self._read_version = read_version
        self._nft_version: object = None
        self._in_nftables: set[int] = set()
        # By IP version: the size of the legacy chain PREROUTING, and whether it had the jump at that size.
        self._legacy: dict[int, tuple[int, bool]] = {}

    def list_ip_versions(self, *, rereads: bool = False) -> set[int]:
        """Read only what has changed, or with `rereads` also nftables. Blocks. Raises NftError, OSError."""
        if (nft_version := self._read_version()) != self._nft_version or rereads:
            self._in_nftables = {version for version, family in _FAMILIES.items() if _has_nft_rules(family)}
            self._nft_version = nft_version
        return {version for version in _FAMILIES if version in self._in_nftables or self._has_legacy_jump(version)}

    def _has_legacy_jump(self, version: int) -> bool:
        ipv6 = version == 6
        if NAT_TABLE not in legacy_tables.list_tables(ipv6=ipv6):
            return False
        size, known = legacy_tables.measure_prerouting(NAT_TABLE, ipv6=ipv6), self._legacy.get(version)
        if known is None or known[0] != size:
            has_jump = size > 0 and _JUMP_COMMENT.encode() in legacy_tables.read_prerouting(NAT_TABLE, ipv6=ipv6)
            known = self._legacy[version] = size, has_jump
        return known[1]


def _has_nft_rules(family: Family) -> bool:
    return Table(PROXY_TABLE, family).exists() or any(
        rule.comment == _JUMP_COMMENT for rule in list_rules(NAT_TABLE, "PREROUTING", family)
    )


@contextlib.asynccontextmanager
async def open_proxy_clients(urls: Sequence[str]) -> AsyncIterator[list[KubeClient]]:
    """Yield a client for each URL at which kube-proxy may answer. They send no credentials."""
    async with contextlib.AsyncExitStack() as clients:
        yield [await clients.enter_async_context(KubeClient(ApiConfig(url))) for url in urls]


async def read_proxy_settings(clients: Sequence[KubeClient]) -> ProxySettings | None:
    """Return the settings from the first client that kube-proxy answers, if any."""
    for client in clients:
        with contextlib.suppress(KubeError):
            return parse_proxy_settings(await client.get_path("/configz"))
    return None
