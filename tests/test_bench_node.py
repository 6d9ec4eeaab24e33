"""The benchmark of a busy node, with a small cluster."""

import pytest

from bench.machine import ROOT
from bench.node.__main__ import measure_case
from bench.node.layout import Load
from bench.node.scenario import Case


@pytest.mark.release
@pytest.mark.root
def test_node_under_all_loads_keeps_its_connections_its_links_and_its_readiness(tmp_path):
    case = Case(
        load=Load(nodes=5, local_pods=2, policies=2, services=10, entries=300, connections=20, partners=1, churn=2.0),
        build=ROOT,
        directory=tmp_path,
        seconds=10,
        cpu_limit=0,
        dual_stack=True,
        proxy_mode="nftables",
        restart_interval=12,
        watch_interval=12,
        profiles=False,
    )
    results = measure_case(case)
    assert [results.pop(fault) for fault in ("connections reset", "links lost", "times unready")] == [0, 0, 0]
    assert all(value for label, value in results.items() if "stall" not in label)
