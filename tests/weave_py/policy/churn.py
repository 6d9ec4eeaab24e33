"""Traffic and a large table, for tests that change the rules under load."""

import contextlib
from collections.abc import Iterator
from typing import Any

from lab.router import wait_until
from tests.weave_py.policy.cases import CASES, PORT, Cluster, policy
from tests.weave_py.policy.nodes_kernel import Traffic, traffic
from tests.weave_py.policy.site import Site
from weave_py.policy.compiler.plan import ElementSet, Key
from weave_py.policy.compiler.planner import Planner
from weave_py.policy.model.cluster import Model

SERVER, ALLOWED = "10.32.1.3", "10.32.1.1"
DENIED = ("10.32.3.1", "10.32.2.1")


@contextlib.contextmanager
def load(place: Site) -> Iterator[Traffic]:
    """Run traffic during the `with` block, and afterwards until there has been enough of it."""
    denied = [(place.pods[address], address) for address in DENIED]
    with traffic(place.pods[ALLOWED], denied, (place.pods[SERVER], SERVER), PORT) as seen:
        yield seen
        wait_until("there was much traffic", lambda: min(seen.echoed, seen.opened, seen.tried) > 100, 20)


def assert_undisturbed(seen: Traffic) -> None:
    assert seen.faults == []
    assert seen.leaked == 0


def big_plan(sets: int = 20) -> Any:
    """The table of the churn tests with many more sets, so that a kill interrupts its writing."""
    case = next(case for case in CASES if case["name"] == "default-deny-ingress")
    model = Model()
    Cluster(case, model).apply("NetworkPolicy", policy("front", {"matchLabels": {"app": "front"}}))
    planner = Planner(model, "n1")
    planner.update(model.take_dirty())
    for number in range(sets):
        elements = {(10 << 24 | number << 16 | each).to_bytes(4, "big") for each in range(1000)}
        planner.plan.sets[f"p4-{number}"] = ElementSet(f"p4-{number}", Key.ADDRESS4, elements)
    return planner.plan
