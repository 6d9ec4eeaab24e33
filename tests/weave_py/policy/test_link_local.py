"""Link-local and unspecified IPv6 addresses bypass no policy: in the model, in the kernel, and with weave-npc."""

import contextlib
import select
import socket
import struct
from collections.abc import Iterator
from dataclasses import replace
from ipaddress import ip_address
from typing import Any

import pytest

from lab.net import run
from lab.router import socket_in, wait_until
from linux.netns import run_in_namespace
from tests.weave_py.policy.cases import FIXTURES, PORT, Cluster, policy
from tests.weave_py.policy.cluster_policies import ALL_NODES, EVERYWHERE, cluster_policy, egress, ingress, namespace
from tests.weave_py.policy.daemons import cluster, daemons
from tests.weave_py.policy.nodes_kernel import Node
from tests.weave_py.policy.site import BRIDGE, Probe, Site, resolve_address, site
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Hook
from weave_py.policy.explain.simulate import plan_accepts
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.link_local import LinkLocalFilter
from weave_py.policy.model.traffic import Protocol
from weave_py.policy.model.verdict import PolicyConnection, judge

Document = dict[str, Any]

# shop/db and ops/front run on n1, and the two of blog on n2. No link-local address is derived from a MAC address.
DB, OPS, FAR, OTHER_FAR = "fd00:32:1::3", "fd00:32:3::1", "fd00:32:2::1", "fd00:32:2::3"
_LINK_LOCAL = {DB: "fe80::db", OPS: "fe80::a", FAR: "fe80::b", OTHER_FAR: "febf::c"}
_N1, _N2 = "fe80::1", "fe80::2"
_ONLY_DB = {
    "pods": {"podSelector": {"matchLabels": {"app": "db"}}, "namespaceSelector": namespace("shop")["namespaces"]}
}
_ISOLATE_INGRESS = policy("front", {"matchLabels": {"app": "front"}})
_ISOLATE_EGRESS = {
    **_ISOLATE_INGRESS,
    "spec": {"podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": ["Egress"]},
}
# Each policy applies to shop/db alone. With it: whether link-local multicast passes, and whether pods reach n1.
_CASES = {
    "ingress": (_ISOLATE_INGRESS, True, True),
    "egress": (_ISOLATE_EGRESS, False, True),
    "admin-ingress": (cluster_policy("a", ingress("Deny", namespace("ops")), subject=_ONLY_DB), True, True),
    "admin-egress": (
        cluster_policy("a", egress("Deny", namespace("ops")), egress("Accept", EVERYWHERE), subject=_ONLY_DB),
        False,
        True,
    ),
    "baseline-node": (cluster_policy("a", egress("Deny", ALL_NODES), subject=_ONLY_DB, tier="Baseline"), False, False),
}


@pytest.fixture(scope="module")
def place() -> Iterator[Site]:
    fixture = FIXTURES["base"]
    with site({name: node["ips"] for name, node in fixture["nodes"].items()}, ()) as made:
        made.make_bridges()
        for pod in fixture["pods"]:
            if (address := pod["ips"][1]) in _LINK_LOCAL:
                made.add_pod(pod["node"], pod["ips"])
                run("ip", "-n", made.pods[address], "address", "add", f"{_LINK_LOCAL[address]}/10", "dev", "eth0")
        for host, address in zip(made.hosts.values(), (_N1, _N2), strict=True):
            run("ip", "-n", host, "address", "add", f"{address}/64", "dev", BRIDGE)
        yield made


def _probe_link(place: Site, pod: str, destination: str, protocol: str = "TCP") -> Probe:
    """From a pod's link-local address to a link-local one."""
    return Probe(place.pods[pod], f"{_LINK_LOCAL[pod]}%eth0", f"{destination}%eth0", protocol, PORT)


def _list_bypasses(place: Site) -> list[Probe]:
    db = _LINK_LOCAL[DB]
    return [
        *(_probe_link(place, OPS, db, protocol) for protocol in ("TCP", "UDP", "ICMP")),
        _probe_link(place, FAR, db),
        _probe_link(place, DB, _LINK_LOCAL[OPS]),
        _probe_link(place, DB, _LINK_LOCAL[OTHER_FAR]),
        _probe_link(place, DB, _N2),
        replace(_probe_link(place, OPS, db), source=OPS),
        replace(_probe_link(place, OPS, db), destination=DB),
        replace(_probe_link(place, DB, _LINK_LOCAL[OPS]), source=DB),
        replace(_probe_link(place, DB, _LINK_LOCAL[OPS]), destination=OPS),
    ]


def _make_connection(probe: Probe) -> PolicyConnection:
    source, destination = (ip_address(end.partition("%")[0]).packed for end in (probe.source, probe.destination))
    return PolicyConnection(source, destination, Protocol.TCP, probe.port)


@pytest.mark.parametrize("hook", [Hook.FORWARD, pytest.param(Hook.POSTROUTING, marks=pytest.mark.release)])
@pytest.mark.parametrize(
    "case", [name if name == "admin-ingress" else pytest.param(name, marks=pytest.mark.release) for name in _CASES]
)
def test_link_local_addresses_bypass_no_policy(place: Site, case: str, hook: Hook) -> None:
    document, passes_multicast, reaches_node = _CASES[case]
    model, kind = Model(), document.get("kind", "NetworkPolicy")
    objects = Cluster({"fixture": "base", "policies": []}, model)
    model.ports = {
        place.ports[pod["ips"][0]]: tuple(ip_address(one).packed for one in pod["ips"])
        for pod in FIXTURES["base"]["pods"]
        if pod["ips"][1] in _LINK_LOCAL
    }
    bypasses, to_node = _list_bypasses(place), _probe_link(place, DB, _N1)
    unaffected = [
        Probe(place.hosts["n1"], f"{_N1}%{BRIDGE}", f"{_LINK_LOCAL[DB]}%{BRIDGE}", "TCP", PORT),
        Probe(place.hosts["n1"], f"{_N1}%{BRIDGE}", DB, "TCP", PORT),
        _probe_link(place, FAR, _LINK_LOCAL[OTHER_FAR]),
        Probe(place.pods[OPS], OPS, FAR, "TCP", PORT),
    ]
    probes = [*bypasses, *unaffected, to_node]
    with contextlib.ExitStack() as stack:
        nodes = [Node(place, name, model, Options(hook=hook)) for name in place.hosts]
        dirty = model.take_dirty()
        for node in nodes:
            stack.callback(node.close)
            node.start(dirty)
        assert all(place.reached(probes, [True] * len(probes)))
        assert _is_delivered(place, "::", OPS, expected=True)

        objects.apply(kind, document)
        dirty = model.take_dirty()
        for node in nodes:
            node.follow(dirty)
            node.check()
        for name in {*place.pods.values(), *place.hosts.values()}:
            run("ip", "-n", name, "-6", "neighbour", "flush", "all")
        expected = [False] * len(bypasses) + [True] * len(unaffected) + [reaches_node]
        assert place.reached(probes, expected) == expected
        assert not _is_delivered(place, "::", OPS, expected=False)
        assert _is_delivered(place, _LINK_LOCAL[DB], "ff02::1", expected=passes_multicast) == passes_multicast
        assert "link-local" not in nodes[1].plan.chains

        link_local = replace(nodes[0].planner.link_local, addresses={ip_address(_N1).packed})
        multicast = _probe_link(place, DB, "ff02::1")
        for probe, allowed in (
            *((probe, False) for probe in bypasses),
            (to_node, reaches_node),
            (multicast, passes_multicast),
        ):
            connection = _make_connection(probe)
            assert judge(model, connection, link_local=link_local).allowed == allowed
            assert plan_accepts(nodes[0].plan, connection, to_node=probe is to_node) == allowed

        objects.delete(kind, "shop", document["metadata"]["name"])
        nodes[0].follow(model.take_dirty())
        assert (nodes[0].planner.link_local, nodes[0].plan.counters) == (LinkLocalFilter(), set())


def _is_delivered(place: Site, source: str, destination: str, *, expected: bool) -> bool:
    """Whether ops/front receives a datagram that shop/db sends with these addresses."""
    addresses = ip_address(source).packed + ip_address(destination).packed
    total = sum(struct.unpack(">16H", addresses)) + Protocol.UDP + 2 * (8 + PORT)
    datagram = struct.pack(">4H", PORT, PORT, 8, 0xFFFF - total % 0xFFFF)
    packet = struct.pack(">IHBB", 6 << 28, len(datagram), Protocol.UDP, 1) + addresses + datagram

    def send_packet() -> None:
        with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_RAW) as sender:
            sender.sendto(packet, (destination, 0, 0, socket.if_nametoindex("eth0")))

    with socket_in(place.pods[OPS], socket.SOCK_DGRAM, socket.AF_INET6) as receiver:
        receiver.bind(("::", PORT))
        run_in_namespace(f"/run/netns/{place.pods[DB]}", send_packet)
        return bool(select.select([receiver], [], [], 20 if expected else 0.2)[0])


@pytest.mark.release
def test_daemon_ends_and_explains_link_local_connections_also_after_a_restart(place: Site) -> None:
    db, ops = _LINK_LOCAL[DB], _LINK_LOCAL[OPS]
    with (
        cluster(place) as (server, url),
        daemons(place, url, nodes=("n1",)) as (daemon,),
        socket_in(place.pods[DB], socket.SOCK_STREAM, socket.AF_INET6) as listener,
        socket_in(place.pods[OPS], socket.SOCK_STREAM, socket.AF_INET6) as client,
    ):
        listener.bind(("::", 8080))
        listener.listen()
        client.settimeout(20)
        run_in_namespace(f"/run/netns/{place.pods[OPS]}", lambda: client.connect(resolve_address(f"{db}%eth0", 8080)))
        with listener.accept()[0] as accepted:
            server.objects.put("networkpolicies", _ISOLATE_INGRESS)
            wait_until("the connection is cut", lambda: daemon.status()["flowsCut"] > 0, 20)
            client.send(b"x")
            assert not select.select([accepted], [], [], 0.3)[0]
        daemon.stop()
        daemon.start()
        assert "the table of the previous process is correct and is kept" in daemon.log
        assert place.reached([_probe_link(place, OPS, db)], [False]) == [False]
        wait_until("the drop is logged", lambda: "policies: link-local)" in daemon.log, 10)
        assert (
            'weavenpc_drops_total{direction="ingress",namespace="",policies="link-local"}'
            in daemon.fetch("/metrics")[1]
        )
        denied, allowed = (
            daemon.ask({"ask": "explain", "source": source, "destination": db, "port": "80"})["answer"][0]
            for source in (ops, _N1)
        )
        assert (denied["verdict"], denied["programmed"]) == ("deny", "the loaded rules agree: drop")
        assert "closed: link-local" in denied["text"][1]
        assert allowed["verdict"] == "allow"
