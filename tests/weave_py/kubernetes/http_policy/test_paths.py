"""Large responses on paths that treat the proxy's packets specially. `script/test-guest` has a kernel with IPVS."""

import contextlib
import errno
import socket
import subprocess
from functools import partial

import pytest
from pyroute2.ipvs import IPVS, IPVSDest, IPVSService
from pyroute2.netlink.exceptions import NetlinkError

from bench.peers.testbed import run_in, run_ip, write_sysctl
from lab.router import wait_until
from linux.netns import run_in_namespace
from weave_py.policy.kernel.bridge import IPVS_DEVICE

pytestmark = pytest.mark.release

SERVICE = "10.96.0.200"


def test_response_crosses_a_route_with_a_smaller_mtu(shop):
    outside = shop.make_pod("outside", shop.node)
    cable = f"link add narrow type veth peer name eth0 netns {outside.namespace}"
    route = "route add 192.0.2.2 dev narrow mtu lock 1000"
    run_ip(shop.node.namespace, cable, "addr add 192.0.2.1/24 dev narrow", "link set narrow up", route)
    run_ip(outside.namespace, "addr add 192.0.2.2/24 dev eth0", "link set eth0 up")
    forward = ("-i", "narrow", "-p", "tcp", "-j", "DNAT", "--to-destination", shop.server.address)
    run_in(shop.node.namespace, "iptables", "-t", "nat", "-A", "PREROUTING", *forward)
    shop.put_policy({"ports": [80], "rules": [{"matches": [{"path": {"value": "/large"}}]}]})
    shop.await_status(200, "GET /large")
    assert len(shop.fetch(outside, "GET /large", address="192.0.2.1")[1]) == 1 << 20
    assert "mtu 1000" in run_in(shop.server.namespace, "ip", "route", "show", "cache")


def _add_service(backend):
    with contextlib.suppress(FileNotFoundError):
        subprocess.run(["modprobe", "-q", "ip_vs_rr"], check=False)
    with IPVS() as kernel:
        service = IPVSService(addr=SERVICE, port=80, protocol=int(socket.IPPROTO_TCP), sched_name="rr")
        kernel.service("add", service=service)
        kernel.dest("add", service=service, dest=IPVSDest(addr=backend, port=80, fwd_method=0))


def test_requests_through_ipvs_are_judged(shop):
    for node in shop.bed.nodes:
        try:
            run_in_namespace(f"/run/netns/{node.namespace}", partial(_add_service, shop.server.address))
        except NetlinkError as error:
            if error.code != errno.ENOENT:
                raise
            pytest.skip(
                "this kernel has no IPVS: script/test-guest --long tests/weave_py/kubernetes/http_policy/test_paths.py"
            )
        write_sysctl(node.namespace, "ipv4/vs/conntrack", 1)
        run_ip(node.namespace, f"link add {IPVS_DEVICE} type bridge", f"addr add {SERVICE} dev {IPVS_DEVICE}")
    wait_until("weave-npc has noticed IPVS", lambda: shop.ask("status")["hook"] == "postrouting", 60)
    for pod in (shop.client, shop.local):
        assert len(shop.fetch(pod, "GET /public/large", address=SERVICE)[1]) == 1 << 20
        assert shop.fetch(pod, "GET /admin", address=SERVICE)[0] == 403
    assert shop.fetch(shop.server, "GET /version", address=SERVICE) == (200, shop.server.address)
