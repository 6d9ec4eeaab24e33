"""Finds the Services that change a flow's addresses. Policies apply after their NAT.

Services are read on demand, since only `explain`, `try` and `learn` need them.
"""

import asyncio
from collections.abc import AsyncIterator
from http import HTTPStatus

from weave_py.policy.explain.query import BACKEND, ExplainQuery
from weave_py.policy.model.objects import pack_address
from weave_py.policy.timing import TIMING
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.resource import SERVICES, Object


async def describe_service(client: KubeClient, query: ExplainQuery) -> str:
    """Return a line for `unseen`; empty if the destination is known to be no Service."""
    if query.destination.pod is not None or query.destination.cluster or query.destination.is_stale:
        return ""
    try:
        async with asyncio.timeout(TIMING.service_list_timeout):
            name = await _find_service(client, query)
    except (KubeError, TimeoutError) as error:
        reason = str(error) or "the API server did not answer in time"
        if isinstance(error, KubeError) and error.status == HTTPStatus.FORBIDDEN:
            reason = 'add {apiGroups: [""], resources: [services], verbs: [list]} to the ClusterRole of weave-npc'
        return f"whether {query.destination} is a Service: {reason}"
    return name and f"the endpoints of the Service {name}: name one as {BACKEND}NAMESPACE/POD, with its own port"


async def _find_service(client: KubeClient, query: ExplainQuery) -> str:
    async for service in list_services(client):
        if _is_destination(service, query):
            return "{namespace}/{name}".format_map(service["metadata"])
    return ""


async def list_services(client: KubeClient) -> AsyncIterator[Object]:
    """Only one page is in memory at a time."""
    token = ""
    while True:
        page = await client.list(SERVICES, token=token)
        for service in page.get("items") or ():
            yield service
        if not (token := page["metadata"].get("continue") or ""):
            return


def _is_destination(service: Object, query: ExplainQuery) -> bool:
    spec, address = service.get("spec") or {}, query.destination.address
    if address in map(pack_address, spec.get("clusterIPs") or ()):
        return True
    balancers = ((service.get("status") or {}).get("loadBalancer") or {}).get("ingress") or ()
    external = (*(spec.get("externalIPs") or ()), *(one.get("ip", "") for one in balancers))
    # These addresses may have other servers at other ports.
    fields = ["port"] * (address in map(pack_address, external)) + ["nodePort"] * bool(query.destination.node)
    ports = (f"{one.get(field)}/{one.get('protocol', 'TCP')}" for one in spec.get("ports") or () for field in fields)
    return query.port_text in ports
