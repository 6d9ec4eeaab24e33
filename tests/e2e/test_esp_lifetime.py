"""Where keys are required, the kernel of a stopped router ends its links, and lets no cleartext take their place."""

import socket

import pytest

from fastdp.codec import encode_packet
from fastdp.esp_rules import count_cleartext_drops
from lab.capture import capture_packets
from lab.router import socket_in, wait_until
from lab.traffic import ping
from linux.netlink.xfrm import Xfrm
from tests.clusters import cluster
from tests.e2e.esp import MARK, NO_ESP, send_marked
from tests.e2e.host_keys import await_frames, list_receivers, start_with_key
from tests.e2e.test_revocation import start_mesh
from tests.namespaces import within

pytestmark = pytest.mark.skipif(bool(NO_ESP), reason="this kernel has no ESP: a kernel with CONFIG_INET_ESP")


def renew_associations(seconds):
    with Xfrm() as xfrm:
        states = xfrm.list_sas()
        assert states and all(state.lifetime >= 600 for state in states)
        for state in states:
            xfrm.renew_sa(state, seconds)


def test_stopped_router_serves_nobody_once_its_associations_have_expired():
    with cluster(fastdp=True) as testbed:
        containers = start_mesh(testbed, {1: [], 2: [1]})
        await_frames(containers, 2)
        for router in testbed.routers.values():
            router.stop(kill=True)
        namespace = testbed.underlay.host(1).namespace
        within(namespace, lambda: renew_associations(600))
        assert ping(containers[2], "10.32.0.1"), "a renewal keeps the keys"

        within(namespace, lambda: renew_associations(1))
        wait_until("no frame arrives", lambda: not list_receivers(containers, 2), 60)
        with capture_packets(testbed.underlay, 1, MARK) as wire:
            send_marked(containers[1], containers[2], "10.32.0.2")
            assert not list_receivers(containers, 1)
        assert wire.clear == 0 and wire.marked == 0, wire.first
        drops = within(namespace, count_cleartext_drops)["clear-in"]
        with socket_in(testbed.underlay.host(3).namespace, socket.SOCK_DGRAM) as sock:
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
            sock.bind((testbed.address(2), 0))
            sock.sendto(encode_packet(2, 1, bytes(60)), (testbed.address(1), 6784))
        wait_until("cleartext is dropped", lambda: within(namespace, count_cleartext_drops)["clear-in"] > drops, 20)

        for number, peers in ((1, []), (2, [1])):
            start_with_key(testbed, number, peers, wait=False)
        wait_until("the link returns", lambda: ping(containers[2], "10.32.0.1"), 240)
