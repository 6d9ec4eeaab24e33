"""The state of an earlier release shows that its mesh was encrypted, also without a log."""

import pytest

from lab.releases import LATEST_RELEASE
from lab.router import wait_until
from tests.clusters import cluster
from tests.e2e.test_upgrade import count_stored_events
from tests.releases import require_release


@pytest.mark.parametrize("commit", [LATEST_RELEASE])
@pytest.mark.parametrize("is_rollback", [False, True], ids=["upgrade", "after a rollback"])
def test_router_whose_links_were_encrypted_needs_a_flag_to_start_without_a_password(commit, is_rollback):
    with cluster() as testbed:
        if is_rollback:
            testbed.start(1, []).stop()
        testbed.start(2, [], password="secret")
        earlier = testbed.start(1, [2], password="secret", build=require_release(commit))
        wait_until("the link has a stored event", lambda: "link up" in str(count_stored_events(earlier)), 60)
        earlier.stop()
        refused = testbed.start(1, [2], wait=False)
        assert refused.process.wait(120) == 1 and "belongs to an encrypted mesh" in refused.log
        testbed.start(1, [2], "--password-optional", "--no-events").stop()
        assert not testbed.start(1, [2]).report()["Router"]["Encryption"]


def store_encrypted_link(testbed, build):
    peer = testbed.start(2, [], password="secret")
    earlier = testbed.start(1, [2], password="secret", build=build)
    wait_until("the link has a stored event", lambda: "link up" in str(count_stored_events(earlier)), 60)
    earlier.stop()
    peer.stop()


def test_encrypted_links_after_a_rollback_count_although_the_last_run_had_none():
    with cluster() as testbed:
        testbed.start(1, []).stop()
        store_encrypted_link(testbed, build := require_release(LATEST_RELEASE))
        alone = testbed.start(1, [], password="secret", build=build)
        wait_until(
            "its start is stored", lambda: count_stored_events(alone)["start", "", "router 0.1.0 started"] == 2, 60
        )
        alone.stop()
        refused = testbed.start(1, [], wait=False)
        assert refused.process.wait(120) == 1 and "belongs to an encrypted mesh" in refused.log


def test_unencrypted_router_that_stores_no_events_is_replaced_whatever_the_older_ones_say():
    with cluster() as testbed:
        store_encrypted_link(testbed, build := require_release(LATEST_RELEASE))
        router = testbed.start(1, [], "--no-events", build=build)
        router.launch([], "--replace", "--no-events")
        router.process.wait(120)
        assert not router.report()["Router"]["Encryption"]
