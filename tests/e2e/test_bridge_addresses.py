"""An address that another program, such as keepalived, adds to the bridge remains that program's."""

import pytest

from lab.net import run
from lab.router import RANGE, wait_until
from tests.clusters import cluster

FLOATING = "10.32.0.77"


@pytest.mark.slow
def test_floating_address_is_exposed_only_by_name():
    with cluster(ipam=RANGE) as testbed:
        router = testbed.start(1, [])
        testbed.attach(1)
        run("ip", "-n", router.host.namespace, "address", "add", f"{FLOATING}/12", "dev", "weave")
        wait_until("the address is leased", lambda: FLOATING in router.get("/ip"), 60)
        router.stop()
        router = testbed.start(1, [])
        assert router.weave("expose").strip() != FLOATING
        assert FLOATING not in str(router.report()["Exposure"]) and FLOATING in router.get("/ip")
        assert router.weave("expose", f"{FLOATING}/12").strip() == FLOATING


@pytest.mark.slow
@pytest.mark.parametrize("network", ["net:default", "10.64.0.1/24"])
def test_floating_address_that_arrived_while_no_router_ran_is_not_restored(network):
    with cluster(ipam=RANGE) as testbed:
        router = testbed.start(1, [])
        own, command = router.weave("expose", network).strip(), ("ip", "-n", router.host.namespace, "-4", "address")
        router.stop()
        run(*command, "add", f"{FLOATING}/12", "dev", "weave")
        testbed.start(1, []).stop()
        router = testbed.start(1, [])
        assert FLOATING not in str(router.report()["Exposure"]) and router.weave("expose").strip() != FLOATING
        wait_until("the address is reserved", lambda: FLOATING in router.get("/ip"), 60)
        run(*command, "flush", "dev", "weave")
        wait_until("the bridge is repaired", lambda: f"Repaired bridge weave: address {own}/" in router.log, 60)
        assert FLOATING not in run(*command, "show", "dev", "weave")
