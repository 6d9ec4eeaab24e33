"""A host reports the peers that dial it with another ring."""

from types import SimpleNamespace

import pytest

from lab.router import RANGE, wait_until
from mesh.base.names import PeerName
from tests.clusters import cluster
from weave_py.router.addresses.problems import find_refused_rings
from weave_py.shared.ipam.refusals import RefusedRings


def test_refusal_is_remembered_for_longer_as_the_peer_backs_off():
    rings = RefusedRings()
    for now, is_remembered in ((1000, False), (1100, True), (2000, False)):
        rings.record_error(PeerName(2), "other seeds")
        rings.tick(now)
        assert rings.list_errors() == {2: "other seeds"}
        rings.tick(now + 60)
        assert bool(rings.list_errors()) is is_remembered


@pytest.mark.release
def test_doctor_reports_separate_rings_on_the_accepting_host():
    with cluster(ipam=RANGE) as testbed:
        one, two = testbed.start(1, []), testbed.start(2, [])
        one.await_ring()
        two.await_ring()
        two.weave("connect", one.host.address)
        wait_until("the finding", lambda: "another address ring" in one.weave("doctor", check=False), 20)
        two.stop()
        two.reset_host()
        testbed.start(2, [1])
        testbed.await_links({1: {2}, 2: {1}})
        assert "RefusedRings" not in one.report()["IPAM"]


@pytest.mark.parametrize(("sections", "code"), [({}, "ring-refused"), ({"Cluster": {}}, "separate-clusters")])
def test_only_a_host_outside_kubernetes_is_advised_to_reset(sections, code):
    ipam = {"RefusedRings": {"peer": "IP allocation was seeded by different peers"}}
    host = SimpleNamespace(sections={"IPAM": ipam, "Router": {"Connections": None}, **sections})
    assert [finding.code for finding in find_refused_rings(host)] == [code]
