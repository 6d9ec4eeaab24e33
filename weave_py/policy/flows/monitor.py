"""The router's part: answers peers' queries for observed flows, and merges all nodes' answers for the route `/flows`.

The mesh monitor imports this file at the first such request.
"""

import asyncio
import contextlib
import secrets
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from mesh.base.names import PeerName
from weave_py.policy.flows.gathering import ClusterFlows, FlowQuery, NodePages
from weave_py.policy.flows.timing import TIMING
from weave_py.router.monitor import journal
from weave_py.router.monitor.mesh import MeshNode
from weave_py.router.monitor.policy import READ_FLOW_PAGE, query_npc
from weave_py.router.monitor.routes import LIST_FLOWS
from weave_py.router.monitor.wire import truncate_text
from weave_py.shared.http.messages import HttpError, Request

if TYPE_CHECKING:
    from weave_py.router.monitor.service import MeshMonitor


@READ_FLOW_PAGE.register
async def read_page(arguments: Mapping[str, Any]) -> Any:
    """Return a page of this node's flows, or the reason why there is none. Raises ValueError."""
    query = FlowQuery.parse(arguments)
    try:
        return await query_npc({"ask": "flows", **query._asdict()}, TIMING.page_timeout)
    except OSError as error:
        return {"error": f"its weave-npc does not answer: {error.strerror or 'timed out'}"}
    except ValueError as error:
        return {"error": truncate_text(str(error))}


@LIST_FLOWS.register
async def list_flows(monitor: MeshMonitor, request: Request) -> dict[str, Any]:
    """Return the merged flows of all nodes. Raises HttpError."""
    if not request.client.source.is_root:
        raise HttpError(403, "flows are shown to root only: use sudo, or 'kubectl weave ui'", "not-root")
    arguments = request.query()
    seconds = arguments.get("seconds", [str(TIMING.retention)])[0]
    try:
        namespace = arguments.get("namespace", [""])[0]
        query = FlowQuery.parse({"seconds": float(seconds), "namespace": namespace, "nonce": secrets.randbits(48)})
    except ValueError:
        raise HttpError(400, f"seconds={seconds[:80]!r} is not a time in seconds") from None
    nodes = {name: node for name, node in monitor.list_nodes().items() if _may_have_pods(node)}
    flows = ClusterFlows()

    async def read_node(name: PeerName) -> tuple[None, float]:
        await _read_pages(monitor, nodes[name], NodePages(flows, nodes[name].label, query))
        return None, 0.0

    async with monitor.readers.take_turn(request.client.source, len(nodes)):
        await journal.query_nodes(read_node, list(nodes))
    with contextlib.suppress(OSError, ValueError):
        flows.report_absent_nodes(await query_npc({"ask": "nodes"}), "no router of the mesh answered for it")
    return await request.client.run_in_thread(flows.encode)


def _may_have_pods(node: MeshNode) -> bool:
    """Whether a node may run pods. Only a router of ours can report that it expects no weave-npc."""
    return node.fields is None or "policy" in node.fields


async def _read_pages(monitor: MeshMonitor, node: MeshNode, pages: NodePages) -> None:
    if node.is_absent:
        pages.fail("it has left the mesh")
    elif node.fields is None:
        pages.fail("it runs Weave Net 2.8, or its router has just started")
    elif not node.read_field("policy", "", "", 0, 0)[3]:
        pages.fail("it runs an earlier release, which counts no flows")
    while pages.query is not None:
        if pages.query.after:
            await asyncio.sleep(TIMING.page_interval)
        try:
            pages.add_page(*await monitor.query(node.name, "flows", pages.query._asdict()))
        except TimeoutError:
            pages.fail("it did not answer")
