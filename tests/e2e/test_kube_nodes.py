"""`weave-kube` without an API server: given peers, an exposed host, readiness probes."""

import time

from lab.net import inside, load_factor, run
from lab.router import RANGE, wait_until
from lab.traffic import ping
from tests.clusters import cluster, mesh_links
from tests.kube_nodes import await_ready, quorum, start_node
from weave_py.shared.store.store import Store


def bridge(namespace: str) -> str:
    """The bridge's address."""
    rows = run("ip", "-n", namespace, "-4", "-o", "addr", "show", "dev", "weave", check=False).split()
    return rows[3] if len(rows) > 3 else ""


def test_nodes_with_given_peers_become_ready_and_stop_cleanly() -> None:
    """Each node has the other as a peer, needs a quorum of two, and exposes its host."""
    with cluster(ipam=RANGE) as testbed:
        peers = f"{testbed.address(1)} {testbed.address(2)}"
        first = start_node(testbed, 1, KUBE_PEERS=peers)
        answer = first.request("GET", "/ready")
        assert (answer.status, answer.text) == (
            503,
            "no addresses are available yet: 'weave status ipam' shows the reason\n",
        )
        assert quorum(first) == 2
        second = start_node(testbed, 2, KUBE_PEERS=peers, WEAVE_EXPOSE_IP="net:10.33.0.0/16")
        testbed.await_links(mesh_links(2))
        for router in (first, second):
            await_ready(router)
        wait_until("both are exposed", lambda: all(bridge(one.host.namespace) for one in (first, second)), 30)
        assert bridge(first.host.namespace).endswith("/12")
        assert bridge(second.host.namespace).startswith("10.33.") and bridge(second.host.namespace).endswith("/16")
        assert "masquerade" in run(*inside(first.host.namespace, "nft", "list", "ruleset"))
        pod, other = testbed.attach(1), testbed.attach(2)
        wait_until("pods reach each other", lambda: ping(pod.namespace, other.address, count=1), 30)
        begun = time.monotonic()
        assert first.stop() == 0
        assert time.monotonic() - begun < 10 * load_factor()


def test_restarted_node_uses_the_given_peers_and_keeps_its_addresses() -> None:
    """The stored peer list applies only to a router that is given no peers."""
    with cluster(ipam=RANGE) as testbed:
        first = start_node(testbed, 1, KUBE_PEERS="192.0.2.1 192.0.2.2", IPALLOC_INIT="consensus=1")
        wait_until("the host is exposed", lambda: bridge(first.host.namespace) != "", 60)
        before, held = bridge(first.host.namespace), first.list_allocations()
        first.stop(kill=True)
        again = start_node(testbed, 1, KUBE_PEERS="192.0.2.3", IPALLOC_INIT="consensus=1")
        assert again.get("/status/targets").split() == ["192.0.2.3"]
        wait_until("the leases are restored", lambda: again.list_allocations() == held, 30)
        assert bridge(again.host.namespace) == before
        assert again.request("GET", "/ready").text == "none of 1 known peers was reached yet\n"
        assert again.stop() == 0
        store = Store(str(again.directory / "weave"))
        assert not store.was_running()
        store.close()


def test_range_that_overlaps_a_host_route_stops_the_node() -> None:
    with cluster(ipam=RANGE) as testbed:
        host = testbed.underlay.host(1)
        run("ip", "-n", host.namespace, "route", "add", "10.40.0.0/16", "dev", "eth0")
        router = start_node(testbed, 1, wait=False, KUBE_PEERS="192.0.2.1")
        wait_until("the router exits", router.has_exited, 30)
        assert "Network 10.32.0.0/12 overlaps with existing route 10.40.0.0/16 on host: choose another" in router.log
