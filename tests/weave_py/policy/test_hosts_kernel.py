"""Policies for nodes and for joined hosts, with real packets. `judge` must give each verdict too."""

import contextlib
import itertools
import select
import socket
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from ipaddress import ip_network

import pytest

from lab.net import inside, run
from linux.netns import run_in_namespace
from tests.weave_py.policy.cases import Cluster, api_node
from tests.weave_py.policy.guarded import SERVICE, allow, host_policy, in_namespace, make_cluster, packed, translating
from tests.weave_py.policy.models import apply_object
from tests.weave_py.policy.nodes_kernel import Node
from tests.weave_py.policy.site import Probe, Site
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Hook
from weave_py.policy.model import policy
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.hosts import HOSTS, JOINED, VRRP
from weave_py.policy.model.traffic import Direction, Protocol
from weave_py.policy.model.verdict import ICMP, ICMP6, Ends, PolicyConnection, judge
from weave_py.router.bridge.firewall.routing_rules import TUNNEL_MARK

pytestmark = pytest.mark.release

# Each end has an address of either family. The pods are named after their namespace and their node.
N1, N2 = ("192.0.2.11", "2001:db8:f::11"), ("192.0.2.12", "2001:db8:f::12")
BRIDGE1, BRIDGE2 = ("10.32.0.1", "fd00:32::1"), ("10.32.0.2", "fd00:32::2")
OPS1, OPS2 = ("10.32.3.1", "fd00:32:3::1"), ("10.32.3.2", "fd00:32:3::2")
SHOP1, SHOP2 = ("10.32.1.1", "fd00:32:1::1"), ("10.32.1.2", "fd00:32:1::2")
DB = ("10.32.1.3", "fd00:32:1::3")
OUTSIDE = ("203.0.113.9", "2001:db8::9")
PODS = OPS1, OPS2, SHOP1, SHOP2
BLOCKS = [{"ipBlock": {"cidr": cidr}} for cidr in ("203.0.113.0/24", "2001:db8::/64")]
WORKERS = host_policy(
    "workers",
    allow(in_namespace("ops"), 9100),
    *(allow(block, 30080) for block in BLOCKS),
    allow({"podSelector": {"matchLabels": {"role": "storage"}}}, 7000),
    role="worker",
)
# The clients that reach each port of n1 under that policy.
ADMITTED = {
    "9100": (OPS1, OPS2),
    "30080": (OUTSIDE,),
    "30081": (),
    "7000": (N2,),
    "80": (),
    "80/UDP": (),
    "0/ICMP": (),
    "22": (OUTSIDE, N2),
    "6443": (OUTSIDE, N2, *PODS),
    "10250": (N2,),
    "53/UDP": (N2, *PODS),
    "6784/UDP": (OUTSIDE, N2, *PODS),
    "68/UDP": (OUTSIDE, N2, *PODS),
}
# The router marks what comes from other hosts.
_TUNNEL = f"""table bridge tunnel {{
  chain input {{ type filter hook input priority 0; iifname mesh meta mark set {TUNNEL_MARK}; }}
}}"""
Pair = tuple[str, str]
Case = tuple[Probe, bool]


@contextlib.contextmanager
def enforcing(place: Site, clusters: Sequence[Cluster], options: Options) -> Iterator[list[Node]]:
    nodes = [Node(place, one.model.node, one.model, options) for one in clusters]
    try:
        for node, cluster in zip(nodes, clusters, strict=True):
            node.start(cluster.model.take_dirty())
            node.check()
        yield nodes
    finally:
        for node in nodes:
            node.close()


def follow(nodes: Sequence[Node], clusters: Sequence[Cluster]) -> None:
    for node, cluster in zip(nodes, clusters, strict=True):
        node.follow(cluster.model.take_dirty())
        node.check()


def make_cases(place: Site, client: Pair, server: Sequence[str], port: str, is_allowed: bool) -> list[Case]:
    number, _, protocol = port.partition("/")
    return [
        (Probe(place.namespace_of(source), source, destination, protocol or "TCP", int(number)), is_allowed)
        for source, destination in zip(client, server, strict=False)
    ]


def get_second_addresses(place: Site) -> Pair:
    """The addresses of n1 that its Node does not list."""
    return place.underlay.host(1).address, place.underlay.host(1).address6


def to_connection(probe: Probe) -> PolicyConnection:
    icmp = ICMP6 if ":" in probe.source else ICMP
    number = icmp if probe.protocol == "ICMP" else Protocol[probe.protocol]
    return PolicyConnection(packed(probe.source), packed(probe.destination), number, probe.port)


def check(place: Site, cases: list[Case], model: Model | None = None) -> None:
    found = place.reached(*zip(*cases, strict=True))
    assert [case for case, was_reached in zip(cases, found, strict=True) if was_reached != case[1]] == []
    assert [case for case in cases if model and judge(model, to_connection(case[0])).allowed != case[1]] == []


@pytest.mark.parametrize("hook", [Hook.FORWARD, Hook.POSTROUTING])
def test_node_admits_only_what_its_policy_allows_or_keeps_open(place: Site, hook: Hook) -> None:
    clusters = [make_cluster(name) for name in place.hosts]
    second = get_second_addresses(place)
    model = clusters[0].model
    model.own_addresses = frozenset(map(packed, second))
    ends = [*itertools.product((OUTSIDE, N2, *PODS), [N1]), *itertools.product(PODS, [BRIDGE1])]
    ends += itertools.product((OUTSIDE, OPS1, SHOP1), [second])
    cases = [
        case
        for (client, server), (port, admitted) in itertools.product(ends, ADMITTED.items())
        for case in make_cases(place, client, server, port, client in admitted)
    ]
    cases += make_cases(place, N1, N1, "80", True) + make_cases(place, OUTSIDE, N2, "80", True)
    cases += make_cases(place, SHOP1, N2, "80", True) + make_cases(place, OPS2, SHOP1, "80", True)
    with translating(place), enforcing(place, clusters, Options(hook)) as nodes:
        for cluster in clusters:
            cluster.apply("NetworkPolicy", WORKERS)
        follow(nodes, clusters)
        check(place, cases, model)
        # A Service leads to the node, and a masqueraded pod to an address that its own node cannot recognise.
        detours = [case for pod in PODS for case in make_cases(place, pod, [SERVICE], "9100", pod in (OPS1, OPS2))]
        check(
            place,
            detours + [one for port in ("9100", "10250") for one in make_cases(place, SHOP2, second, port, False)],
        )
        for cluster in clusters:
            cluster.delete("NetworkPolicy", HOSTS, "workers")
        follow(nodes, clusters)
        check(place, [(probe, True) for probe, _ in cases], model)


def test_stale_node_with_the_same_address_does_not_open_its_successor(place: Site) -> None:
    clusters = [make_cluster(name, WORKERS) for name in place.hosts]
    cases = [case for port in ("22", "9100", "10250") for case in make_cases(place, SHOP2, N1, port, False)]
    stale = api_node({"name": "a-old", "labels": {"role": "gone"}, "ips": N1})
    with translating(place), enforcing(place, clusters, Options()) as nodes:
        for cluster in clusters:
            apply_object(cluster.model, "Node", stale)
        follow(nodes, clusters)
        check(place, cases, clusters[1].model)
        stale["status"]["conditions"] = [{"type": "Ready", "status": "Unknown"}]
        for cluster in clusters:
            apply_object(cluster.model, "Node", stale)
            cluster.apply("NetworkPolicy", host_policy("open", {}, role="gone"))
        follow(nodes, clusters)
        check(place, cases + make_cases(place, OPS2, N1, "9100", True), clusters[1].model)


@pytest.mark.parametrize("hook", [Hook.FORWARD, Hook.POSTROUTING])
def test_node_port_of_an_open_node_leads_round_no_policy(place: Site, hook: Hook) -> None:
    clusters = [make_cluster(name, WORKERS) for name in place.hosts]
    # Each port leads to that of n1 which is 22000 lower. n2 sees the pods of n1 as that node.
    cases = [case for pod in (SHOP1, SHOP2) for case in make_cases(place, pod, N2[:1], "31100", False)]
    cases += make_cases(place, SHOP1, N2[:1], "32250", False) + make_cases(place, OPS2, N2[:1], "31100", True)
    with translating(place):
        check(place, [(probe, True) for probe, _ in cases])
        with enforcing(place, clusters, Options(hook)):
            check(place, cases)


def test_vrrp_reaches_a_closed_node_unless_a_pod_sends_it(place: Site) -> None:
    def arrives(source: str, destination: str) -> bool:
        open_socket = partial(socket.socket, socket.AF_INET, socket.SOCK_RAW, VRRP)
        sender = run_in_namespace(f"/run/netns/{place.namespace_of(source)}", open_socket)
        with sender, place.on_host("n1", open_socket) as receiver:
            sender.bind((source, 0))
            sender.sendto(bytes(20), (destination, 0))
            is_allowed = judge(model, PolicyConnection(packed(source), packed(destination), VRRP)).allowed
            assert bool(select.select([receiver], [], [], 10 if is_allowed else 0.3)[0]) == is_allowed
            return is_allowed

    clusters = [make_cluster(name, host_policy("none")) for name in place.hosts]
    model, second = clusters[0].model, get_second_addresses(place)[0]
    model.own_addresses = frozenset([packed(second)])
    with enforcing(place, clusters, Options()):
        assert arrives(N2[0], N1[0]) and arrives(OUTSIDE[0], second) and not arrives(OPS1[0], N1[0])


def test_node_without_rules_reaches_only_ports_that_a_rule_opens(place: Site) -> None:
    with enforcing(place, [make_cluster("n1", WORKERS)], Options()):
        check(place, make_cases(place, N2, N1, "80", False) + make_cases(place, N2, N1, "7000", True))


def test_joined_host_judges_what_arrives_by_the_bridge(place: Site) -> None:
    cluster = make_cluster("n1", guard=JOINED)
    model = cluster.model
    # A joined host closes the containers that no policy isolates, and the ports that it does not know.
    for namespace in ("shop", "ops"):
        cluster.apply("NetworkPolicy", host_policy("open", {}, namespace=namespace))
    model.ports = {place.ports[pod[0]]: tuple(map(packed, pod)) for pod in (OPS1, SHOP1, DB)}
    storage = allow({"podSelector": {"matchLabels": {"role": "storage"}}}, 7000, 30080)
    to_host = policy.parse(host_policy("to-host", storage))
    rules = {Direction.INGRESS: tuple(replace(one, allows_ping=True) for one in to_host.rules[Direction.INGRESS])}
    model.put_policy(replace(to_host, rules=rules))
    routed = tuple(policy.IpBlockPeer(ip_network(one["ipBlock"]["cidr"]), ()) for one in BLOCKS)
    model.put_policy(replace(policy.parse(host_policy("to-lan", allow(in_namespace("ops"), 631))), routed=routed))
    admitted = {"7000": (BRIDGE2,), "30080": (BRIDGE2,), "0/ICMP": (BRIDGE2,), "30081": (), "22": (), "631": ()}
    admitted |= {"53/UDP": (BRIDGE2, OPS1, OPS2)}
    # These reach n1, and what lies behind it, through the bridge.
    to_n1 = [
        case
        for client, (port, clients) in itertools.product((BRIDGE2, OPS1, OPS2), admitted.items())
        for case in make_cases(place, client, BRIDGE1, port, client in clients)
    ]
    to_n1 += make_cases(place, OPS1, N1, "22", False) + make_cases(place, OPS2, SHOP1, "80", True)
    to_lan = [
        case
        for client, port in itertools.product((OPS2, SHOP2, SHOP1), ("631", "7000"))
        for case in make_cases(place, client, OUTSIDE, port, client == SHOP1 or (client, port) == (OPS2, "631"))
    ]
    with routing_via_n1(place), enforcing(place, [cluster], Options()) as nodes:
        with translating(place):
            check(place, to_n1, model)
        check(place, to_lan + make_cases(place, OUTSIDE, N1, "22", True))
        for probe, is_allowed in to_lan:
            ends = Ends(model.owner(packed(probe.source)), None, host=model.find_host("n1"), is_routed=True)
            assert judge(model, to_connection(probe), ends=ends).allowed == is_allowed
        cluster.delete("Pod", "shop", "front")
        follow(nodes, [cluster])
        check(place, make_cases(place, OPS2, SHOP1, "80", False))


@contextlib.contextmanager
def routing_via_n1(place: Site) -> Iterator[None]:
    routes = [(place.pods[pod[0]], *route) for pod in (OPS2, SHOP2) for route in zip(OUTSIDE, BRIDGE1, strict=True)]
    for namespace, destination, gateway in routes:
        run("ip", "-n", namespace, "route", "add", destination, "via", gateway)
    for address in BRIDGE1:
        run("ip", "-n", place.hosts["n2"], "route", "replace", address, "dev", place.bridge)
    run(*inside(place.hosts["n1"], "nft", "-f", "-"), stdin=_TUNNEL)
    try:
        yield
    finally:
        run(*inside(place.hosts["n1"], "nft", "delete table bridge tunnel"))
        for namespace, destination, _ in routes:
            run("ip", "-n", namespace, "route", "del", destination)
        for address, gateway in zip(BRIDGE1, get_second_addresses(place), strict=True):
            run("ip", "-n", place.hosts["n2"], "route", "replace", address, "via", gateway)
