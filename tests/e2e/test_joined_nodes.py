"""Nodes route the aliases of joined clusters to the active gateway."""

import contextlib
import itertools
import socket
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from ipaddress import ip_address, ip_network
from typing import NamedTuple

import pytest

from fastdp.anti_spoofing import find_filter
from lab.net import inside, load_factor, run, run_ip
from lab.router import socket_in, wait_until
from linux.netns import run_in_namespace
from tests.e2e.joined_nodes import (
    ALIASES,
    EAST,
    FAR,
    PORT,
    SERVICE,
    SYSTEM,
    TIMEOUT_S,
    JoinedNodes,
    Pod,
    connect,
    exchange,
    is_reachable,
    observe_source,
    start_nodes,
)
from weave_py.kubernetes.clusters.commands.request import StepRequest
from weave_py.kubernetes.clusters.commands.status import describe_clusters
from weave_py.kubernetes.plugin.plugin_input import PluginInput
from weave_py.policy.flows.wire import decode_table
from weave_py.router.bridge.firewall.chains import FROM_CLUSTERS
from weave_py.router.cni.pod import list_pod_ports
from weave_py.router.daemon.reset import reset_host


class Scene(NamedTuple):
    nodes: JoinedNodes
    client: Pod
    server: Pod


@pytest.fixture
def scene() -> Iterator[Scene]:
    with start_nodes() as nodes:
        client, server = nodes.start_pod(1, "client"), nodes.start_pod(2, "server")
        assert not nodes.kube.api.refused
        assert "ClusterSet" not in nodes.get_router(1).report()
        nodes.join()
        yield Scene(nodes, client, server)


def list_bridge_addresses(nodes: JoinedNodes, number: int) -> list[str]:
    exposure = nodes.get_router(number).report()["Exposure"]
    return [cidr.partition("/")[0] for cidr in (exposure["Addresses"][0]["Address"], *exposure["IPv6"])]


def list_problems(nodes: JoinedNodes) -> list[str]:
    return [problem["Reason"] for problem in nodes.get_router(1).report()["ClusterSet"]["Problems"]]


def count_exempt_ports() -> int:
    count = 0
    for port, _ in list_pod_ports("weave"):
        with contextlib.closing(find_filter(port.index)) as port_filter:
            count += bool(port_filter.select_permitted([ip_address(FAR[0]).packed]))
    return count


def check_addresses_are_kept(scene: Scene) -> None:
    """The client is on another node than the gateway, the server on the same."""
    nodes, far = scene.nodes, scene.nodes.far
    for family, bridge_address in enumerate(list_bridge_addresses(nodes, 1)):
        for pod in (scene.client, scene.server):
            assert observe_source(far, pod.namespace, pod.addresses[family]) == FAR[family]
            for address in (FAR[family], SERVICE[family]):
                assert observe_source(pod.namespace, far, address) == pod.addresses[family]
        for address in (FAR[family], SERVICE[family]):
            assert observe_source(nodes.get_host(1), far, address) == bridge_address


def check_nodes_and_aliases_are_protected(scene: Scene) -> None:
    nodes, client, server = scene
    for number in (1, 2):
        for address in list_bridge_addresses(nodes, number):
            assert is_reachable(nodes.far, nodes.get_host(number), address) is False
    for family, source in enumerate(("248.16.0.66", "fd48::66")):
        # Without a neighbour entry, the filter would drop the ARP request and never see the SYN.
        assert observe_source(server.namespace, client.namespace, client.addresses[family]) == server.addresses[family]
        run_ip(server.namespace, f"addr add {source} dev lo")
        assert not is_reachable(server.namespace, client.namespace, client.addresses[family], bind=source)
        run_ip(server.namespace, f"addr flush dev lo to {source}")
    ports = {port["Pod"]: port for port in nodes.get_router(2).report()["CNI"]["Guards"]["Ports"]}
    assert ports["shop/server"]["Dropped"]["ipv4"] and ports["shop/server"]["Dropped"]["ipv6"]
    assert not ports[f"{SYSTEM}/weave-gateway-a"]["AnySource"]


def check_alias_from_the_underlay(scene: Scene) -> None:
    """IPv6 has no reverse path filter that would drop the datagram as well."""
    nodes, client, _ = scene
    underlay, sources = nodes.kube.testbed.underlay, ("fd77::77", "fd48::77", "fd78::78")
    run_ip(underlay.switch, *(f"addr add {source} dev br0 nodad" for source in sources))
    run_ip(underlay.switch, f"route add {client.addresses[1]} via {underlay.host(1).address6} dev br0 onlink")
    with socket_in(client.namespace, socket.SOCK_DGRAM, socket.AF_INET6) as receiver:
        receiver.bind(("", PORT))
        receiver.settimeout(TIMEOUT_S * load_factor())
        for source in sources:
            with socket_in(underlay.switch, socket.SOCK_DGRAM, socket.AF_INET6) as sender:
                sender.bind((source, 0))
                sender.sendto(source.encode(), (client.addresses[1], PORT))
            # The first datagram has the neighbours resolved, so that the others follow in order.
            if source != sources[1]:
                assert receiver.recv(100) == source.encode()


def check_failover_and_its_reversal(scene: Scene) -> None:
    """After the reversal, the conntrack entries on the gateway's node would be far behind."""
    nodes, client, _ = scene
    list_rules = partial(
        run, *inside(nodes.get_host(1), "nft", "--handle", "list", "chain", "inet", "weave", FROM_CLUSTERS)
    )
    with contextlib.ExitStack() as stack:
        connections = []
        for address in (*FAR, *SERVICE):
            with connect(client.namespace, nodes.far, address) as ends:
                connections.append([stack.enter_context(end.dup()) for end in ends])
        for key in "baba":
            rules = list_rules()
            nodes.activate(key)
            wait_until("new rules end the cached flows", lambda rules=rules: list_rules() != rules, TIMEOUT_S)
            for one, other in connections:
                exchange(one, other, rounds=100)
    assert run(*inside(client.namespace, "nstat", "-asz", "IcmpInRedirects")).split()[2] == "0"


def check_close_after_failover(scene: Scene) -> None:
    """The first segment that the new gateway's node sees is a FIN, for which conntrack creates no entry."""
    nodes, client, _ = scene
    nodes.activate("b")
    with contextlib.ExitStack() as stack:
        connections = []
        for order in (1, -1):
            with connect(client.namespace, nodes.far, FAR[0]) as ends:
                connections.append([stack.enter_context(end.dup()) for end in ends[::order]])
        nodes.activate("a")
        for closing, other in connections:
            closing.shutdown(socket.SHUT_WR)
            assert other.recv(1) == b""


def check_absent_gateway(scene: Scene) -> None:
    """The ConfigMap names the address of a pod that is no gateway, as after the reuse of a deleted one's address."""
    nodes, client, server = scene
    with connect(client.namespace, nodes.far, FAR[1]) as (one, other):
        nodes.publish(server)
        nodes.await_next_hops(1, ())
        assert nodes.get_router(1).report()["ClusterSet"]["Stale"]
        one.sendall(b"waiting")
        assert not is_reachable(client.namespace, nodes.far, FAR[0])
        nodes.activate("a")
        assert other.recv(10) == b"waiting"


def check_deleted_routes(scene: Scene) -> None:
    for family in ("-4", "-6"):
        run("ip", "-n", scene.nodes.get_host(1), family, "route", "flush", "proto", "87")
    scene.nodes.await_next_hops(1, scene.nodes.gateways["a"].addresses)


def check_bad_status(scene: Scene) -> None:
    nodes, gateway = scene.nodes, scene.nodes.gateways["a"]
    bad = {"0.0.0.0/0": "is larger than a /8", "10.40.0.0/16": "the pod range", "10.99.0.0/16": "10.99.0."}
    bad["10.96.128.0/20"] = "the Service range 10.96.0.0/16"
    nodes.publish(gateway, [EAST, *(replace(EAST, name="bad", aliases=(ip_network(alias),)) for alias in bad)])
    wait_until("the aliases are refused", lambda: len(list_problems(nodes)) == len(bad), TIMEOUT_S)
    for problem, (alias, reason) in zip(list_problems(nodes), bad.items(), strict=True):
        assert reason in problem.partition(f"the alias {alias} of cluster bad")[2]
    nodes.write_status("{")
    wait_until("the text is refused", lambda: "is not a JSON object" in list_problems(nodes)[-1], TIMEOUT_S)
    nodes.await_next_hops(1, gateway.addresses)
    assert nodes.get_router(1).log.count("does not route the alias 0.0.0.0/0") == 1


def check_status_names_a_refusing_node(scene: Scene) -> None:
    """The network appears after the join, and on one host only."""
    nodes, objects = scene.nodes, scene.nodes.kube.api.objects

    def show_status() -> str:
        ready = {"status": {"containerStatuses": [{"ready": True}]}}
        given = [pod | ready | {"kind": "Pod"} for pod in objects.all("pods")]
        given += [node | {"kind": "Node"} for node in objects.all("nodes")]
        given += [objects.get("configmaps", "weave-clusters", SYSTEM) | {"kind": "ConfigMap"}]
        return describe_clusters(StepRequest("status", "", {}, PluginInput(tuple(given), ())))[0]

    run_ip(nodes.get_host(1), "link add storage up type bridge", "addr add 248.17.0.1/24 dev storage")
    wait_until("it is refused", lambda: f"{ALIASES[0]} overlaps a network of node-1," in show_status(), TIMEOUT_S)
    run_ip(nodes.get_host(1), "link delete storage")
    wait_until("it is routed again", lambda: "connected" in show_status(), TIMEOUT_S)


def check_restart_without_api_server(scene: Scene) -> None:
    nodes, client, _ = scene
    nodes.get_router(1).stop(kill=True)
    assert observe_source(client.namespace, nodes.far, FAR[0]) == client.addresses[0]
    nodes.kube.api.disallow("secret")
    nodes.kube.api.allow("other")
    try:
        nodes.start_router(1)
        nodes.await_next_hops(1, nodes.gateways["a"].addresses)
        assert observe_source(client.namespace, nodes.far, FAR[0]) == client.addresses[0]
        nodes.get_router(1).stop(kill=True)
        for family in ("-4", "-6"):
            run("ip", "-n", nodes.get_host(1), family, "route", "flush", "proto", "87")
        nodes.start_router(1)
        assert nodes.list_routes(1) == [f"unreachable {alias}" for alias in ALIASES]
    finally:
        nodes.allow_config_map()


def check_leave_and_reset(scene: Scene) -> None:
    """Node 1 follows the cluster, while node 2 is reset."""
    nodes, objects = scene.nodes, scene.nodes.kube.api.objects
    nodes.get_router(2).stop()
    assert "routes to other clusters" in run_in_namespace(
        f"/run/netns/{nodes.get_host(2)}", lambda: reset_host("weave")
    )
    count_exempt = partial(run_in_namespace, f"/run/netns/{nodes.get_host(1)}", count_exempt_ports)
    wait_until("the standby may use the aliases", lambda: count_exempt() == 1, TIMEOUT_S)
    for gateway in nodes.gateways.values():
        objects.remove("pods", gateway.name, SYSTEM)
    wait_until("no pod may use them", lambda: count_exempt() == 0, TIMEOUT_S)
    nodes.await_next_hops(1, ())
    objects.remove("configmaps", "weave-clusters", SYSTEM)
    wait_until(
        "node 1 has left",
        lambda: "ClusterSet" not in nodes.get_router(1).report() and not nodes.list_routes(1),
        TIMEOUT_S,
    )
    assert not nodes.list_routes(2)
    assert ALIASES[0] not in run(*inside(nodes.get_host(1), "nft", "list", "ruleset"))


@pytest.mark.gate
def test_pods_reach_another_cluster_through_whichever_gateway_is_active(scene: Scene) -> None:
    check_addresses_are_kept(scene)
    check_failover_and_its_reversal(scene)


def test_routes_to_other_clusters_withstand_faults_and_end_with_the_cluster_set(scene: Scene) -> None:
    for check in (
        check_nodes_and_aliases_are_protected,
        check_alias_from_the_underlay,
        check_close_after_failover,
        check_absent_gateway,
        check_deleted_routes,
        check_bad_status,
        check_status_names_a_refusing_node,
        check_restart_without_api_server,
        check_leave_and_reset,
    ):
        scene.nodes.activate("a")
        check(scene)


def test_policy_names_a_cluster_by_its_alias_at_the_real_pod(scene: Scene) -> None:
    """Every namespace denies by default, also that of the gateways, whose addresses no transit packet has."""
    nodes, client, server = scene
    objects, east = nodes.kube.api.objects, [{"ipBlock": {"cidr": alias}} for alias in ALIASES]

    def put_policy(namespace: str, name: str, **spec: object) -> None:
        spec = {"podSelector": {}, "policyTypes": ["Ingress", "Egress"], **spec}
        objects.put("networkpolicies", {"metadata": {"namespace": namespace, "name": name}, "spec": spec})

    for namespace in ("shop", SYSTEM):
        put_policy(namespace, "deny")
    put_policy("shop", "out", podSelector={"matchLabels": {"name": "client"}}, egress=[{"to": east}])
    put_policy("shop", "in", podSelector={"matchLabels": {"name": "server"}}, ingress=[{"from": east}])
    with nodes.run_policy_controllers() as (controller, _):
        for key, family in itertools.product("ab", (0, 1)):
            nodes.activate(key)
            assert observe_source(client.namespace, nodes.far, SERVICE[family]) == client.addresses[family]
            assert observe_source(nodes.far, server.namespace, server.addresses[family]) == FAR[family]
            assert not is_reachable(server.namespace, nodes.far, FAR[family])
            assert not is_reachable(nodes.far, client.namespace, client.addresses[family])

        def explain() -> str:
            request = {"ask": "explain", "source": FAR[0], "destination": "shop/client", "port": "7000"}
            return str(controller.ask(request)["answer"][0]["text"][0])

        wait_until("explain names it", lambda: explain().startswith("deny: cluster east (248.16.0.9) -> "), TIMEOUT_S)
        records = decode_table(controller.ask({"ask": "flows", "seconds": 3600})["answer"])
    flows = {(str(record.key.source), str(record.key.destination), record.key.denied) for record in records}
    assert flows >= {("shop/client", f"cluster:east ({alias})", False) for alias in ALIASES}
    assert flows >= {(f"cluster:east ({alias})", "shop/client", True) for alias in ALIASES}
