"""Cases of both tables over a bridge on each node with routes between them, and over routed ports."""

from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from tests.weave_py.policy import test_cluster_cases_kernel as cluster_cases
from tests.weave_py.policy.cases import CASES, CLUSTER_CASES
from tests.weave_py.policy.populated import populated
from tests.weave_py.policy.probing import run_case
from tests.weave_py.policy.site import Site
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Hook

pytestmark = pytest.mark.release
_WIRINGS = ("bridge", "ptp")


def _list_runs(cases: Sequence[dict[str, Any]]) -> list[Any]:
    """Return a dozen cases, and those that involve a node: the wiring changes nothing else."""
    sample = cases[:: len(cases) // 12]
    words = ("node", "host", "hairpin", "self")
    chosen = [case for case in cases if case in sample or any(word in case["name"] for word in words)]
    return [pytest.param(case, id=case["name"]) for case in chosen]


@pytest.fixture(scope="module", params=_WIRINGS)
def place(request: pytest.FixtureRequest) -> Iterator[Site]:
    with populated(request.param) as made:
        yield made


@pytest.fixture(scope="module", params=_WIRINGS)
def with_services(request: pytest.FixtureRequest) -> Iterator[Site]:
    with cluster_cases.build_site(request.param) as made:
        yield made


@pytest.mark.parametrize("case", _list_runs(CASES))
def test_network_policies_give_the_expected_verdicts(place: Site, case: dict[str, Any]) -> None:
    run_case(place, case, Options(bridge=place.bridge))


@pytest.mark.parametrize("case", _list_runs(CLUSTER_CASES))
def test_cluster_policies_give_the_expected_verdicts(with_services: Site, case: dict[str, Any]) -> None:
    cluster_cases.test_cluster_policies_give_the_expected_verdicts(with_services, case, Hook.FORWARD)
