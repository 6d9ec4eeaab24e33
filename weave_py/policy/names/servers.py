"""Finds the DNS servers whose responses are trusted, unless `--dns-servers` lists them."""

import asyncio
import contextlib
import re
from ipaddress import ip_address
from pathlib import Path

from dns.message import encode_labels
from dns.resolv_conf import parse_resolv_conf
from weave_py.policy.names.queue_table import NODE_LOCAL_DNS
from weave_py.policy.names.responses import CLUSTER_DOMAIN
from weave_py.policy.timing import TIMING
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import ApiError, KubeError
from weave_py.shared.kube_api.resource import SERVICES

_NAMESPACE = "kube-system"
_SERVICES = ("kube-dns", "weave-dns")
# The kubelet begins the search list with NAMESPACE.svc.DOMAIN.
_SEARCH_LIST = re.compile(r"^search\s+[-a-z0-9]+\.svc\.([-a-z0-9.]+)", re.MULTILINE)


class TrustedServers:
    """The cluster's DNS Services, NodeLocal DNS, and the servers in a `resolv_conf` that the kubelet has written.

    That file needs no RBAC rule, and also has the address of a Service with another name, as on RKE2. Its search
    list gives the `cluster_domain`, in wire format.
    """

    def __init__(self, client: KubeClient, listed: frozenset[bytes], resolv_conf: Path | None) -> None:
        self._client = client
        self._listed = listed
        self._resolv_conf = resolv_conf
        self._by_service: dict[str, list[str]] = {}
        self.addresses = listed
        self.problem = ""
        self.cluster_domain = _parse_cluster_domain(self._read_resolv_conf())

    async def refresh(self) -> None:
        """Read the addresses again. A Service that cannot be read keeps the ones that it had."""
        if self._listed:
            return
        problems = await asyncio.gather(*map(self._read_service, _SERVICES))
        texts = [text for addresses in self._by_service.values() for text in addresses]
        texts += [server.host for server in parse_resolv_conf(self._read_resolv_conf(), "")]
        self.addresses = frozenset(filter(None, map(_pack_address, (*texts, NODE_LOCAL_DNS))))
        unknown = "" if texts else f"there is no Service {_NAMESPACE}/{_SERVICES[0]}: set --dns-servers"
        self.problem = next(filter(None, problems), unknown)

    async def _read_service(self, name: str) -> str:
        """Return the problem, if there is one."""
        try:
            async with asyncio.timeout(TIMING.dns_service_timeout):
                spec = (await self._client.get(SERVICES, name, _NAMESPACE)).get("spec") or {}
        except (KubeError, TimeoutError) as error:
            status = error.status if isinstance(error, ApiError) else 0
            if status == 403:
                return f"the Role {_NAMESPACE}/weave-net lacks `get` on the Service {name}: apply the current manifest"
            if status != 404:
                return f"unable to read the Service {_NAMESPACE}/{name}: {str(error) or 'timeout'}"
            spec = {}
        self._by_service[name] = list(filter(None, spec.get("clusterIPs") or [spec.get("clusterIP")]))
        return ""

    def _read_resolv_conf(self) -> str:
        if self._resolv_conf is not None:
            with contextlib.suppress(OSError):
                return self._resolv_conf.read_text(errors="replace")
        return ""


def _parse_cluster_domain(resolv_conf: str) -> bytes:
    if match := _SEARCH_LIST.search(resolv_conf):
        with contextlib.suppress(ValueError):
            return encode_labels(match[1].removesuffix(".").encode().split(b"."))
    return CLUSTER_DOMAIN


def _pack_address(text: str) -> bytes:
    """Return a packed address; empty for anything else, such as the `None` of a headless Service."""
    try:
        return ip_address(text).packed
    except ValueError:
        return b""
