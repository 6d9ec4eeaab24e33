"""An address from CNI ADD until CNI DEL, on two nodes with routers and weave-npc. Pods have no status by default."""

import contextlib
import json
import os
import select
import signal
import socket
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest

from lab.net import run
from lab.router import socket_in, wait_until
from linux.netns import run_in_namespace
from tests.clusters import Cluster, cluster, mesh_links
from tests.namespaces import namespace as network_namespace
from tests.weave_py.policy.cluster_policies import EVERYWHERE, cluster_policy, egress, ingress, namespace
from tests.weave_py.policy.daemons import Daemon, make_program
from tests.weave_py.policy.frames import PORT, get_mac, make_datagram
from tests.weave_py.policy.site import Probe, Site
from tests.weave_py.router.cni.plugin import Plugin
from tests.weave_py.shared.kube_api.api_server import ApiServer, serving
from tests.weave_py.shared.kube_api.resources import CLUSTER_POLICIES
from weave_py.policy.problems import find_unenforced_policy
from weave_py.shared.kube_api.resource import POD_ADDRESSES

Document = dict[str, Any]
TIMEOUT_S = 60


@dataclass(slots=True)
class Sandbox:
    """The network of a pod, or of a plain container, with its IPv4 and IPv6 address."""

    node: int
    container: str
    netns: str
    arguments: str
    addresses: list[str] = field(default_factory=list)


@dataclass(slots=True)
class Place:
    made: Cluster
    server: ApiServer
    site: Site
    stack: contextlib.ExitStack
    daemons: dict[int, Daemon] = field(default_factory=dict)
    plugins: dict[int, Plugin] = field(default_factory=dict)

    def put_pod(self, pod: str, node: int, uid: str = "1", **status: Any) -> None:
        space, name = pod.split("/")
        metadata = {"namespace": space, "name": name, "uid": uid, "creationTimestamp": f"2026-01-0{uid}T00:00:00Z"}
        self.server.objects.put("pods", {"metadata": metadata, "spec": {"nodeName": f"n{node}"}, "status": status})

    def make_sandbox(self, pod: str, node: int, uid: str = "1", address: str = "") -> Sandbox:
        """`pod` is NAMESPACE/NAME, or empty for a plain container."""
        space, _, name = pod.partition("/")
        arguments = f"IgnoreUnknown=1;K8S_POD_NAMESPACE={space};K8S_POD_NAME={name};K8S_POD_UID={uid}"
        netns = self.stack.enter_context(network_namespace())
        return Sandbox(node, os.urandom(8).hex(), netns, arguments + (f";IP={address}" if address else ""))

    def start_pod(self, pod: str, node: int, uid: str = "1", address: str = "") -> Sandbox:
        if pod:
            self.put_pod(pod, node, uid)
        box = self.make_sandbox(pod, node, uid, address)
        result = self.plugins[node].add(box.container, box.netns, arguments=box.arguments)
        box.addresses = [ip["address"].partition("/")[0] for ip in result["ips"]]
        return box

    def delete_sandbox(self, box: Sandbox) -> None:
        self.plugins[box.node].delete(box.container, box.netns, arguments=box.arguments)
        router = self.made.routers[box.node]
        wait_until("the address is free", lambda: box.container not in router.list_allocations(), TIMEOUT_S)

    def probe(self, source: Sandbox, destinations: list[str], expected: bool) -> bool:
        """Whether a connection in each family has the expected result."""
        probes = [Probe(source.netns, *ends, "TCP", 80) for ends in zip(source.addresses, destinations, strict=True)]
        return self.site.reached(probes, [expected] * 2) == [expected] * 2

    def await_result(self, source: Sandbox, destination: Sandbox, expected: bool) -> None:
        what = f"{source.addresses[0]} {'reaches' if expected else 'does not reach'} {destination.addresses[0]}"
        wait_until(what, lambda: self.probe(source, destination.addresses, expected), TIMEOUT_S)

    def force_deletion(self, pod: str, node: int) -> None:
        """Delete a Pod, and wait for its node to notice."""
        self.server.objects.remove("pods", *reversed(pod.split("/")))
        ask = self.daemons[node].ask

        def lingers() -> bool:
            return any(one["pod"] == pod and one.get("lingering") for one in ask({"ask": "pods"})["answer"])

        wait_until("it lingers", lingers, TIMEOUT_S)
        ask({"ask": "check"})

    def await_annotations(self, *, with_pods: bool, nodes: tuple[int, ...] = (1, 2)) -> None:
        def matches(node: int) -> bool:
            text = self.server.objects.get("nodes", f"n{node}")["metadata"].get("annotations", {}).get(POD_ADDRESSES)
            return bool(text) and ("pods" in json.loads(text)) == with_pods

        wait_until(f"the Nodes list {'their' if with_pods else 'no'} pods", lambda: all(map(matches, nodes)), TIMEOUT_S)

    def disconnect_daemon(self, node: int) -> None:
        """Restart weave-npc where its router does not find it, so that it learns of pods only from the API server."""
        daemon = self.daemons[node]
        daemon.stop()
        # The state files keep their names, which do not include the socket's suffix.
        daemon.socket += "et"
        daemon._flags += ["--socket", daemon.socket]
        daemon.program = make_program(router_absent_after=0.0)
        daemon.start()
        read = partial(self.server.objects.get, "nodes", f"n{node}")
        wait_until("its Node shows that", lambda: '"mesh":false' in str(read()), TIMEOUT_S)
        self.await_annotations(with_pods=True)

    def add_node_without_router(self) -> None:
        annotations = {POD_ADDRESSES: '{"boot":"","mesh":false}'}
        self.server.objects.put("nodes", {"metadata": {"name": "n3", "annotations": annotations}})

    def restart_daemons(self) -> None:
        for daemon in self.daemons.values():
            daemon.stop(signal.SIGKILL)
            daemon.start(wait=False)
        for daemon in self.daemons.values():
            daemon.await_ready()

    def list_bridge_addresses(self, node: int) -> list[str]:
        (link,) = json.loads(run("ip", "-n", self.site.hosts[f"n{node}"], "-j", "address", "show", "weave"))
        return [entry["local"] for entry in link["addr_info"] if entry["scope"] == "global"]

    def count_rules(self, node: int, text: str) -> int:
        return run("ip", "netns", "exec", self.site.hosts[f"n{node}"], "nft", "list ruleset").count(text)


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Place]:
    """Only the routers are told the range, which is not the default one."""
    monkeypatch.setenv("WEAVE_NPC_PATIENCE", "3")
    with cluster(ipam="10.48.0.0/14") as made, contextlib.ExitStack() as stack:
        outside = made.underlay.host(9)
        enter = lambda: stack.enter_context(serving(bind=(outside.address, 0)))  # noqa: E731
        server = run_in_namespace(f"/run/netns/{outside.namespace}", enter)
        server.objects.install(CLUSTER_POLICIES)
        for name in ("shop", "town", "yard"):
            labels = {"kubernetes.io/metadata.name": name}
            server.objects.put("namespaces", {"metadata": {"name": name, "labels": labels}})
        hosts = {f"n{node}": made.underlay.host(node).namespace for node in (1, 2)}
        place = Place(made, server, Site(made.underlay, {name: [] for name in hosts}, hosts=hosts), stack)
        for node in (1, 2):
            server.objects.put("nodes", {"metadata": {"name": f"n{node}"}})
            monkeypatch.setenv("WEAVE_NPC_SOCKET", str(tmp_path / f"n{node}.sock"))
            home = made.directory / f"h{node}"
            made.start(node, [3 - node], f"--socket={home}/weaver.sock", "--expect-npc", "--ipalloc-range6=auto")
            place.plugins[node] = Plugin(home, home / "weaver.sock", home / "cni")
            place.daemons[node] = Daemon(place.site, f"n{node}", server.url, tmp_path)
            stack.callback(place.daemons[node].stop)
            place.daemons[node].start(wait=False)
        made.await_links(mesh_links(2))
        made.await_routes()
        for daemon in place.daemons.values():
            daemon.await_ready()
        yield place


def put_policy(place: Place, *rules: Document, subject: str = "shop") -> None:
    place.server.objects.put(CLUSTER_POLICIES.plural, cluster_policy(subject, *rules, subject=namespace(subject)))


@pytest.mark.gate
def test_sandbox_of_a_deleted_pod_stays_confined_until_del(place: Place) -> None:
    near, far = place.start_pod("town/near", 1), place.start_pod("town/far", 2)
    forced = place.start_pod("yard/forced", 1)
    gateway = place.list_bridge_addresses(1)

    def is_confined() -> bool:
        return all(place.probe(forced, target, False) for target in (near.addresses, far.addresses, gateway))

    assert all(place.probe(forced, target, True) for target in (near.addresses, far.addresses, gateway))
    put_policy(place, egress("Deny", EVERYWHERE), ingress("Deny", namespace("town")), subject="yard")
    wait_until("the policy is in force", is_confined, TIMEOUT_S)
    place.force_deletion("yard/forced", 1)
    assert is_confined() and place.probe(near, forced.addresses, False)
    # Neither a pod with the same name, nor the end of its namespace, nor a restart opens it.
    place.start_pod("yard/forced", 1, uid="2")
    place.server.objects.remove("namespaces", "yard")
    place.restart_daemons()
    assert is_confined() and place.probe(near, forced.addresses, False)
    assert place.probe(near, far.addresses, True)
    request = {"ask": "explain", "source": forced.addresses[0], "destination": "town/near", "port": "80"}
    (explained,) = place.daemons[1].ask(request)["answer"]
    assert explained["programmed"] == "the loaded rules agree: drop"
    assert "Admin/yard" in "\n".join(explained["text"])
    assert place.daemons[1].ask({"ask": "check"}) == {"answer": []}
    # A DEL that weave-npc misses ends it too.
    place.daemons[1].stop()
    place.delete_sandbox(forced)
    place.daemons[1].start()
    assert place.probe(place.start_pod("", 1, address=forced.addresses[0]), near.addresses, True)


@pytest.mark.release
def test_pod_that_started_before_weave_npc_meets_deny_rules_after_its_deletion(place: Place) -> None:
    near, early = place.start_pod("town/near", 1), place.start_pod("yard/early", 1)
    place.put_pod("yard/early", 1, podIPs=[{"ip": address} for address in early.addresses])
    place.daemons[1].stop()
    Path(place.daemons[1].socket).with_suffix(".admitted.json").unlink()
    place.daemons[1].start()
    assert place.probe(early, near.addresses, True)
    place.force_deletion("yard/early", 1)
    assert place.probe(early, near.addresses, True)
    put_policy(place, egress("Deny", EVERYWHERE), subject="yard")
    place.await_result(early, near, False)


@pytest.mark.release
def test_other_nodes_know_a_pod_without_its_status(place: Place) -> None:
    put_policy(place, ingress("Deny", namespace("yard")))
    rule = {"from": [{"namespaceSelector": {}}]}
    metadata = {"namespace": "shop", "name": "all-pods"}
    place.server.objects.put("networkpolicies", {"metadata": metadata, "spec": {"podSelector": {}, "ingress": [rule]}})
    db = place.start_pod("shop/db", 2)
    allowed, denied = place.start_pod("town/allowed", 1), place.start_pod("yard/denied", 1)
    for policy in ("Admin/shop", "shop/all-pods"):
        wait_until(f"{policy} is in force", partial(place.count_rules, 2, policy), TIMEOUT_S)
    place.await_result(allowed, db, True)
    assert place.probe(denied, db.addresses, False)
    place.restart_daemons()
    assert place.probe(allowed, db.addresses, True) and place.probe(denied, db.addresses, False)

    # The address passes on while the status of its previous owner still shows it.
    place.put_pod("town/allowed", 1, uid="1", podIPs=[{"ip": address} for address in allowed.addresses])
    place.delete_sandbox(allowed)
    heir = place.start_pod("", 1, address=allowed.addresses[0])
    place.await_result(heir, db, False)
    assert place.probe(heir, denied.addresses, True)


@pytest.mark.release
def test_life_of_a_pod_writes_to_its_node_only_beside_a_node_without_router_or_for_an_heir(place: Place) -> None:
    def count_writes() -> int:
        return sum(one.method == "PATCH" and "/nodes/" in one.path for one in place.server.requests)

    put_policy(place, ingress("Deny", namespace("yard")))
    db = place.start_pod("shop/db", 2)
    place.add_node_without_router()
    place.await_annotations(with_pods=True)
    place.server.objects.remove("nodes", "n3")
    place.await_annotations(with_pods=False)
    before = count_writes()
    client = place.start_pod("town/client", 1)
    place.await_result(client, db, True)
    place.force_deletion("town/client", 1)
    assert place.probe(client, db.addresses, True)
    place.delete_sandbox(client)
    without_status = place.start_pod("town/other", 1)
    place.await_result(without_status, db, True)
    assert count_writes() == before
    heir = place.start_pod("yard/heir", 1, address=client.addresses[0])
    assert count_writes() > before and place.probe(heir, db.addresses, False)
    place.await_annotations(with_pods=False)
    place.daemons[2].stop(signal.SIGKILL)
    place.daemons[2].start()
    assert place.probe(without_status, db.addresses, True) and place.probe(heir, db.addresses, False)
    # Until the other node's weave-npc publishes that its router is gone, it would miss what goes through the mesh.
    place.daemons[2].stop()
    place.made.routers[2].stop(kill=True)
    place.made.await_links({1: set()})
    place.delete_sandbox(heir)
    place.await_annotations(with_pods=True, nodes=(1,))


@pytest.mark.release
@pytest.mark.parametrize("has_mesh", [True, False])
def test_unpublished_pod_is_denied_and_cannot_take_a_published_address(place: Place, has_mesh: bool) -> None:
    put_policy(place, ingress("Deny", namespace("yard")), egress("Deny", namespace("yard")))
    db, previous = place.start_pod("shop/db", 2), place.start_pod("town/previous", 1)
    wait_until("the policy is in force", lambda: place.count_rules(2, "Admin/shop") > 0, TIMEOUT_S)
    place.await_result(previous, db, True)
    if has_mesh:
        place.await_annotations(with_pods=False)
    else:
        place.disconnect_daemon(2)
    place.server.fail(403, method="PATCH", times=1000)
    hook = place.start_pod("yard/hook", 1)
    assert place.probe(hook, previous.addresses, True)
    assert place.probe(hook, db.addresses, False) and place.probe(db, hook.addresses, False)
    assert place.probe(db, previous.addresses, True)

    def names_the_right() -> bool:
        return any("patch nodes/status" in one.remedy for one in find_unenforced_policy(None, place.daemons[1].socket))

    place.delete_sandbox(previous)
    place.put_pod("yard/heir", 1)
    heir = place.make_sandbox("yard/heir", 1, address=previous.addresses[0])
    refused = place.plugins[1].call("ADD", heir.container, heir.netns, arguments=heir.arguments)
    assert refused.status and "its address has a new owner" in refused.document["msg"]
    wait_until("the doctor names the missing right", names_the_right, TIMEOUT_S)


@pytest.mark.release
def test_doctor_names_the_nodes_that_publish_no_addresses(place: Place) -> None:
    def list_findings() -> list[str]:
        return [finding.what for finding in find_unenforced_policy(None, place.daemons[1].socket)]

    for node in (1, 2):
        box = place.start_pod(f"town/new{node}", node)
        place.put_pod(f"town/new{node}", node, podIPs=[{"ip": address} for address in box.addresses])
    place.server.objects.put("nodes", {"metadata": {"name": "n3"}})
    place.put_pod("town/old", 3)
    wait_until("n3 is named", lambda: any("addresses on n3 are not" in what for what in list_findings()), TIMEOUT_S)
    place.server.objects.remove("nodes", "n3")
    wait_until("there is no finding", lambda: not list_findings(), TIMEOUT_S)


@pytest.mark.release
@pytest.mark.parametrize("known_by", ["annotation", "status"])
def test_heir_of_an_address_waits_for_its_publication_after_a_restart_too(place: Place, known_by: str) -> None:
    put_policy(place, ingress("Deny", namespace("yard")))
    place.add_node_without_router()
    place.await_annotations(with_pods=True)
    place.start_pod("town/first", 1)
    if known_by == "status":
        place.server.fail(503, method="PATCH", times=1000)
    previous = place.start_pod("town/previous", 1)
    if known_by == "status":
        place.put_pod("town/previous", 1, podIPs=[{"ip": address} for address in previous.addresses])
    else:
        node = partial(place.server.objects.get, "nodes", "n1")
        wait_until("it is published", lambda: "town/previous" in str(node()), TIMEOUT_S)
        place.server.fail(503, method="PATCH", times=1000)
    place.delete_sandbox(previous)
    place.put_pod("yard/heir", 1)
    place.daemons[1].stop()
    place.daemons[1].start()
    heir = place.make_sandbox("yard/heir", 1, address=previous.addresses[0])
    refused = place.plugins[1].call("ADD", heir.container, heir.netns, arguments=heir.arguments)
    assert refused.status and "its address has a new owner" in refused.document["msg"]


@pytest.mark.release
def test_status_overtakes_the_annotation_of_a_node_that_no_longer_publishes(place: Place) -> None:
    put_policy(place, ingress("Deny", namespace("yard")))
    db, first = place.start_pod("shop/db", 2), place.start_pod("town/a", 1)
    wait_until("the policy is in force", lambda: place.count_rules(2, "Admin/shop") > 0, TIMEOUT_S)
    place.await_result(first, db, True)
    place.disconnect_daemon(2)
    place.server.fail(403, method="PATCH", times=1000)
    place.delete_sandbox(first)
    second = place.start_pod("town/a", 1)
    place.put_pod("town/a", 1, podIPs=[{"ip": address} for address in second.addresses])
    place.await_result(second, db, True)
    assert any("addresses on n1 are not" in one.what for one in find_unenforced_policy(None, place.daemons[2].socket))


@pytest.mark.release
def test_sandbox_whose_add_was_missed_is_adopted_although_an_earlier_one_is_recorded(place: Place) -> None:
    put_policy(place, egress("Deny", EVERYWHERE), subject="yard")
    near, first = place.start_pod("town/near", 1), place.start_pod("yard/a", 1)
    records = Path(place.daemons[1].socket).with_suffix(".admitted.json")
    place.delete_sandbox(first)
    place.daemons[1].stop()
    before = records.read_bytes()
    place.daemons[1].start()
    second = place.start_pod("yard/a", 1)
    place.put_pod("yard/a", 1, podIPs=[{"ip": address} for address in second.addresses])
    place.daemons[1].stop()
    records.write_bytes(before)
    place.daemons[1].start()
    assert place.probe(second, near.addresses, False)


@pytest.mark.gate("True")
@pytest.mark.parametrize("has_policies", [False, True])
def test_peers_get_the_last_data_and_the_fin_of_a_deleted_pod(place: Place, has_policies: bool) -> None:
    objects, all_pods = place.server.objects, [{"namespaceSelector": {}}]
    spec = {"podSelector": {}, "ingress": [{"from": all_pods}], "egress": [{"to": all_pods}]}
    for name in ("town", "yard") if has_policies else ():
        objects.put("networkpolicies", {"metadata": {"namespace": name, "name": "all-pods"}, "spec": spec})
    peers = [place.start_pod(f"town/peer{node}", node) for node in (1, 2)]
    forced = place.start_pod("yard/forced", 1)
    pairs = [connect(place, forced, peer) for peer in peers] + [connect(place, peer, forced)[::-1] for peer in peers]
    place.force_deletion("yard/forced", 1)
    place.start_pod("yard/forced", 1, uid="2")
    assert all(place.probe(forced, one.addresses, True) and place.probe(one, forced.addresses, True) for one in peers)
    if has_policies:
        # The end of these connections shows that both nodes have reviewed theirs after the restart.
        marker = place.start_pod("shop/marker", 1)
        for peer in peers:
            connect(place, marker, peer)
        for daemon in place.daemons.values():
            daemon.stop()
        all_pods[0] = {"namespaceSelector": namespace("yard")["namespaces"]}
        objects.put("networkpolicies", {"metadata": {"namespace": "town", "name": "all-pods"}, "spec": spec})
    place.restart_daemons()
    daemons = place.daemons.values()
    wait_until(
        "the reviews are over", lambda: all(one.status()["flowsCut"] >= has_policies for one in daemons), TIMEOUT_S
    )
    for own, other in pairs:
        own.sendall(b"bye")
        own.close()
        assert (other.recv(3), other.recv(1)) == (b"bye", b"")


def connect(place: Place, source: Sandbox, destination: Sandbox) -> tuple[socket.socket, socket.socket]:
    """Return the client's and the server's end of a TCP connection."""
    client = place.stack.enter_context(socket_in(source.netns, socket.SOCK_STREAM))
    client.settimeout(TIMEOUT_S)
    with socket_in(destination.netns, socket.SOCK_STREAM) as listener:
        listener.bind((destination.addresses[0], 0))
        listener.listen()
        client.connect(listener.getsockname())
        server = place.stack.enter_context(listener.accept()[0])
    server.settimeout(TIMEOUT_S)
    return client, server


@pytest.mark.release
def test_denied_packet_in_a_flood_leaves_no_conntrack_entry(place: Place) -> None:
    put_policy(place, egress("Deny", EVERYWHERE), subject="yard")
    near, denied = place.start_pod("town/near", 1), place.start_pod("yard/denied", 1)
    place.await_result(denied, near, False)
    with socket_in(denied.netns, socket.SOCK_RAW, socket.AF_PACKET) as sock:
        sock.bind(("eth0", 0))
        for destination in (near.addresses[0], place.list_bridge_addresses(1)[0]):
            sock.send(b"\xff" * 6 + get_mac(denied.netns) + make_datagram(denied.addresses[0], destination, b"x"))
    assert place.probe(denied, near.addresses, False)
    entries = run("ip", "netns", "exec", place.site.hosts["n1"], "cat", "/proc/net/nf_conntrack")
    assert f"dport={PORT} " not in entries


def exchange(client: socket.socket, server: socket.socket, to: tuple[str, int]) -> bool:
    """Whether a datagram arrives."""
    text = os.urandom(8)
    client.sendto(text, to)
    while select.select([server], [], [], 0.2)[0]:
        if server.recv(100) == text:
            return True
    return False


@pytest.mark.release
def test_policies_reach_the_port_of_a_pod_and_ended_connections_are_forgotten(place: Place) -> None:
    near, db, other = (place.start_pod(name, 1) for name in ("town/near", "shop/db", "yard/other"))
    client, server, bystander = (
        place.stack.enter_context(socket_in(box.netns, socket.SOCK_DGRAM)) for box in (near, db, other)
    )
    for sock in (client, server, bystander):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"eth0")
        sock.bind(("", 0 if sock is client else PORT))
    port = client.getsockname()[1]
    group, to_client, to_server = ("224.0.0.1", PORT), (near.addresses[0], port), (db.addresses[0], PORT)

    def end_connection() -> None:
        wait_until("the connection works", lambda: exchange(client, server, to_server), TIMEOUT_S)
        put_policy(place, ingress("Deny", namespace("town")))
        wait_until("the connection is ended", lambda: place.count_rules(1, f"udp . {PORT} . {port}"), TIMEOUT_S)
        wait_until("its requests are dropped", lambda: not exchange(client, server, to_server), TIMEOUT_S)

    def await_no_block() -> None:
        wait_until("replies are not blocked", lambda: not place.count_rules(1, f"udp . {PORT} . {port}"), TIMEOUT_S)

    wait_until("multicast arrives", lambda: exchange(client, server, group), TIMEOUT_S)
    end_connection()
    for is_restarted in (False, True):
        if is_restarted:
            place.restart_daemons()
        wait_until("others receive multicast", lambda: exchange(client, bystander, group), TIMEOUT_S)
        assert not exchange(client, server, group) and not exchange(server, client, to_client)
    place.server.objects.remove(CLUSTER_POLICIES.plural, "shop")
    await_no_block()
    end_connection()
    # The unknown address is still denied, but its next owner must not inherit the block.
    place.delete_sandbox(near)
    await_no_block()


@pytest.mark.release
def test_pod_inherits_no_connection_from_packets_that_came_before_it(place: Place) -> None:
    put_policy(place, ingress("Deny", namespace("town")))
    put_policy(place, egress("Deny", EVERYWHERE), subject="yard")
    near = place.start_pod("town/near", 1)
    for offset, (pod, may_send) in enumerate((("yard/closed", False), ("shop/db", True)), 5):
        addresses = [str(ip_address(one) + offset) for one in near.addresses]
        families, early = (socket.AF_INET, socket.AF_INET6), []
        for family, address in zip(families, addresses, strict=True):
            run("ip", "-n", near.netns, "neighbour", "add", address, "lladdr", "02:00:00:00:00:01", "dev", "eth0")
            early.append(place.stack.enter_context(socket_in(near.netns, socket.SOCK_DGRAM, family)))
            early[-1].sendto(b"early", (address, PORT))
        box = place.start_pod(pod, 1, address=addresses[0])
        run("ip", "-n", near.netns, "neighbour", "flush", "dev", "eth0", "nud", "permanent")
        entries = run("ip", "netns", "exec", place.site.hosts["n1"], "cat", "/proc/net/nf_conntrack")
        for receiver, address in zip(early, near.addresses, strict=True):
            with socket_in(box.netns, socket.SOCK_DGRAM, receiver.family) as sender:
                sender.bind(("", PORT))
                arrives = partial(exchange, sender, receiver, (address, receiver.getsockname()[1]))
                if may_send:
                    wait_until("the pod's own datagrams arrive", arrives, TIMEOUT_S)
                else:
                    assert not arrives()
        assert f"dport={PORT} " not in entries


@pytest.mark.release
def test_pod_cannot_answer_what_another_node_sent_to_its_vacant_address(place: Place) -> None:
    put_policy(place, ingress("Deny", namespace("town")))
    put_policy(place, ingress("Deny", namespace("shop")), subject="town")
    near, far = place.start_pod("town/near", 1), place.start_pod("yard/far", 2)
    addresses, early = [str(ip_address(one) + 5) for one in far.addresses], []
    for family, address in zip((socket.AF_INET, socket.AF_INET6), addresses, strict=True):
        run("ip", "-n", near.netns, "neighbour", "add", address, "lladdr", "02:00:00:00:00:01", "dev", "eth0")
        early.append(place.stack.enter_context(socket_in(near.netns, socket.SOCK_DGRAM, family)))
        early[-1].sendto(b"early", (address, PORT))
    box = place.start_pod("shop/db", 2, address=addresses[0])
    run("ip", "-n", near.netns, "neighbour", "flush", "dev", "eth0", "nud", "permanent")
    for receiver, address in zip(early, near.addresses, strict=True):
        with socket_in(box.netns, socket.SOCK_DGRAM, receiver.family) as sender:
            sender.bind(("", PORT))
            assert not any(exchange(sender, receiver, (address, receiver.getsockname()[1])) for _ in range(3))
    place.await_result(box, far, True)
