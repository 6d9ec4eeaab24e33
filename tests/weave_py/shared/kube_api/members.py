"""A router that records what `NodeSync` asks of it, and the nodes of a small cluster."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from lab.net import load_factor
from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.nodes import node
from weave_py.kubernetes.node.founding import FoundingPlan
from weave_py.kubernetes.node.node_status import DOWN, NodeProblem
from weave_py.kubernetes.node.registry import RegistryEntry
from weave_py.shared.kube_api.errors import KubeError

OWN, OTHER = RegistryEntry("00:00:00:00:00:01", "n1"), RegistryEntry("00:00:00:00:00:02", "n2")


@dataclass
class Router:
    """Records the calls that it receives, in order."""

    calls: list[object] = field(default_factory=list)
    plans: list[FoundingPlan] = field(default_factory=list)
    problem: str = ""
    ring: bool = True
    refuses: int = 0

    async def connect(self, addresses: Sequence[str], replace: bool) -> None:
        self.calls.append((tuple(addresses), replace))

    async def remove_peer(self, peer: str) -> None:
        if self.refuses:
            self.refuses -= 1
            raise KubeError("the router does not want to")
        self.calls.append(peer)

    def apply_founding_plan(self, plan: FoundingPlan) -> None:
        self.plans.append(plan)

    async def find_problem(self) -> NodeProblem | None:
        return NodeProblem(DOWN, self.problem) if self.problem else None

    def get_ring_range(self) -> str:
        return "10.32.0.0/12" if self.ring else ""

    def list_nicknames(self) -> list[str]:
        return [OWN.node]


def put(server: ApiServer, number: int) -> None:
    server.objects.put("nodes", node(f"n{number}", ("InternalIP", f"10.0.0.{number}")))


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(30 * load_factor()):
        while not condition():
            await asyncio.sleep(0.01)
