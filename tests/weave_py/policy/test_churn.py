"""Changes under load: no denied packet passes, and no allowed connection breaks."""

import contextlib
import os
import random
import signal
import socket
import subprocess
import sys
import threading
import time
from ipaddress import ip_address
from typing import Any

import pytest

from lab.net import run
from lab.router import wait_until
from linux.netns import run_in_namespace
from linux.nft.table import Table
from linux.nft.wire import NftSession
from tests.weave_py.policy.cases import CASES, PORT, Cluster, policy
from tests.weave_py.policy.churn import ALLOWED, DENIED, SERVER, assert_undisturbed, big_plan, load
from tests.weave_py.policy.nodes_kernel import Node
from tests.weave_py.policy.site import Site
from weave_py.policy.compiler import nft_rules as rules
from weave_py.policy.compiler.plan import STAND_IN, TABLE
from weave_py.policy.kernel import flows
from weave_py.policy.model.cluster import Model

pytestmark = pytest.mark.release

Document = dict[str, Any]


def begin(place: Site) -> tuple[Cluster, Model, list[Node]]:
    """The cluster of the table, with one allowance to the server and nothing else."""
    case = next(case for case in CASES if case["name"] == "default-deny-ingress")
    model = Model()
    cluster = Cluster(case, model)
    cluster.apply("NetworkPolicy", policy("front", {"matchLabels": {"app": "front"}}))
    nodes = [Node(place, name, model) for name in place.hosts]
    dirty = model.take_dirty()
    for node in nodes:
        node.start(dirty)
    return cluster, model, nodes


def one_change(cluster: Cluster, number: int) -> None:
    """Something that changes chains, sets or classes of the server, and never whom it concerns here."""
    which, name = number % 5, f"extra-{number // 5 % 3}"
    if which == 0:
        cluster.apply("NetworkPolicy", policy(name, {"matchLabels": {"app": f"nobody-{number}"}}))
    elif which == 1:
        cluster.apply("NetworkPolicy", policy("front", {"matchLabels": {"app": "front", "tier": "ui"}}))
    elif which == 2:
        cluster.apply("NetworkPolicy", policy("front", {"matchExpressions": [{"key": "tier", "operator": "Exists"}]}))
    elif which == 3:
        cluster.apply("Namespace", {"name": "shop", "labels": {"round": str(number)}})
    else:
        cluster.delete("NetworkPolicy", "shop", name)


def test_hundred_changes_neither_leak_nor_break_connections(place: Site) -> None:
    cluster, model, nodes = begin(place)
    try:
        with load(place) as seen:
            for number in range(100):
                one_change(cluster, number)
                dirty = model.take_dirty()
                for node in nodes:
                    node.follow(dirty)
                    if number % 10 == 9:
                        node.rewrite()
                time.sleep(0.02)
        assert_undisturbed(seen)
        for node in nodes:
            node.check()
    finally:
        for node in nodes:
            node.close()


@pytest.mark.parametrize("anew", [True, False], ids=["written anew", "changed"])
def test_table_replacement_leaves_no_gap(place: Site, anew: bool) -> None:
    """Many packets are under way at each instant at which rules change."""
    cluster, model, nodes = begin(place)
    over = threading.Event()
    jobs = [threading.Thread(target=_flood, args=(place, address, over)) for address in DENIED]
    catcher = run_in_namespace(
        f"/run/netns/{place.pods[SERVER]}", lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    )
    try:
        with catcher:
            catcher.bind((SERVER, PORT))
            for job in jobs:
                job.start()
            for number in range(30 if anew else 300):
                if anew:
                    nodes[0].rewrite()
                else:
                    one_change(cluster, number)
                    nodes[0].follow(model.take_dirty())
            catcher.setblocking(False)
            with pytest.raises(BlockingIOError):
                print(catcher.recvfrom(100))
    finally:
        over.set()
        for job in jobs:
            job.join()
        for node in nodes:
            node.close()


def _flood(place: Site, address: str, over: threading.Event) -> None:
    """Datagrams of many connections, each from a port of its own, as fast as they go."""

    def opened() -> socket.socket:
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        sock.bind((address, 0))
        sock.connect((SERVER, PORT))
        return sock

    socks = run_in_namespace(f"/run/netns/{place.pods[address]}", lambda: [opened() for _ in range(200)])
    while not over.is_set():
        for sock in socks:
            sock.send(b"denied")
    for sock in socks:
        sock.close()


_WRITER = """
import sys
from weave_py.policy.kernel.table import PolicyTable
from tests.weave_py.policy.churn import big_plan
table = PolicyTable()
print("ready", flush=True)
while True:
    table.replace(big_plan())
"""


def whole_tables() -> list[str]:
    """Which tables are as the big plan or the one before it has them."""
    with NftSession() as channel:
        plans = [rules.full_table(plan) for plan in (big_plan(), big_plan(0))]
        return [name for name in (TABLE, STAND_IN) if any(Table(name).compare(plan, channel) == [] for plan in plans)]


def test_killed_writer_leaves_rules_in_force(place: Site) -> None:
    """A whole table is there whenever its writer dies: the old one, the new one, or the stand-in between them."""
    _, _, nodes = begin(place)
    rng = random.Random(7)
    try:
        with load(place) as seen:
            for _ in range(8):
                command = ("ip", "netns", "exec", place.hosts["n1"], sys.executable, "-c", _WRITER)
                with subprocess.Popen(command, stdout=subprocess.PIPE) as writer:
                    assert writer.stdout is not None and writer.stdout.readline() == b"ready\n"
                    time.sleep(rng.random() / 3)
                    os.kill(writer.pid, signal.SIGKILL)
                    writer.wait()
                found = place.on_host("n1", whole_tables)
                assert TABLE in found or STAND_IN in found, found
        assert_undisturbed(seen)
    finally:
        for node in nodes:
            node.close()


def test_deleted_table_is_detected_and_restored(place: Site) -> None:
    """Without it everybody passes, which the load sees; with it nobody does who should not, at once."""
    _, _, nodes = begin(place)
    try:
        with load(place) as seen:
            run("ip", "netns", "exec", place.hosts["n1"], "nft", "delete table inet weave_npc")
            assert set(nodes[0].table.events.read_changes()) == {"weave_npc"}
            wait_until("somebody passes", lambda: seen.leaked > 0, 10)
            nodes[0].rewrite()
            nodes[0].check()
            # What is on its way arrives; connections that were known meanwhile are those of single datagrams.
            time.sleep(0.2)
            seen.leaked = 0
            time.sleep(0.5)
        assert_undisturbed(seen)
    finally:
        for node in nodes:
            node.close()


def test_revoked_stream_ends_whichever_side_sends(place: Site) -> None:
    """The server is the one who sends: what it repeats must not become a connection that nobody judges."""
    cluster, model, nodes = begin(place)
    # The one who called is not isolated, so that nothing else stops what is sent to it.
    cluster.delete("NetworkPolicy", "shop", "deny-in")
    try:
        # A client of an earlier test may have had the port that ours gets.
        place.on_host("n1", lambda: flows.delete_entries(flows.list_tracked_flows({ip_address(SERVER).packed})))
        server = run_in_namespace(f"/run/netns/{place.pods[SERVER]}", lambda: socket.create_server((SERVER, PORT)))
        client = run_in_namespace(
            f"/run/netns/{place.pods[ALLOWED]}", lambda: socket.create_connection((SERVER, PORT), timeout=5)
        )
        with server, client, server.accept()[0] as stream:
            stream.setblocking(False)
            assert passes(stream, client) > 0
            cluster.apply("NetworkPolicy", policy("front", {"matchLabels": {"app": "nobody"}}))
            dirty = model.take_dirty()
            for node in nodes:
                node.follow(dirty)
            # Established connections pass until they are reviewed.
            assert passes(stream, client) > 0
            # Late packets from the servers of earlier tests may have conntrack entries of their own.
            port = client.getsockname()[1]
            known = [
                one
                for one in place.on_host("n1", lambda: flows.list_tracked_flows({ip_address(SERVER).packed}))
                if port in (one.flow.port, one.connection.client_port)
            ]
            assert [one.flow.port for one in known] == [PORT]
            place.on_host("n1", lambda: flows.replace_ended([known[0].connection]))
            passes(stream, client)
            assert [passes(stream, client) for _ in range(3)] == [0, 0, 0]
    finally:
        for node in nodes:
            node.close()


def passes(stream: socket.socket, client: socket.socket) -> int:
    """The bytes that arrive within a second while the sender keeps its buffer full."""
    arrived, over = 0, time.monotonic() + 1.0
    client.settimeout(0.05)
    while time.monotonic() < over:
        with contextlib.suppress(BlockingIOError):
            stream.send(b"x" * 1000)
        with contextlib.suppress(TimeoutError):
            arrived += len(client.recv(65536))
    return arrived
