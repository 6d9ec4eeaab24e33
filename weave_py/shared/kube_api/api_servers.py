"""Lists the API servers' own addresses, which need not be those of Nodes."""

import contextlib
from ipaddress import IPv4Address, IPv6Address, ip_address

from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.resource import ENDPOINT_SLICES

_API_SERVERS = {"labelSelector": "kubernetes.io/service-name=kubernetes"}


async def list_api_servers(client: KubeClient) -> dict[IPv4Address | IPv6Address, list[int]]:
    """Return the ports of each endpoint of the Service `kubernetes`. Raises KubeError."""
    servers = {}
    for one in (await client.list(ENDPOINT_SLICES, "default", query=_API_SERVERS, limit=0)).get("items") or ():
        for text in (text for endpoint in one.get("endpoints") or () for text in endpoint.get("addresses") or ()):
            # A slice may hold host names.
            with contextlib.suppress(ValueError):
                servers[ip_address(text)] = [port["port"] for port in one.get("ports") or () if port.get("port")]
    return servers
