"""A router that cannot keep up with its control TAP still distinguishes healthy links from failed ones."""

import socket
import time

from fastdp.timing import TIMING
from lab.net import inside, run
from lab.router import socket_in, wait_until
from tests.clusters import cluster
from tests.e2e.fast_links import fastdp, filter_vxlan, none_fast, started
from weave_py.router.bridge.tap import CONTROL_NAME


def test_link_stays_on_fastdp_while_all_upcalls_are_lost_until_it_fails():
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 2)
        full_queue = "tc", "qdisc", "replace", "dev", CONTROL_NAME, "root", "pfifo", "limit", "0"
        run(*inside(testbed.underlay.host(1).namespace, *full_queue))
        with socket_in(attached[1], socket.SOCK_DGRAM) as sender, socket_in(attached[2], socket.SOCK_DGRAM) as sink:
            sink.bind(("", 5004))

            def is_moved_after_a_frame() -> bool:
                sender.sendto(b"no answer", ("10.32.0.2", 5004))
                return fastdp(testbed, 1)["Links"][0]["Changes"] > 0

            deadline = time.monotonic() + TIMING.hold_time + 2 * TIMING.heartbeat
            while time.monotonic() < deadline:
                assert not is_moved_after_a_frame()
                time.sleep(0.1)
            filter_vxlan(testbed, 2, "drop")
            wait_until("sleeve takes over", lambda: is_moved_after_a_frame() and none_fast(testbed), 30)
