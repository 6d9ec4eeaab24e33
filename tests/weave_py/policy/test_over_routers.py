"""The table of cases with two hosts connected by routers: over fastdp with and without the flow cache, and over sleeve.

Policy is each node's own: what crosses the overlay must arrive with the address that it was sent from, and pass the
rules of both hosts. test_cases_kernel.py has the whole table; these are the cases with most to cross.
"""

import contextlib
import select
import socket
import time
from collections.abc import Iterator
from typing import Any

import pytest

from lab.net import run
from lab.router import socket_in, wait_until
from linux.netns import run_in_namespace
from tests.clusters import Cluster, cluster, mesh_links
from tests.weave_py.policy import cases
from tests.weave_py.policy.cases import CASES, FIXTURES
from tests.weave_py.policy.cluster_policies import cluster_policy, ingress, namespace
from tests.weave_py.policy.daemons import ALLOWED_CLIENT, DENIED_CLIENT, SERVER, Daemon, daemons
from tests.weave_py.policy.nodes_kernel import Node, traffic
from tests.weave_py.policy.populated import foreign, populate
from tests.weave_py.policy.probing import run_case
from tests.weave_py.policy.site import Site, resolve_address
from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.resources import CLUSTER_POLICIES
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.model.cluster import Model

pytestmark = pytest.mark.release

Document = dict[str, Any]
_CROSSING = ("default-deny-ingress", "default-deny-egress", "update-policy", "named-port", "sctp", "icmp")
_MTU = 1376
# A pod of the namespace `shop`.
_SENDER = "10.32.1.1"
_WITHOUT_OFFLOAD = ("--flow-cache=off", "--direct-routing=off")


_PATHS = [
    "cached",
    "fastdp",
    "sleeve",
]


@pytest.fixture(scope="module", params=_PATHS)
def routers(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    path = "sleeve" if request.param == "sleeve" else "fastdp"
    with cluster(fastdp=path == "fastdp") as made:
        offload = ("--flow-cache=on",) if request.param == "cached" else _WITHOUT_OFFLOAD
        made.start_all(2, f"--route-from={','.join(foreign())}", *offload)
        made.await_links(mesh_links(2))
        made.await_routes()
        # A fast path is proved first; until then frames go over sleeve.
        wait_until("the path is the wanted one", lambda: _data_paths(made) == {path}, 60)
        yield made


@pytest.fixture(scope="module")
def place(routers: Cluster) -> Site:
    nodes = {name: node["ips"] for name, node in FIXTURES["base"]["nodes"].items()}
    site = Site(routers.underlay, nodes, mtu=_MTU)
    site.make(foreign())
    site.give_addresses()
    populate(site)
    if _read_caches(routers)[0]["Mode"] == "on":
        wait_until("the flow cache serves all pods", lambda: _is_all_cached(routers, site), 60)
    return site


def _read_caches(made: Cluster) -> list[Document]:
    return [router.report()["FlowCache"] for router in made.routers.values()]


def _is_all_cached(made: Cluster, site: Site) -> bool:
    ports = {port for cache in _read_caches(made) if "tcp" in cache["Protocols"] for port in cache["Ports"]}
    return ports == set(site.ports.values())


def _data_paths(made: Cluster) -> set[str]:
    """What carries the routers' connections."""
    rows = (router.report()["Router"]["Connections"] or [] for router in made.routers.values())
    return {row["Attrs"]["name"] for listed in rows for row in listed if row["State"] == "established"}


@pytest.mark.parametrize(
    "case", [pytest.param(case, id=case["name"]) for case in CASES if any(word in case["name"] for word in _CROSSING)]
)
def test_cases_give_the_expected_verdicts_over_real_routers(place: Site, case: Document) -> None:
    run_case(place, case, Options())


@pytest.mark.parametrize("routers", ["cached"], indirect=True)
def test_weave_npc_cuts_a_cached_connection(
    routers: Cluster, place: Site, api: tuple[ApiServer, str], both: list[Daemon]
) -> None:
    def count_hits() -> int:
        return sum(cache["Counts"]["hits"] for cache in _read_caches(routers))

    def has_stalled() -> bool:
        echoed = seen.echoed
        time.sleep(1.5)
        return seen.echoed == echoed

    denied, server = [(place.pods[DENIED_CLIENT], DENIED_CLIENT)], (place.pods[SERVER], SERVER)
    hits = count_hits()
    with traffic(place.pods[ALLOWED_CLIENT], denied, server, cases.PORT) as seen:
        wait_until("the allowed connection is cached", lambda: seen.echoed > 100 and count_hits() > hits + 200, 30)
        api[0].objects.put("networkpolicies", cases.policy("front", {"matchLabels": {"app": "nobody"}}))
        wait_until("the connection is cut", lambda: both[0].status()["flowsCut"] > 0 and has_stalled(), 30)
        api[0].objects.put("networkpolicies", cases.policy("front", {"matchLabels": {"app": "front"}}))
    assert seen.tried > 0 and seen.leaked == 0


@pytest.mark.parametrize("routers", ["cached"], indirect=True)
def test_new_cluster_deny_cuts_a_cached_connection(routers: Cluster, place: Site, api: tuple[ApiServer, str]) -> None:
    def count_hits() -> int:
        return sum(cache["Counts"]["hits"] for cache in _read_caches(routers))

    def has_stalled() -> bool:
        echoed = seen.echoed
        time.sleep(1.5)
        return seen.echoed == echoed

    objects, hits = api[0].objects, count_hits()
    objects.install(CLUSTER_POLICIES)
    with (
        daemons(place, api[1], nodes=("n1",)) as (daemon,),
        traffic(place.pods[ALLOWED_CLIENT], [], (place.pods[SERVER], SERVER), cases.PORT) as seen,
    ):
        wait_until("the connection is cached", lambda: seen.echoed > 100 and count_hits() > hits + 200, 30)
        objects.put(CLUSTER_POLICIES.plural, cluster_policy("closed", ingress("Deny", namespace("shop"))))
        wait_until("the connection is cut", lambda: daemon.status()["flowsCut"] > 0 and has_stalled(), 30)
        objects.remove(CLUSTER_POLICIES.plural, "closed")


@pytest.mark.parametrize("routers", ["cached"], indirect=True)
@pytest.mark.parametrize("client", [DENIED_CLIENT, "10.32.2.1"], ids=["same node", "other node"])
def test_new_policy_stops_a_running_link_local_flow(place: Site, api: tuple[ApiServer, str], client: str) -> None:
    def count_echoes() -> int:
        for _ in range(20):
            sender.send(b"request")
            if select.select([receiver], [], [], 0.02)[0]:
                receiver.sendto(*receiver.recvfrom(100))
        echoes = 0
        while select.select([sender], [], [], 0.02)[0]:
            echoes += bool(sender.recv(100))
        return echoes

    api[0].objects.remove("networkpolicies", "front", "shop")
    run("ip", "-n", place.pods[SERVER], "address", "replace", "fe80::db/64", "dev", "eth0")
    with (
        daemons(place, api[1], nodes=("n1",)),
        socket_in(place.pods[SERVER], socket.SOCK_DGRAM, socket.AF_INET6) as receiver,
        socket_in(place.pods[client], socket.SOCK_DGRAM, socket.AF_INET6) as sender,
    ):
        receiver.bind(("::", 5013))
        sender.connect(
            run_in_namespace(f"/run/netns/{place.pods[client]}", lambda: resolve_address("fe80::db%eth0", 5013))
        )
        wait_until("the flow runs", lambda: count_echoes() >= 10, 30)
        api[0].objects.put("networkpolicies", cases.policy("front", {"matchLabels": {"app": "front"}}))
        wait_until("the flow has stopped", lambda: not any(count_echoes() for _ in range(4)), 30)


def test_denied_multicast_group_reaches_no_node(place: Site) -> None:
    """Both groups have members on both nodes. The sender may send to one of them."""
    allowed, denied = "239.7.7.7", "239.7.7.8"
    spec = {"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"to": [{"ipBlock": {"cidr": f"{allowed}/32"}}]}]}
    model = Model()
    policy = {"metadata": {"namespace": "shop", "name": "p"}, "spec": spec}
    cases.Cluster({"fixture": "base", "policies": [policy]}, model)
    dirty = model.take_dirty()
    pods = [pod for pod in FIXTURES["base"]["pods"] if not pod["hostNetwork"] and pod["ips"][0] != _SENDER]
    members = {pod["node"]: pod["ips"][0] for pod in pods}
    assert len(members) == 2
    with contextlib.ExitStack() as stack:
        for name in place.hosts:
            node = Node(place, name, model, Options())
            stack.callback(node.close)
            node.start(dirty)
        receivers = {
            group: [stack.enter_context(_join_group(place, address, group)) for address in members.values()]
            for group in (denied, allowed)
        }
        sender = stack.enter_context(socket_in(place.pods[_SENDER], socket.SOCK_DGRAM))

        def count_received(group: str) -> int:
            for each in receivers:
                sender.sendto(b"to all", (each, 5012))
            return len(select.select(receivers[group], [], [], 0.1)[0])

        wait_until("the allowed group arrives on both nodes", lambda: count_received(allowed) == 2, 30)
        assert [count_received(denied) for _ in range(5)] == [0] * 5


def _join_group(place: Site, address: str, group: str) -> socket.socket:
    sock = socket_in(place.pods[address], socket.SOCK_DGRAM)
    sock.bind((group, 5012))
    sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, socket.inet_aton(group) + socket.inet_aton(address))
    return sock
