"""Containers that are no pods: reachable by default, only from their node with `--unknown=drop`."""

from ipaddress import ip_network

import pytest

from tests.weave_py.policy.cases import Cluster
from tests.weave_py.policy.nodes_kernel import Node
from tests.weave_py.policy.site import Probe, Site
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Hook
from weave_py.policy.model.cluster import Model
from weave_py.policy.settings import parse_settings
from weave_py.shared.arguments.parser import UsageError

CLOSED = (ip_network("10.32.0.0/12"), ip_network("fd00:32::/32"))


@pytest.mark.parametrize("options", [Options(), Options(closed=CLOSED), Options(Hook.POSTROUTING, closed=CLOSED)])
def test_address_of_no_pod_is_dropped_in_a_closed_network(place: Site, options: Options) -> None:
    model = Model()
    cluster = Cluster({"fixture": "base", "policies": []}, model)
    nodes = [Node(place, name, model, options) for name in place.hosts]

    def reach(source: str, destination: str) -> Probe:
        return Probe(place.namespace_of(source), source, destination, "TCP", 80)

    # It lives on n1; the second one asks from n2.
    pairs = [("10.32.1.1", "10.32.3.1"), ("10.32.1.2", "10.32.3.1"), ("fd00:32:1::1", "fd00:32:3::1")]
    always = [("192.0.2.11", "10.32.3.1"), ("10.32.3.1", "10.32.1.1"), ("10.32.3.1", "10.32.1.2")]
    probes = [reach(*ends) for ends in (*pairs, *always)]
    try:
        dirty = model.take_dirty()
        for node in nodes:
            node.start(dirty)
        assert all(place.reached(probes, [True] * 6))
        cluster.delete("Pod", "ops", "front")
        dirty = model.take_dirty()
        for node in nodes:
            node.follow(dirty)
            node.check()
        wanted = [not options.closed] * 3 + [True] * 3
        assert place.reached(probes, wanted) == wanted
    finally:
        for node in nodes:
            node.close()


def test_unknown_flag_selects_the_closed_networks() -> None:
    environment = {"HOSTNAME": "n1", "IPALLOC_RANGE": "10.40.0.0/13"}
    assert parse_settings([], environment).closed_networks == ()
    assert parse_settings(["--unknown=drop"], environment).closed_networks == (ip_network("10.40.0.0/13"),)
    for six, wanted in (("fd12::/64", ("10.40.0.0/13", "fd12::/64")), ("auto", ("10.40.0.0/13",))):
        found = parse_settings(["--unknown=drop"], {**environment, "IPALLOC_RANGE6": six})
        assert found.closed_networks == tuple(map(ip_network, wanted))
    both = parse_settings(["--unknown=drop", "--ipalloc-range=10.32.0.0/12,fd00:32::/32"], environment)
    assert both.closed_networks == CLOSED
    with pytest.raises(UsageError, match="--ipalloc-range: '10/x' does not appear"):
        parse_settings(["--unknown=drop", "--ipalloc-range=10/x"], environment)
