"""IPVS carries connections between the mesh and other networks with no flag, although it uses no DNAT rule."""

import socket
from pathlib import Path

import pytest
from pyroute2.ipvs import IPVS, IPVSDest, IPVSService

from lab.net import inside, run
from lab.router import socket_in, wait_until
from tests.e2e.test_other_networks import GATEWAY, open_site
from tests.namespaces import within


def add_service(port, endpoint):
    with IPVS() as kernel:
        service = IPVSService(addr=GATEWAY[0], port=port, protocol=int(socket.IPPROTO_TCP), sched_name="rr")
        kernel.service("add", service=service)
        kernel.dest("add", service=service, dest=IPVSDest(addr=endpoint, port=port, fwd_method=0))


def test_services_reach_local_remote_and_outside_endpoints():
    run("sh", "-c", "modprobe -a ip_vs ip_vs_rr", check=False)
    if not Path("/proc/net/ip_vs").exists():
        pytest.skip("this kernel has no IPVS: script/test-guest tests/e2e/test_ipvs_clients.py")
    with open_site() as site:
        # The endpoint of `externalTrafficPolicy: Local` then sees its client.
        site.restart("--no-masq-local")
        wait_until("the hub is connected", site.router.list_established_peers, 60)
        # kube-proxy sets this.
        run(*inside(site.laptop.namespace, "sysctl", "-qw", "net.ipv4.vs.conntrack=1"))
        pairs = (site.machine, site.hub), (site.machine, site.container), (site.container, site.machine)
        for port, (source, target) in enumerate(pairs, 8000):
            within(site.laptop.namespace, lambda: add_service(port, target.addresses[0]))  # noqa: B023
            with socket_in(source.namespace) as client, socket_in(target.namespace) as server:
                client.settimeout(60), server.settimeout(60)
                server.bind(("", port))
                server.listen()
                client.connect((GATEWAY[0], port))
                with server.accept()[0] as accepted:
                    accepted.sendall(b"response")
                assert client.recv(16) == b"response"
        exposure = site.router.report()["Exposure"]
        assert (exposure["NotRouted"], exposure["NotRoutedOut"]) == (0, 0)
