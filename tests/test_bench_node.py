"""The benchmark of a busy node, with small clusters."""

import pytest

from bench.machine import ROOT
from bench.node import limits
from bench.node.__main__ import measure_case
from bench.node.layout import Load
from bench.node.scenario import Case


@pytest.mark.release
@pytest.mark.root
@pytest.mark.parametrize(("nodes", "is_sparse"), [(5, False), (260, True)])
def test_node_under_all_loads_keeps_its_connections_its_links_and_its_readiness(tmp_path, nodes, is_sparse):
    case = Case(
        load=Load(nodes, local_pods=2, policies=2, services=10, entries=300, connections=20, partners=1, churn=2.0),
        build=ROOT,
        directory=tmp_path,
        seconds=13,
        cpu_limit=0,
        dual_stack=True,
        proxy_mode="nftables",
        is_sparse=is_sparse,
        phases=("steady", "crashes", "neighbour", "all"),
        watch_interval=12,
        profiles=False,
    )
    results = measure_case(case)
    for values in results.values():
        faults = limits.RESETS, limits.LOST_LINKS, limits.UNREADY, limits.SLOW_LINKS
        assert [values[fault] for fault in faults] == [0, 0, 0, 0]
        assert all(values[label] for label in (limits.CPU, limits.MEMORY, limits.API_BYTES))
        assert bool(values[limits.POD_EVENTS]) != is_sparse
    assert (results["steady"][limits.FLOODED] < 50) == is_sparse
    assert results["all"][limits.LINKS] == nodes - 1


def test_result_beyond_the_limit_for_its_size_is_marked():
    results = {"steady": {limits.CPU: 8.0, limits.ADD_TIME: 70.0}}
    assert [row[2:] for row in limits.compare_with_limits(2000, results).rows] == [[8.0, 10.0, ""], [70.0, None, ""]]
    assert limits.compare_with_limits(1000, results).rows[0][2:] == [8.0, 6.8, "missed"]
