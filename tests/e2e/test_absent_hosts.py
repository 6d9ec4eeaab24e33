"""A mesh of real routers outlives its first host, and hosts that vanish cost it nothing."""

import contextlib
import json

import pytest

from lab.releases import LATEST_RELEASE
from lab.router import RANGE, peer_name, wait_until
from tests.clusters import cluster, mesh_links
from tests.e2e.host_keys import await_revocation, revoke, start_with_key
from tests.releases import require_release
from tests.rings import assert_unique_addresses, await_gone, await_one_ring, connection_rows, owners, ring
from weave_py.shared.store.store import Store

OBSERVER = ("--ipalloc-init", "observer")


def list_findings(router):
    findings = json.loads(router.weave("doctor", "--json", check=False))["Findings"]
    return [finding for finding in findings if finding["Check"] in ("connections", "ring")]


def test_hosts_find_each_other_after_restarts_without_the_first_host():
    with cluster(ipam=RANGE) as testbed:
        for number in (1, 2, 3, 4):
            start_with_key(testbed, number, [1] if number > 1 else []).allocate("host")
        testbed.await_links(mesh_links(4))
        assert revoke(testbed, testbed.routers[1], "host4")[1] == 0
        for number in (2, 3):
            await_revocation(testbed.routers[number], 4)
        for number in (4, 1, 2, 3):
            testbed.routers[number].stop()
        with contextlib.closing(Store(f"{testbed.directory}/h2/weave")) as store:
            assert {row[0] for row in json.loads(store.flag("peer-addresses")).values()} == {peer_name(1), peer_name(3)}

        three = start_with_key(testbed, 3, [1])
        wait_until("it has no link", lambda: "no-link" in {found["Code"] for found in list_findings(three)}, 60, 1)
        findings = list_findings(three)
        assert "host1, host2" in str(findings) and "rmpeer" not in str(findings)
        assert [row["Address"] for row in connection_rows(three)] == [f"{testbed.address(1)}:6783"]
        start_with_key(testbed, 2, [1])
        testbed.await_links({2: {3}, 3: {2}})


@pytest.mark.timeout(1200)
def test_sixty_hosts_that_join_and_vanish_leave_room_and_no_finding():
    with cluster(ipam="10.32.0.0/13") as testbed:
        hub = testbed.start(1, [], password="secret")
        addresses = {hub.allocate("host")}
        for number in range(2, 62):
            laptop = testbed.start(number, [1], *OBSERVER, password="secret")
            addresses.add(laptop.allocate("host"))
            testbed.routers.pop(number).stop(kill=True)
        await_gone(testbed, 61)
        addresses.update(hub.allocate(f"container{number}") for number in range(300))
        assert len(addresses) == 361 and len(ring(hub)) == 61 and owners(hub)[1] == (1 << 19) - 60 * 256
        assert not list_findings(hub)
        testbed.start(62, [1], *OBSERVER, password="secret").allocate("host")
        assert not list_findings(hub)


@pytest.mark.parametrize("donor_is_old", [False, True])
def test_grants_are_right_beside_the_latest_release(donor_is_old):
    builds = [require_release(LATEST_RELEASE), None][:: 1 if donor_is_old else -1]
    with cluster(ipam=RANGE) as testbed:
        donor = testbed.start(1, [], password="secret", build=builds[0])
        donor.allocate("host")
        asker = testbed.start(2, [1], *OBSERVER, password="secret", build=builds[1])
        for number in range(300):
            asker.allocate(f"container{number}")
        await_one_ring(testbed)
        assert_unique_addresses(testbed)
        assert owners(donor)[2] == (1 << 18 if donor_is_old else 256 + 512)
