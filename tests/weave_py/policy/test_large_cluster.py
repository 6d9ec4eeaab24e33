"""Routers and weave-npc on three nodes, in a cluster that counts as large from four Nodes, until it has two."""

import contextlib
import os
import signal
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab.releases import LATEST_RELEASE
from lab.router import socket_in, wait_until
from linux.netns import run_in_namespace
from tests.clusters import cluster
from tests.releases import require_release
from tests.weave_py.policy.daemons import Daemon, make_program
from tests.weave_py.policy.site import Site
from tests.weave_py.policy.test_owners import TIMEOUT_S, Place, Sandbox
from tests.weave_py.router.cni.plugin import Plugin
from tests.weave_py.shared.kube_api.api_server import serving

pytestmark = pytest.mark.release
NODES = (1, 2, 3)
PORT = 8080


class LargeCluster(Place):
    """The pod shop/db on n1 admits the label app=web at a named port. The Node n4 is not ready, and has no pods."""

    directory: Path
    monkeypatch: pytest.MonkeyPatch
    db: Sandbox
    connections: list[tuple[socket.socket, socket.socket]]

    def put_pod(self, pod: str, node: int, uid: str = "1", app: str = "", **status: Any) -> None:
        name = pod.removeprefix("shop/")
        metadata = {"namespace": "shop", "name": name, "uid": name, "labels": {"app": app or name.rstrip("0123456789")}}
        ports = [{"name": "http", "containerPort": 80}, {"name": "stream", "containerPort": PORT}]
        spec = {"nodeName": f"n{node}", "containers": [{"ports": ports}]}
        self.server.objects.put("pods", {"metadata": metadata, "spec": spec, "status": status})

    def start_node(self, node: int, *flags: str, build: Path | None = None) -> None:
        """Start or replace the node's router and weave-npc."""
        if node in self.daemons:
            self.daemons[node].stop()
            self.made.routers[node].stop()
        self.monkeypatch.setenv("WEAVE_NPC_SOCKET", str(self.directory / f"n{node}.sock"))
        home, peers = self.made.directory / f"h{node}", [other for other in NODES if other != node]
        options = f"--socket={home}/weaver.sock", "--expect-npc", "--ipalloc-range6=auto"
        self.made.start(node, peers, *options, build=build)
        self.plugins[node] = Plugin(home, home / "weaver.sock", home / "cni")
        daemon = self.daemons[node] = Daemon(self.site, f"n{node}", self.server.url, self.directory, flags)
        daemon.program = make_program(full_watch_delay=2.0, mesh_settles_after=5.0)
        if build:
            daemon.program = (
                "-c",
                f"import sys; sys.path[0] = '{build}'; from weave_py.programs.npc import main; main()",
            )
        self.stack.callback(daemon.stop)
        daemon.start(wait=False)

    def start_client(self, name: str, node: int) -> Sandbox:
        """Start a pod that the policy admits, and connect it for the rest of the test."""
        box = self.start_pod(f"shop/{name}", node, uid=name)
        self.await_result(box, self.db, True)
        client = self.stack.enter_context(socket_in(box.netns, socket.SOCK_STREAM))
        with socket_in(self.db.netns, socket.SOCK_STREAM) as listener:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind((self.db.addresses[0], PORT))
            listener.listen()
            client.settimeout(TIMEOUT_S)
            client.connect(listener.getsockname())
            self.connections.append((client, self.stack.enter_context(listener.accept()[0])))
        return box

    def grow(self) -> None:
        status = {"conditions": [{"type": "Ready", "status": "False"}]}
        self.server.objects.put("nodes", {"metadata": {"name": "n4"}, "status": status})
        self.made.start(4, NODES)

    def await_watches(self, *others: int, of: tuple[int, ...] = NODES, is_all: bool = False) -> None:
        for node in of:
            expected = None if is_all else sorted({f"n{one}" for one in (node, 4, *others)})
            ask = self.daemons[node].status
            wait_until(f"n{node} watches {expected}", lambda: ask()["watchedNodes"] == expected, TIMEOUT_S)  # noqa: B023

    @contextlib.contextmanager
    def expect_no_change(self) -> Iterator[None]:
        """Check that n1 commits nothing to the kernel meanwhile, and that the connections stay."""
        commits = self.daemons[1].status()["commits"]
        yield
        assert self.daemons[1].ask({"ask": "check"}) == {"answer": []}
        for client, server in self.connections:
            client.sendall(b"x")
            server.settimeout(TIMEOUT_S)
            assert server.recv(1) == b"x"
        status = self.daemons[1].status()
        assert (status["commits"], status["flowsCut"]) == (commits, 0)

    def list_pod_requests(self, since: int) -> set[str]:
        asked = (one for one in self.server.requests[since:] if one.path == "/api/v1/pods")
        return {one.query.get("fieldSelector", "all").removeprefix("spec.nodeName=") for one in asked}


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LargeCluster]:
    monkeypatch.setenv("WEAVE_TEST_SPARSE_ABOVE", "3")
    with cluster(ipam="10.32.0.0/12") as made, contextlib.ExitStack() as stack:
        outside = made.underlay.host(9)
        enter = lambda: stack.enter_context(serving(bind=(outside.address, 0)))  # noqa: E731
        server = run_in_namespace(f"/run/netns/{outside.namespace}", enter)
        server.objects.put("namespaces", {"metadata": {"name": "shop"}})
        ports, web = [{"port": "http"}, {"port": "stream"}], [{"podSelector": {"matchLabels": {"app": "web"}}}]
        for name, spec in {
            "db": {"ingress": [{"from": web, "ports": ports}]},
            "web": {"policyTypes": ["Egress"], "egress": [{"to": [{"podSelector": {}}], "ports": ports}]},
        }.items():
            metadata, selector = {"namespace": "shop", "name": name}, {"matchLabels": {"app": name}}
            server.objects.put("networkpolicies", {"metadata": metadata, "spec": {"podSelector": selector, **spec}})
        hosts = {f"n{node}": made.underlay.host(node).namespace for node in NODES}
        place = LargeCluster(made, server, Site(made.underlay, {name: [] for name in hosts}, hosts=hosts), stack)
        place.directory, place.monkeypatch, place.connections = tmp_path, monkeypatch, []
        for node in NODES:
            server.objects.put("nodes", {"metadata": {"name": f"n{node}"}})
            place.start_node(node)
        made.await_routes()
        for daemon in place.daemons.values():
            daemon.await_ready()
        place.db = place.start_pod("shop/db", 1, uid="db")
        yield place


def test_cluster_becomes_large_and_small_again_without_a_change_of_rules(place: LargeCluster) -> None:
    web, other = place.start_client("web2", 2), place.start_pod("shop/other", 2, uid="other")
    place.await_watches(is_all=True)
    assert place.list_pod_requests(0) == {"all"} and "describer" not in str(place.server.objects.get("nodes", "n1"))
    with place.expect_no_change():
        place.grow()
        place.await_watches()
    assert place.probe(web, place.db.addresses, True) and place.probe(other, place.db.addresses, False)

    since = len(place.server.requests)
    place.start_client("web3", 3)
    for app in ("web", "other"):
        place.put_pod("shop/other", 2, app=app)
        place.await_result(other, place.db, app == "web")
    for source, verdict in (("shop/web2", "allow"), ("shop/other", "deny")):
        request = {"ask": "explain", "source": source, "destination": "shop/db", "port": "http"}
        assert {one["verdict"] for one in place.daemons[3].ask(request)["answer"]} == {verdict}
    place.put_pod("shop/job", 2, phase="Succeeded", podIP="10.32.9.9")
    place.put_pod("shop/pending", 2)
    for source, text in (("shop/job", "has finished"), ("shop/pending", "has no address yet")):
        assert text in str(place.daemons[3].ask({**request, "source": source}))
    assert place.list_pod_requests(since) == set()
    place.daemons[1].stop()
    place.daemons[1].start()
    assert "the table of the previous process is correct" in place.daemons[1].log
    assert place.list_pod_requests(since) == {"n1", "n4"}

    with place.expect_no_change():
        for node in (3, 4):
            place.made.routers[node].stop()
        place.await_watches(of=(1, 2), is_all=True)
        place.start_node(3)
        place.made.start(4, NODES)
        place.daemons[3].await_ready()
        place.await_watches()
    place.connections.pop()
    place.server.objects.remove("pods", "web3", "shop")
    for node in ("n3", "n4"):
        place.server.objects.remove("nodes", node)
    place.await_watches(of=(1, 2), is_all=True)
    wait_until("n1 describes no pods", lambda: "describer" not in str(place.server.objects.get("nodes", "n1")), 60)
    assert place.probe(web, place.db.addresses, True) and place.probe(other, place.db.addresses, False)


def test_node_without_weave_npc_has_its_pods_read_from_the_api_server(place: LargeCluster) -> None:
    place.grow()
    place.await_watches()
    place.start_client("web2", 2)
    other = place.start_pod("shop/other", 2, uid="other")
    place.put_pod("shop/other", 2, app="web")
    place.await_result(other, place.db, True)
    place.daemons[2].stop()
    place.put_pod("shop/other", 2, app="other")
    place.await_result(other, place.db, False)
    place.await_watches(2, of=(1, 3))
    place.daemons[1].stop()
    place.daemons[1].start()
    assert "the table of the previous process is correct" in place.daemons[1].log
    with place.expect_no_change():
        place.daemons[2].start()
        place.await_watches()


def test_descriptions_of_a_cleared_or_lagging_node_do_not_override_the_api_server(place: LargeCluster) -> None:
    place.grow()
    place.await_watches()
    cleared, lagging = place.start_client("web2", 2), place.start_client("web3", 3)
    place.daemons[2].ask({"ask": "clear"})
    place.put_pod("shop/web2", 2, app="other")
    place.await_result(cleared, place.db, False)

    def set_ready(status: str) -> None:
        node = place.server.objects.get("nodes", "n3")
        place.server.objects.put("nodes", {**node, "status": {"conditions": [{"type": "Ready", "status": status}]}})

    os.kill(place.daemons[3].pid, signal.SIGSTOP)
    try:
        set_ready("False")
        place.put_pod("shop/web3", 3, app="other")
        place.await_result(lagging, place.db, False)
        set_ready("True")
        # The end of this watch shows that n1 has decided again since.
        place.server.objects.remove("nodes", "n4")
        status = place.daemons[1].status
        wait_until("n4 has no watch", lambda: "n4" not in status()["watchedNodes"], TIMEOUT_S)
        assert "n3" in status()["watchedNodes"] and place.probe(lagging, place.db.addresses, False)
    finally:
        os.kill(place.daemons[3].pid, signal.SIGCONT)
    wait_until("n3 has no watch", lambda: status()["watchedNodes"] == ["n1", "n2"], TIMEOUT_S)


def test_node_of_the_latest_release_resumes_the_watch_of_all_pods(place: LargeCluster) -> None:
    release = require_release(LATEST_RELEASE)
    place.grow()
    place.await_watches()
    place.start_client("web2", 2)
    place.start_client("web3", 3)
    with place.expect_no_change():
        place.start_node(3, build=release)
        place.daemons[3].await_ready()
        place.await_watches(of=(1, 2), is_all=True)
    assert "watchedNodes" not in place.daemons[3].status()
    place.start_client("web33", 3)
    with place.expect_no_change():
        place.start_node(3, "--pod-labels=api-server")
        place.daemons[3].await_ready()
        place.await_watches(of=(1, 2))
    place.await_watches(of=(3,), is_all=True)
