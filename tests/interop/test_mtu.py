"""A Weave Net 2.8 router without fastdp, whose containers have MTU 65535, beside our fastdp host."""

import pytest

from tests.clusters import cluster
from tests.e2e.fast_links import fastdp
from tests.e2e.packet_sizes import assert_all_sizes_pass, attach_dual_stack
from tests.e2e.test_mixed_mtus import enable_jumbo_frames
from tests.interop.test_real_router import REAL

pytestmark = pytest.mark.skipif(not REAL, reason="no Weave Net 2.8 router: WEAVE_NET_ROUTER=/path/to/weaver")


def test_weave_nets_sleeve_reaches_a_fastdp_host_at_every_size():
    with cluster([1], REAL, fastdp=True) as testbed:
        testbed.start(1, [], "--no-fastdp")
        testbed.start(2, [1])
        assert_all_sizes_pass(attach_dual_stack(testbed), 1, 2)


def test_new_host_on_a_jumbo_underlay_takes_1376_beside_weave_net():
    with cluster([1], REAL, fastdp=True) as testbed:
        enable_jumbo_frames(testbed, 1, 2)
        testbed.start(1, [], "--no-fastdp")
        testbed.start(2, [1])
        assert_all_sizes_pass(attach_dual_stack(testbed), 1, 2)
        assert fastdp(testbed, 2)["MTU"] == 1376
