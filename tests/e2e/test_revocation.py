"""No frame of a revoked host arrives. In a kernel with ESP, its own kernel goes on sending without its router.

An emulated router can stall for seconds, so each must refuse the frames from the moment at which it has the revocation.
How soon it has that is tested on a virtual clock, in tests/weave_py/hosts/membership/test_authenticator.py.
"""

import pytest

from lab.net import attach_veth, inside, run
from lab.router import wait_until
from lab.traffic import ping, pinging
from tests.clusters import cluster
from tests.e2e.esp import NO_ESP, ip
from tests.e2e.fast_links import all_fast
from tests.e2e.host_keys import await_frames, await_revocation, list_receivers, start_revoke, start_with_key

_NEEDS_ESP = pytest.mark.skipif(bool(NO_ESP), reason="this kernel has no ESP: a kernel with CONFIG_INET_ESP")
pytestmark = pytest.mark.parametrize("has_esp", [False, pytest.param(True, marks=_NEEDS_ESP)], ids=["sleeve", "esp"])


def start_mesh(testbed, peers):
    """Start hosts that have only the links to these peers, and return their containers."""
    for number in peers:
        start_with_key(testbed, number, peers[number], "--no-discovery", wait=False)
    containers = {number: testbed.underlay.container(number) for number in peers}
    for number, router in testbed.routers.items():
        wait_until("the router answers", router.is_responding, 240)
        attach_veth(router.host.namespace, containers[number], number, [f"10.32.0.{number}/12"])
    testbed.await_links({n: {*peers[n], *(other for other in peers if n in peers[other])} for n in peers})
    wait_until("the kernel encrypts", lambda: not testbed.fastdp or all_fast(testbed), 60)
    testbed.await_routes()
    return containers


def test_revoked_relay_that_does_not_cooperate_is_cut_off(has_esp):
    with cluster(fastdp=has_esp) as testbed:
        containers = start_mesh(testbed, {1: [], 2: [1], 3: [1], 4: [2, 3]})
        one = testbed.routers[1]
        await_frames(containers, 2)
        assert ping(containers[1], "10.32.0.4")
        # It never learns of its revocation, and so goes on sending.
        rules = "type filter hook input priority 0; iifname eth0 meta l4proto tcp drop;"
        run(*inside(testbed.routers[2].host.namespace, "nft", f"table inet deaf {{ chain in {{ {rules} }}; }}"))
        assert list_receivers(containers, 2)
        association = f"src {testbed.address(2)} dst"
        assert not has_esp or association in ip(testbed, 4, "xfrm", "state")
        with pinging(containers[1], "10.32.0.3"), start_revoke(testbed, one, "host2") as command:
            for number in (1, 3, 4):
                await_revocation(testbed.routers[number], 2)
            assert not list_receivers(containers, 2)
            assert not has_esp or association not in ip(testbed, 4, "xfrm", "state")
            assert "all hosts have confirmed" in command.communicate()[0] and command.returncode == 0
        assert list_receivers(containers, 1) == {3, 4}


def test_host_without_router_is_cut_off_and_a_stopped_member_follows_when_it_starts(has_esp):
    with cluster(fastdp=has_esp) as testbed:
        containers = start_mesh(testbed, {1: [], 2: [1], 3: [1, 2]})
        one = testbed.routers[1]
        await_frames(containers, 3)
        for number in (2, 3):
            testbed.routers[number].stop(kill=True)
        assert not has_esp or list_receivers(containers, 3) == {1, 2}
        with start_revoke(testbed, one, "host3") as command:
            await_revocation(one, 3)
            assert 1 not in list_receivers(containers, 3)
            assert "  host2 is unreachable" in command.communicate()[0] and command.returncode == 1
        assert not has_esp or list_receivers(containers, 1) == {2}

        one.stop(kill=True)
        start_with_key(testbed, 1, [], wait=False)
        await_revocation(start_with_key(testbed, 2, [1], wait=False), 3)
        assert not list_receivers(containers, 3)

        await_revocation(start_with_key(testbed, 3, [1, 2], wait=False), 3)
        assert not list_receivers(containers, 3) and list_receivers(containers, 1) == {2}


def test_member_that_becomes_a_guest_loses_the_kernels_path_even_without_its_router(has_esp):
    with cluster(fastdp=has_esp) as testbed:
        containers = start_mesh(testbed, {1: [], 2: [1], 3: [1, 2]})
        one, two = testbed.routers[1], testbed.routers[2]
        await_frames(containers, 3)
        testbed.routers[3].stop(kill=True)
        assert not has_esp or list_receivers(containers, 3) == {1, 2}
        one.post("/groups", "hosts=host3&groups=guests")
        wait_until("the document arrives", lambda: "guests" in two.get("/members"), 120)
        assert not list_receivers(containers, 3)

        start_with_key(testbed, 3, [1, 2], wait=False)
        wait_until("the links are up", lambda: 3 in testbed.neighbours(1) & testbed.neighbours(2), 240)
        testbed.await_routes()
        assert list_receivers(containers, 1) == {2, 3} and not list_receivers(containers, 3)
        assert not has_esp or f"src {testbed.address(3)} dst" not in ip(testbed, 2, "xfrm", "state")

        one.post("/groups", "hosts=host3&groups=none")
        wait_until("the kernel encrypts", lambda: not has_esp or all_fast(testbed), 120)
        await_frames(containers, 3)
        one.post("/groups", "hosts=host3&groups=guests")
        wait_until("the document arrives", lambda: "guests" in two.get("/members"), 120)
        assert not list_receivers(containers, 3)
