"""An address that a container has added is not allocated on another host, whichever router is away."""

from ipaddress import ip_interface

from lab.net import run
from lab.router import RANGE, wait_until
from tests.clusters import cluster


def test_floating_address_is_not_allocated_after_a_restart():
    with cluster(ipam=RANGE) as testbed:
        testbed.start_all(2)
        owner = testbed.routers[1]
        # While the owner has a lease, the other host's claim is refused.
        floating = owner.allocate("first")
        container = testbed.attach(2).namespace

        def count_bindings():
            bindings = owner.report()["Bindings"]
            return bindings["Known"] - bindings["Own"]

        wait_until("the container is advertised", lambda: count_bindings() == 1, 60)
        run("ip", "-n", container, "address", "add", floating, "dev", "ethwe")
        wait_until("the floating address is advertised", lambda: count_bindings() == 2, 60)
        testbed.routers[2].stop()
        owner.request_ok("DELETE", "/ip/first")
        owner.stop()
        assert ip_interface(testbed.start(1, []).allocate("second")).ip == ip_interface(floating).ip + 1
