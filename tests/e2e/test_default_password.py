"""With no option set, a host has a password, or admits only the peers that it has had without one."""

import pytest

from lab.net import inside
from lab.releases import LATEST_RELEASE
from lab.router import RANGE, peer_name, wait_until
from lab.traffic import ping
from tests.clusters import cluster, mesh_links
from tests.pings import list_lost_pings
from tests.releases import require_release

pytestmark = pytest.mark.timeout(400)
TIMEOUT_S = 60
# The lab adds no flag for a router with this password.
DEFAULTS = {"password": ""}


def expect_refusal(testbed, stranger, member, reason, *flags):
    """Start a router without a password that dials a member, and check that it stays alone."""
    offset = len(testbed.routers[member].log)
    router = testbed.start(stranger, [member], *flags)
    wait_until("the stranger is refused", lambda: reason in testbed.routers[member].log[offset:], TIMEOUT_S)
    assert len(router.report()["Router"]["Peers"]) == 1
    assert testbed.address(stranger) not in testbed.routers[member].get("/status/connections")
    testbed.routers.pop(stranger).stop()


@pytest.mark.parametrize("launched", [False, True], ids=["weaver", "weave launch"])
def test_first_host_generates_a_password_and_keeps_it(launched):
    with cluster(ipam=RANGE, launched=launched) as testbed:
        first = testbed.start(1, [], **DEFAULTS)
        expect_refusal(testbed, 3, 1, "peer requested an unencrypted connection")
        password = first.weave("password", "show").strip()
        assert len(password) >= 32 and password not in first.log
        first.stop()
        testbed.start(1, [], **DEFAULTS)
        testbed.start(2, [1], password=password)
        testbed.await_links(mesh_links(2))
        testbed.routers[1].stop()
        testbed.start(1, [], "--password-optional")
        testbed.start(3, [1])
        testbed.await_links({1: {2, 3}})


def test_new_host_with_peers_and_no_password_is_refused_each_time():
    with cluster() as testbed:
        for attempt in (1, 2):
            router = testbed.start(1, [2], wait=False, **DEFAULTS)
            assert router.process.wait(120) == 1
            refusals = [line for line in router.log.splitlines() if "'weave invite'" in line]
            assert len(refusals) == attempt and "--password-optional" in refusals[0]
        assert [path.name for path in router.directory.glob("weavedata*")] == []


@pytest.mark.parametrize("launched", [False, True], ids=["weaver", "weave launch"])
def test_variable_opens_the_mesh_as_the_flag_does(launched, monkeypatch):
    with cluster(launched=launched) as testbed:
        monkeypatch.setenv("WEAVE_PASSWORD_OPTIONAL", "1")
        testbed.start(1, [], **DEFAULTS)
        testbed.start(2, [1], **DEFAULTS)
        testbed.await_links(mesh_links(2))
        assert not testbed.routers[1].report()["Router"]["Encryption"]


def test_host_that_was_given_a_password_does_not_fall_back_to_its_generated_one():
    with cluster() as testbed:
        testbed.start(1, [], **DEFAULTS).stop()
        testbed.start(1, [], password="secret").stop()
        refused = testbed.start(1, [], wait=False, **DEFAULTS)
        assert refused.process.wait(120) == 1 and "belongs to an encrypted mesh" in refused.log
        testbed.start(1, [], "--password-optional").stop()
        assert not testbed.start(1, [], **DEFAULTS).report()["Router"]["Encryption"]


def test_upgraded_mesh_without_a_password_keeps_its_traffic_and_admits_no_new_peer():
    build = require_release(LATEST_RELEASE)
    # The hub dials nobody, so that only its state shows who its peers are.
    peers = {1: [], 2: [1], 3: [1]}

    def upgrade(number):
        testbed.routers[number].stop()
        testbed.start(number, peers[number], "--no-discovery", **DEFAULTS)
        testbed.await_links(star)

    with cluster(ipam=RANGE, fastdp=True) as testbed:
        for number in peers:
            testbed.start(number, peers[number], "--no-discovery", build=build, **DEFAULTS)
        testbed.await_links(star := {1: {2, 3}, 2: {1}, 3: {1}})
        client, server = testbed.attach(2), testbed.attach(1)
        wait_until("the containers are connected", lambda: ping(client.namespace, server.address), TIMEOUT_S)
        with list_lost_pings(inside(client.namespace), server.address) as lost:
            for number in peers:
                upgrade(number)
        assert lost == []
        assert "no-password" in testbed.routers[1].weave("doctor", "--json", check=False)

        # The restart shows that a refused connection is no evidence of membership.
        expect_refusal(testbed, 4, 1, "is new to this mesh")
        upgrade(1)
        expect_refusal(testbed, 4, 1, "is new to this mesh")
        testbed.routers.pop(3).stop()
        expect_refusal(testbed, 5, 1, "is new to this mesh", "--name", peer_name(3))

        testbed.routers[1].weave("connect", testbed.address(4))
        testbed.start(4, [1], "--no-discovery")
        testbed.await_links({1: {2, 4}, 2: {1}, 4: {1}})
