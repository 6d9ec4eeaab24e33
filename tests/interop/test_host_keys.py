"""Weave Net 2.8 ignores a host's key, relays the authority's statements, and is refused where keys are required."""

import os

import pytest

from lab.router import wait_until
from tests.clusters import chain_links, cluster
from tests.e2e.host_keys import await_frames, await_revocation, invite, revoke, start_with_key

REAL = os.environ.get("WEAVE_NET_ROUTER", "")
pytestmark = pytest.mark.skipif(not REAL, reason="no Weave Net 2.8 router: WEAVE_NET_ROUTER=/path/to/weaver")


def test_weave_net_is_admitted_only_while_keys_are_optional():
    with cluster([2], REAL) as testbed:
        testbed.start(2, [], "--no-discovery", password="secret")
        one, three = (start_with_key(testbed, number, [2], "--keys-optional", "--no-discovery") for number in (1, 3))
        testbed.await_links(chain_links(3))
        await_frames({number: testbed.container(number) for number in (1, 2, 3)}, 1)
        invite(testbed, 4)
        revoke(testbed, one, "host4")
        await_revocation(three, 4)
        three.stop()
        three.reset_host()
        three = start_with_key(testbed, 3, [2], "--keys-optional", "--no-discovery")
        wait_until("the list of members crosses Weave Net", lambda: "host4" in three.get("/members"), 60)
        one.stop()
        one = start_with_key(testbed, 1, [2])
        wait_until("it is refused", lambda: "the peer has no host key" in one.get("/status/connections"), 30)
