"""Services of kube-proxy in IPVS mode, whose packets do not pass FORWARD.

What is sent to a service is for this node itself at first (its address is on device kube-ipvs0), is given its new
destination there, and leaves as if this node had sent it: POSTROUTING is the first hook that sees who is called. Not
run where the kernel has no ip_vs; `script/test-guest tests/weave_py/policy/test_ipvs.py` has one.
"""

import contextlib
import errno
import select
import socket
import subprocess
from collections import Counter
from collections.abc import Iterator
from functools import partial

import pytest
from pyroute2.ipvs import IPVS, IPVSDest, IPVSService
from pyroute2.netlink.exceptions import NetlinkError

from lab.net import run
from lab.router import socket_in
from linux.netns import run_in_namespace
from tests.weave_py.policy.cases import CASES, Cluster, policy
from tests.weave_py.policy.cluster_policies import EVERYWHERE, cluster_policy, egress, namespace
from tests.weave_py.policy.guarded import allow, host_policy, in_namespace, make_cluster
from tests.weave_py.policy.nodes_kernel import Node
from tests.weave_py.policy.populated import populated
from tests.weave_py.policy.probing import count_received
from tests.weave_py.policy.site import BRIDGE, Probe, Site
from tests.weave_py.policy.test_ended_connections import passes
from tests.weave_py.policy.test_hosts_kernel import check, enforcing
from tests.weave_py.policy.test_remote_ingress import connect_simultaneously, enforce, isolate, open_pair
from tests.weave_py.policy.test_running_connections import CART
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Hook
from weave_py.policy.kernel import flows
from weave_py.policy.kernel.bridge import IPVS_DEVICE, list_host_addresses
from weave_py.policy.model.cluster import Model
from weave_py.policy.node import choose_hook
from weave_py.router.containers.conntrack_cleanup import collect_ranges
from weave_py.router.containers.stale_entries import delete_entries, find_entries
from weave_py.shared.ipam.inet6 import Families

pytestmark = pytest.mark.release

SERVICE, NODE_PORT = "10.96.0.10", 30080
# All of this node, which translates for its own pods.
SERVER, FRIEND, NEIGHBOUR = "10.32.1.3", "10.32.1.1", "10.32.3.1"
NODE, GATEWAY = "192.0.2.11", "10.32.0.1"
CLIENT, DENIED_CLIENT = "203.0.113.9", "203.0.113.8"
# What kube-proxy masquerades: who is led back to himself.
_LOOP = f"""
table ip proxy {{
    chain postrouting {{ type nat hook postrouting priority srcnat; ip saddr {SERVER} ip daddr {SERVER} masquerade; }}
}}
"""
_SERVICES = (
    (SERVICE, socket.IPPROTO_TCP, 80, 5432),
    (SERVICE, socket.IPPROTO_UDP, 80, 4242),
    (NODE, socket.IPPROTO_TCP, NODE_PORT, 5432),
    (NODE, socket.IPPROTO_UDP, NODE_PORT, 4242),
)
_MASQUERADE = 0


def balance() -> None:
    """In the present namespace: its services, with one server behind each. Skips the test without ip_vs."""
    with contextlib.suppress(FileNotFoundError):
        subprocess.run(["modprobe", "-q", "-a", "ip_vs", "ip_vs_rr"], capture_output=True, check=False)
    try:
        with IPVS() as kernel:
            for address, protocol, port, behind in _SERVICES:
                service = IPVSService(addr=address, port=port, protocol=int(protocol), sched_name="rr")
                kernel.service("add", service=service)
                kernel.dest("add", service=service, dest=IPVSDest(addr=SERVER, port=behind, fwd_method=_MASQUERADE))
    except NetlinkError as error:
        if error.code != errno.ENOENT:
            raise
        pytest.skip("this kernel has no IPVS: script/test-guest tests/weave_py/policy/test_ipvs.py")


@pytest.fixture(scope="module")
def place() -> Iterator[Site]:
    with populated() as made:
        host = made.hosts["n1"]
        made.on_host("n1", balance)
        run("ip", "-n", host, "link", "add", IPVS_DEVICE, "type", "dummy")
        run("ip", "-n", host, "addr", "add", f"{SERVICE}/32", "dev", IPVS_DEVICE)
        # Connection tracking as kube-proxy wants it; and the kernel's own distrust of forged sources is switched off.
        sysctls = (
            "net.ipv4.vs.conntrack=1",
            "net.ipv4.vs.expire_nodest_conn=1",
            f"net.ipv4.conf.{BRIDGE}.accept_local=1",
        )
        run("ip", "netns", "exec", host, "sysctl", "-qw", *sysctls)
        run("ip", "netns", "exec", host, "nft", "-f", "-", stdin=_LOOP)
        run("ip", "-n", host, "link", "set", made.ports[SERVER], "type", "bridge_slave", "hairpin", "on")
        yield made


@pytest.fixture
def node(place: Site) -> Iterator[Node]:
    """The first node: its server is isolated, and lets in friends, and one client outside."""
    case = next(case for case in CASES if case["name"] == "default-deny-ingress")
    model = Model()
    cluster = Cluster(case, model)
    cluster.apply("NetworkPolicy", policy("front", {"matchLabels": {"app": "front"}}))
    block = {"from": [{"ipBlock": {"cidr": f"{CLIENT}/32"}}], "ports": [{"port": 5432}]}
    spec = {"podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": ["Ingress"], "ingress": [block]}
    cluster.apply("NetworkPolicy", {"metadata": {"name": "client", "namespace": "shop"}, "spec": spec})
    hook: Hook = place.on_host("n1", lambda: choose_hook(""))
    assert hook is Hook.POSTROUTING
    made = Node(place, "n1", model, Options(hook=hook))
    made.start(model.take_dirty())
    try:
        yield made
    finally:
        made.close()


def arrived(place: Site, rows: list[tuple[str, str, int, bool]]) -> Counter[str]:
    """Whose connections the server has after an attempt of each row (from, to, port, whether it is allowed)."""
    probes = [Probe(place.namespace_of(here), here, there, "TCP", port) for here, there, port, _ in rows]
    listen = partial(socket.create_server, (SERVER, 5432), backlog=100)
    with run_in_namespace(f"/run/netns/{place.pods[SERVER]}", listen) as server:
        place.reached(probes, [allowed for *_, allowed in rows])
        server.settimeout(0.5)
        found: Counter[str] = Counter()
        with contextlib.suppress(TimeoutError):
            while True:
                connection, (source, _port) = server.accept()
                connection.close()
                found[source] += 1
    return found


def sources(rows: list[tuple[str, str, int, bool]]) -> Counter[str]:
    """From where the server sees them come."""
    return Counter(GATEWAY if here == SERVER else here for here, *_ in rows)


ROWS = [
    (FRIEND, SERVICE, 80, True),
    (NEIGHBOUR, SERVICE, 80, False),
    (FRIEND, SERVER, 5432, True),
    (NEIGHBOUR, SERVER, 5432, False),
    # By the service to himself; and the node, as the kubelet and as a client of the service.
    (SERVER, SERVICE, 80, True),
    (NODE, SERVER, 5432, True),
    (NODE, SERVICE, 80, True),
    # Clients outside come by a port of the node, untranslated (externalTrafficPolicy Local).
    (CLIENT, NODE, NODE_PORT, True),
    (DENIED_CLIENT, NODE, NODE_PORT, False),
]


def test_policy_applies_to_the_endpoints_of_an_ipvs_service(place: Site, node: Node) -> None:
    assert arrived(place, ROWS) == sources([row for row in ROWS if row[-1]])


def test_policy_for_nodes_closes_node_ports_and_host_endpoints_but_no_service_of_pods(place: Site) -> None:
    second, other_node = place.underlay.host(1).address, "192.0.2.12"

    def add_services() -> None:
        with IPVS() as kernel:
            for address, port, server in ((SERVICE, 81, NODE), (SERVICE, 82, other_node), (second, NODE_PORT, SERVER)):
                service = IPVSService(addr=address, port=port, protocol=int(socket.IPPROTO_TCP), sched_name="rr")
                kernel.service("add", service=service)
                kernel.dest("add", service=service, dest=IPVSDest(addr=server, port=9100, fwd_method=_MASQUERADE))

    place.on_host("n1", add_services)
    rules = allow(in_namespace("ops"), 9100), allow({"ipBlock": {"cidr": f"{CLIENT}/32"}}, NODE_PORT)
    cluster = make_cluster("n1", host_policy("nodes", *rules))
    cluster.model.own_addresses = place.on_host("n1", list_host_addresses)
    rows = [(FRIEND, SERVICE, 80, True), (NODE, SERVICE, 80, True), (FRIEND, NODE, NODE_PORT, False)]
    rows += [(one, to, NODE_PORT, one == CLIENT) for one in (CLIENT, DENIED_CLIENT) for to in (NODE, second)]
    rows += [(pod, SERVICE, port, pod == NEIGHBOUR) for pod in (FRIEND, NEIGHBOUR) for port in (81, 82)]
    cases = [
        (Probe(place.namespace_of(here), here, to, "TCP", port), is_allowed) for here, to, port, is_allowed in rows
    ]
    with enforcing(place, [cluster], Options(hook=Hook.POSTROUTING)):
        check(place, cases)


def test_cluster_policy_that_denies_the_node_leaves_its_ipvs_services_open(place: Site) -> None:
    """A packet for a service is addressed to this node until IPVS takes it at INPUT."""
    rules = egress("Accept", namespace("shop")), egress("Deny", EVERYWHERE)
    model = Model()
    Cluster({"fixture": "base", "policies": [cluster_policy("closed", *rules)]}, model)
    made = Node(place, "n1", model, Options(hook=Hook.POSTROUTING))
    made.start(model.take_dirty())
    try:
        made.check()
        targets = ((SERVICE, 80), (NODE, NODE_PORT), (NODE, 10250))
        probes = [Probe(place.pods[FRIEND], FRIEND, address, "TCP", port) for address, port in targets]
        assert place.reached(probes, [True, True, False]) == [True, True, False]
    finally:
        made.close()


def test_without_the_table_every_client_is_served(place: Site) -> None:
    """Or the test above shows nothing."""
    assert arrived(place, [(here, there, port, True) for here, there, port, _ in ROWS]) == sources(ROWS)


@pytest.mark.parametrize(("target", "port"), [(SERVICE, 80), (SERVER, 4242)])
def test_pod_that_spoofs_its_nodes_address_is_dropped(place: Site, node: Node, target: str, port: int) -> None:
    host, attacker, victim = place.hosts["n1"], place.pods[NEIGHBOUR], place.pods[SERVER]
    run("ip", "-n", attacker, "addr", "add", f"{NODE}/32", "dev", "lo")
    try:
        assert count_received(victim, partial(call, attacker, NEIGHBOUR, target, port)) == 0
        assert count_received(victim, partial(call, attacker, NODE, target, port)) == 0
        assert count_received(victim, partial(call, host, NODE, target, port)) > 0
        run("ip", "netns", "exec", host, "nft", "delete chain inet weave_npc forged")
        run("ip", "netns", "exec", host, "nft", "flush chain inet weave_npc ipvs-replies")
        if target == SERVICE:
            # Unlike a bridged packet, this one has an input interface, so the ingress rules judge it too.
            assert count_received(victim, partial(call, attacker, NODE, target, port)) == 0
            run("ip", "netns", "exec", host, "nft", "flush chain inet weave_npc ingress")
        assert count_received(victim, partial(call, attacker, NODE, target, port)) > 0, (
            "he does not come so far in any case"
        )
    finally:
        run("ip", "-n", attacker, "addr", "del", f"{NODE}/32", "dev", "lo")


def set_weight(weight: int, command: str = "set") -> None:
    with IPVS() as kernel:
        service = IPVSService(addr=SERVICE, port=80, protocol=int(socket.IPPROTO_TCP), sched_name="rr")
        kernel.dest(
            command, service=service, dest=IPVSDest(addr=SERVER, port=5432, fwd_method=_MASQUERADE, weight=weight)
        )


def test_connection_to_a_former_endpoint_ends_when_its_address_is_released(place: Site) -> None:
    """The server's socket stays, to show what the next owner of its address would get."""
    released = {socket.inet_aton(SERVER)}

    def release() -> None:
        delete_entries(find_entries(collect_ranges(map(int.from_bytes, released)), Families()))

    listen, connect = (
        partial(socket.create_server, (SERVER, 5432)),
        partial(socket.create_connection, (SERVICE, 80), 60),
    )
    with (
        run_in_namespace(f"/run/netns/{place.pods[SERVER]}", listen) as listener,
        run_in_namespace(f"/run/netns/{place.pods[FRIEND]}", connect) as client,
        listener.accept()[0] as server,
    ):
        place.on_host("n1", release)
        client.sendall(b"a listed endpoint is left to kube-proxy")
        assert select.select([server], [], [], 60)[0] and server.recv(99)
        place.on_host("n1", partial(set_weight, 0))
        try:
            place.on_host("n1", lambda: flows.delete_entries(flows.list_tracked_flows(released)))
            client.sendall(b"IPVS needs no conntrack entry")
            assert select.select([server], [], [], 60)[0] and server.recv(99)
            place.on_host("n1", release)
            client.sendall(b"for the previous owner")
            with pytest.raises(ConnectionResetError):
                client.recv(1)
            assert not select.select([server], [], [], 0)[0]
        finally:
            place.on_host("n1", partial(set_weight, 1, "add"))


def call(namespace: str, source: str, target: str, port: int) -> None:
    """Send a datagram."""

    def work() -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.bind((source, 0))
            sock.sendto(b"forged", (target, port))

    run_in_namespace(f"/run/netns/{namespace}", work)


@pytest.mark.parametrize(
    ("app", "client", "service"),
    [("db", CLIENT, (NODE, NODE_PORT)), ("db", FRIEND, (SERVICE, 80)), ("front", FRIEND, (SERVICE, 80))],
    ids=["server and outside client", "server", "client"],
)
def test_denied_request_opens_no_way_for_replies(place: Site, app: str, client: str, service: tuple[str, int]) -> None:
    """IPVS has a connection for it, and gives the server's datagrams the Service's address."""
    closed = isolate(app)
    closed["spec"]["policyTypes"].append("Egress")
    with enforce(place, closed, hook=Hook.POSTROUTING) as stack:
        near, far = (
            stack.enter_context(socket_in(place.namespace_of(one), socket.SOCK_DGRAM)) for one in (client, SERVER)
        )
        near.bind((client, 0))
        near.connect(service)
        far.bind((SERVER, 4242))
        far.connect(near.getsockname())
        assert not passes(near, far) and not passes(far, near)


def test_pods_that_deny_each_other_cannot_open_simultaneously_through_a_service(place: Site) -> None:
    def add_service() -> None:
        with IPVS() as kernel:
            service = IPVSService(addr=SERVICE, port=port, protocol=int(socket.IPPROTO_TCP), sched_name="rr")
            kernel.service("add", service=service)
            kernel.dest("add", service=service, dest=IPVSDest(addr=CART, port=port, fwd_method=_MASQUERADE))

    with enforce(place, isolate("front"), isolate("cart"), hook=Hook.POSTROUTING) as stack:
        front, cart = open_pair(place, stack, kind=socket.SOCK_STREAM)
        port = front.getsockname()[1]
        place.on_host("n1", add_service)
        assert not connect_simultaneously((front, (SERVICE, port)), (cart, (FRIEND, port)))
