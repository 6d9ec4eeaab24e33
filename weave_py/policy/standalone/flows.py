"""Carries the flows of all nodes through `kubectl weave`, since no router gathers them.

Each node prints its pages, one per line. The plugin sends one node a *round*: for each node `@node NAME STATE`
and that node's output, indented so that it cannot pass for another's, and then `@end`. `flows -f` gets further rounds,
and `try` the file of policies.
"""

import json
import os
from collections.abc import Iterable, Iterator
from typing import Any

from weave_py.policy.commands.client import send_request
from weave_py.policy.flows.gathering import ClusterFlows, FlowQuery, NodePages
from weave_py.shared.console.client import CliError


def export_pages(query: FlowQuery) -> Iterator[str]:
    """Yield this node's lines. Raises CliError."""
    pages = NodePages(ClusterFlows(), "", query._replace(nonce=os.getpid()))
    while pages.query is not None:
        page = send_request({"ask": "flows", **pages.query._asdict()})
        pages.add_page(page)
        yield json.dumps(page)


def merge_round(lines: Iterable[bytes], query: FlowQuery) -> dict[str, Any]:
    """Read one round, and return the document that a router would. Raises CliError."""
    flows = ClusterFlows()
    nodes: list[tuple[str, str, list[str]]] = []
    output: list[str] = []
    for line in (raw.decode(errors="replace").rstrip() for raw in lines):
        if line == "@end":
            break
        if line.startswith("@node "):
            name, _, state = line.removeprefix("@node ").partition(" ")
            nodes.append((name, state, output := []))
        elif line:
            output.append(line.strip())
    else:
        raise CliError("the nodes' flows did not arrive: repeat the command")
    with_pods = send_request({"ask": "nodes"})
    for name, state, output in nodes:
        if state != "NoPod" or name in with_pods:
            _merge_output(NodePages(flows, name, query), name, state, output)
    flows.report_absent_nodes(with_pods, "it was not asked")
    return flows.encode()


def _merge_output(pages: NodePages, node: str, state: str, output: Iterable[str]) -> None:
    error = f"weave-npc gave no complete answer ({state})"
    for line in output:
        if pages.query is None:
            break
        try:
            pages.add_page({**json.loads(line), "node": node})
        except ValueError, TypeError, RecursionError:
            error = line[:200]
    if pages.query is not None:
        pages.add_page({"error": error})
    elif state != "Ready":
        # Its pods' packets may bypass the counters.
        pages.fail("weave-npc is not ready there; see 'kubectl weave doctor'")
