"""Containers of every bridge cannot reach the mesh's ports, on their host and on others; peers behind bridges can."""

import contextlib
import socket
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from ipaddress import IPv4Interface, IPv4Network, IPv6Interface

import pytest

from lab.router import socket_in
from tests.namespaces import namespace, run, within
from tests.weave_py.router.bridge.exposing import expose_address
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.firewall.docker_rules import list_network_bridges
from weave_py.router.bridge.firewall.plan import DockerBridge, FirewallPlan
from weave_py.router.bridge.firewall.rules import Firewall, remove_rules
from weave_py.router.bridge.firewall.underlay_bridges import (
    BridgedPeer,
    OpenBridge,
    OpenReason,
    UnderlayBridges,
    find_underlay,
)
from weave_py.router.bridge.ports.attach import attach

ONE = IPv4Interface("10.32.0.2/12")
OPEN = 7000
_IP_FREEBIND = 15
HERE, THERE = ("192.0.2.1", "fd99::1"), ("192.0.2.9", "fd99::9")


@dataclass(frozen=True, slots=True)
class Site:
    """A host with a container behind its bridge, and another host."""

    host: str
    container: str
    other: str
    rules: Firewall


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with namespace() as host, namespace() as container, namespace() as other:
        within(host, lambda: ensure_bridge("weave", "0a:00:00:00:00:01", 1400))
        run("ip", "-n", host, "link", "add", "out", "type", "veth", "peer", "name", "eth0", "netns", other)
        for place, link, (four, six) in ((host, "out", HERE), (other, "eth0", THERE)):
            run("ip", "-n", place, "addr", "add", f"{four}/24", "dev", link)
            run("ip", "-n", place, "addr", "add", f"{six}/64", "dev", link, "nodad")
            run("ip", "-n", place, "link", "set", link, "up")
        run("ip", "netns", "exec", host, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        within(host, lambda: attach(container, [IPv4Interface("10.32.0.9/12")]))
        rules = Firewall(FirewallPlan("weave", mesh_port=6783))
        within(host, rules.apply)
        within(host, lambda: expose_address(rules, ONE, True))
        run("ip", "-n", host, "addr", "add", "fd32::2/64", "dev", "weave", "nodad")
        run("ip", "-n", container, "addr", "add", "fd32::9/64", "dev", "ethwe", "nodad")
        run("ip", "-n", other, "route", "add", "fd32::/64", "via", HERE[1])
        for version, gateway in (("-4", str(ONE.ip)), ("-6", "fd32::2")):
            run("ip", version, "-n", container, "route", "add", "default", "via", gateway)
        yield Site(host, container, other, rules)


def find_reachable_ports(
    site: Site, target: str, address: str, kind: socket.SocketKind, ports: tuple[int, ...]
) -> set[int]:
    """Return the ports that the container reaches; a packet at the last port shows that all have been processed."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    listeners = {port: socket_in(target, kind, family) for port in ports}
    for port, listener in listeners.items():
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("", port))
        listener.setblocking(False)
        if kind is socket.SOCK_STREAM:
            listener.listen()
    clients = [socket_in(site.container, kind, family) for _ in ports]
    for client, port in zip(clients, ports, strict=True):
        client.setblocking(False)
        client.connect_ex((address, port))
        if kind is socket.SOCK_DGRAM:
            client.send(b"frame")
    reached: set[int] = set()
    end = time.monotonic() + 10
    while ports[-1] not in reached and time.monotonic() < end:
        # The last port is polled first, so that the others are polled once more after its packet has arrived.
        for port, listener in reversed(listeners.items()):
            try:
                _ = listener.accept()[0].close() if kind is socket.SOCK_STREAM else listener.recv(99)
                reached.add(port)
            except BlockingIOError:
                time.sleep(0.01)
    for sock in (*clients, *listeners.values()):
        sock.close()
    return reached


@pytest.mark.parametrize("version", [0, 1], ids=["IPv4", "IPv6"])
def test_containers_reach_no_port_of_the_mesh(site: Site, version: int) -> None:
    before = within(site.host, site.rules.count_dropped)
    for target, addresses in ((site.host, HERE), (site.other, THERE)):
        address = addresses[version]
        assert find_reachable_ports(site, target, address, socket.SOCK_DGRAM, (6783, 6784, OPEN)) == {OPEN}
        assert find_reachable_ports(site, target, address, socket.SOCK_STREAM, (6783, OPEN)) == {OPEN}
    assert within(site.host, site.rules.count_dropped) - before >= 6


def test_dnat_to_a_mesh_port_is_dropped(site: Site) -> None:
    """A Kubernetes service could translate a packet's destination to one of the mesh's ports."""
    script = "add table ip svc; add chain ip svc pre { type nat hook prerouting priority dstnat ; }; "
    script += f"add rule ip svc pre udp dport 80 dnat to {THERE[0]}:6784; "
    script += f"add rule ip svc pre udp dport 81 dnat to {THERE[0]}:{OPEN}"
    run("ip", "netns", "exec", site.host, "nft", script)
    try:
        listeners = {port: socket_in(site.other, socket.SOCK_DGRAM) for port in (6784, OPEN)}
        for port, listener in listeners.items():
            listener.bind(("", port))
            listener.settimeout(10)
        with socket_in(site.container, socket.SOCK_DGRAM) as client:
            for port in (80, 81):
                client.sendto(b"frame", ("198.51.100.1", port))
        assert listeners[OPEN].recv(99) == b"frame"
        listeners[6784].setblocking(False)
        with pytest.raises(BlockingIOError):
            listeners[6784].recv(99)
    finally:
        run("ip", "netns", "exec", site.host, "nft", "delete", "table", "ip", "svc")


def test_process_cannot_send_from_a_containers_ipv6_address(site: Site) -> None:
    def send_from(source: str) -> int:
        with socket_in(site.host, socket.SOCK_DGRAM, socket.AF_INET6) as sock:
            sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
            sock.bind((source, 0))
            return sock.sendto(b"x", ("fd32::9", OPEN))

    exposed, joined = {IPv6Interface("fd32::2/64"): False}, IPv6Interface("fd48::77/64")
    within(site.host, lambda: site.rules.update_plan(exposed6=exposed, aliases=(joined.network,)))
    try:
        assert send_from("fd32::2") == 1
        for source in ("fd32::77", str(joined.ip)):
            with pytest.raises(PermissionError):
                send_from(source)
    finally:
        within(site.host, lambda: site.rules.update_plan(exposed6=None, aliases=()))


def test_jumbo_mesh_fits_connections_to_a_joined_cluster_into_the_default_tunnel(site: Site) -> None:
    # The other host stands for the gateway. It is not behind the bridge, so the filter of aliases must go.
    within(site.host, lambda: site.rules.update_plan(clamps_mss=True, aliases=(IPv4Interface(THERE[0]).network,)))
    try:
        run("ip", "netns", "exec", site.host, "nft", "flush chain inet weave from_clusters")
        with (
            socket_in(site.other, socket.SOCK_STREAM) as listener,
            socket_in(site.container, socket.SOCK_STREAM) as client,
        ):
            run("ip", "-n", site.other, "route", "replace", str(ONE.network), "via", HERE[0])
            listener.bind((THERE[0], 0))
            listener.listen()
            client.settimeout(10)
            client.connect(listener.getsockname())
            with listener.accept()[0] as server:
                assert all(end.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) < 1250 for end in (client, server))
    finally:
        within(site.host, lambda: site.rules.update_plan(clamps_mss=False, aliases=()))


def test_mesh_port_numbers_stay_open_between_containers(site: Site) -> None:
    with namespace() as container:
        within(site.host, lambda: attach(container, [IPv4Interface("10.32.0.10/12")]))
        assert find_reachable_ports(site, container, "10.32.0.10", socket.SOCK_STREAM, (6783,)) == {6783}


def ip(place: str, *commands: str) -> None:
    for command in commands:
        run("ip", "-n", place, *command.split())


@contextlib.contextmanager
def bridged(site: Site, bridge: str, number: int = 1) -> Iterator[Site]:
    """The site with a container on another bridge, made after the rules. `number` selects its subnets."""
    four, six = f"172.30.{number}.", f"fd30:{number}::"
    with namespace() as container:
        ip(site.host, f"link add {bridge} up type bridge", f"addr add {four}1/24 dev {bridge}")
        ip(site.host, f"addr add {six}1/64 dev {bridge} nodad")
        ip(site.host, f"link add veth{number} up master {bridge} type veth peer name eth0 netns {container}")
        ip(container, "link set eth0 up", f"addr add {four}2/24 dev eth0", f"addr add {six}2/64 dev eth0 nodad")
        ip(container, f"route add default via {four}1", f"-6 route add default via {six}1")
        ip(site.other, f"route replace {four}0/24 via {HERE[0]}", f"route replace {six}/64 via {HERE[1]}")
        try:
            yield replace(site, container=container)
        finally:
            ip(site.host, f"link del veth{number}", f"link del {bridge}")
            within(site.host, lambda: site.rules.update_plan(underlay=UnderlayBridges()))


def reachable(site: Site, target: str, address: str) -> bool:
    """Whether the container reaches the mesh's ports; it reaches either all of them or none."""
    datagrams = find_reachable_ports(site, target, address, socket.SOCK_DGRAM, (6783, 6784, OPEN))
    streams = find_reachable_ports(site, target, address, socket.SOCK_STREAM, (6783, OPEN))
    assert (datagrams, streams) in (({OPEN}, {OPEN}), ({6783, 6784, OPEN}, {6783, OPEN}))
    return 6783 in streams


def apply_underlay(site: Site, declared: tuple[str, ...] = (), peers: tuple[str, ...] = ()) -> None:
    within(site.host, lambda: site.rules.update_plan(underlay=find_underlay("weave", declared, "", peers)))


@pytest.mark.parametrize("bridge", ["docker0", "docker_gwbridge", "br-04a0d5769ff9", "podman1", "any-name"])
def test_new_bridge_is_closed_without_a_change_of_the_rules(site: Site, bridge: str) -> None:
    with bridged(site, bridge) as new:
        for address in (*HERE, "172.30.1.1", "fd30:1::1", str(ONE.ip), "fd32::2"):
            assert not reachable(new, site.host, address)
        for address in THERE:
            assert not reachable(new, site.other, address)
        apply_underlay(site)
        assert site.rules.plan.underlay == UnderlayBridges()


def test_containers_of_other_bridges_reach_each_other_but_not_the_overlay(site: Site) -> None:
    with bridged(site, "one") as one, bridged(site, "two", 2) as two:
        assert reachable(one, two.container, "172.30.2.2")
        # Other hosts have addresses on the overlay, too.
        assert not reachable(one, site.container, "10.32.0.9")


def test_declared_bridge_is_open_and_protected_from_the_others(site: Site) -> None:
    with bridged(site, "lxcbr0") as peer, bridged(site, "docker0", 2) as container:
        apply_underlay(site, declared=("lxcbr0",))
        for version in (0, 1):
            assert reachable(peer, site.host, HERE[version]) and reachable(peer, site.other, THERE[version])
        assert not reachable(container, site.host, HERE[0])
        assert not reachable(container, peer.container, "172.30.1.2")


def test_direct_peer_in_a_container_is_admitted_by_its_address(site: Site) -> None:
    with bridged(site, "lxcbr0") as peer, bridged(site, "docker0", 2) as container:
        apply_underlay(site, peers=("172.30.1.3", *THERE, "10.32.0.9"))
        assert site.rules.plan.underlay == UnderlayBridges(peers=(BridgedPeer("lxcbr0", "172.30.1.3"),))
        assert not reachable(peer, site.host, HERE[0])
        apply_underlay(site, peers=("172.30.1.2", "fd30:1::2"))
        for version in (0, 1):
            assert reachable(peer, site.host, HERE[version]) and reachable(peer, site.other, THERE[version])
        assert not reachable(container, peer.container, "172.30.1.2")


CONTAINER = "link add veth7 master {} type veth peer name inner"
TAP = ("tuntap add tap0 mode tap", "link set tap0 master {}")


@pytest.mark.parametrize(
    ("bridge", "commands", "expected"),
    [
        ("br0", (), None),
        ("br0", (CONTAINER,), None),
        ("br0", (CONTAINER, "route add 10.96.0.0/12 via 172.30.0.2"), None),
        ("br0", ("link add uplink master {} type vxlan id 1 dstport 4789",), (OpenReason.UPLINK, False)),
        ("br0", ("link add eth0 master {} type veth peer name switch", CONTAINER), (OpenReason.UPLINK, True)),
        ("br0", ("route add default via 172.30.0.2",), (OpenReason.DEFAULT_ROUTE, False)),
        ("br0", ("-6 route add default via fe80::1 dev {}",), (OpenReason.DEFAULT_ROUTE, False)),
        ("br0", ("addr add 192.0.2.1/24 dev {}",), (OpenReason.LISTEN_ADDRESS, False)),
        ("virbr0", TAP, (OpenReason.VIRTUAL_MACHINE, False)),
        ("lxdbr0", (*TAP, CONTAINER), (OpenReason.VIRTUAL_MACHINE, True)),
        ("docker0", (*TAP, CONTAINER), None),
        ("weave", (*TAP, "route add default via 172.30.0.2"), None),
    ],
)
def test_bridges_of_the_underlay_are_recognised(
    bridge: str, commands: tuple[str, ...], expected: tuple[OpenReason, bool] | None
) -> None:
    with namespace() as host:
        ip(host, f"link add {bridge} up type bridge", f"addr add 172.30.0.1/24 dev {bridge}")
        ip(host, *(command.format(bridge) for command in commands))
        found = within(host, lambda: find_underlay("weave", (), "192.0.2.1", ()))
    assert found == UnderlayBridges(() if expected is None else (OpenBridge(bridge, *expected),))


def test_outdated_rules_are_replaced_and_all_are_removed() -> None:
    earlier = """table inet weave {
        counter to_mesh_ports { packets 7 bytes 420 }
        set mesh_ports { type inet_proto . inet_service; elements = { tcp . 6783, udp . 6783, udp . 6784 } }
        chain input { type filter hook input priority filter
            iifname "weave" meta l4proto . th dport @mesh_ports counter name "to_mesh_ports" drop
            iifname "docker0" ip daddr 172.17.0.1 tcp dport 6783 drop
        }
        chain forward { type filter hook forward priority filter
            iifname "docker0" oifname != "docker0" meta l4proto . th dport @mesh_ports counter name "to_mesh_ports" drop
        }
    }"""
    rules = Firewall(FirewallPlan("weave", mesh_port=6783))
    with namespace() as upgraded, namespace() as new:
        run("ip", "netns", "exec", upgraded, "nft", earlier)
        for host in (upgraded, new):
            within(host, rules.apply)
        for chain in ("input", "forward", "from_bridges"):
            listing = ("nft", "list", "chain", "inet", "weave", chain)
            assert run("ip", "netns", "exec", upgraded, *listing) == run("ip", "netns", "exec", new, *listing)
        assert within(upgraded, rules.count_dropped) == 7
        run("ip", "netns", "exec", upgraded, "nft", "flush chain inet weave from_bridges")
        assert within(upgraded, rules.restore_missing) == ("chain inet weave from_bridges",)
        within(upgraded, remove_rules)
        assert "weave" not in run("ip", "netns", "exec", upgraded, "nft", "list", "ruleset")


@pytest.mark.parametrize(("bridge", "is_refused"), [("br-lan", False), ("br-04a0d5769ff9", True)])
def test_only_bridges_that_docker_has_named_are_refused_and_counted(site: Site, bridge: str, is_refused: bool) -> None:
    with bridged(site, bridge) as client, contextlib.ExitStack() as undo:
        undo.callback(within, site.host, lambda: site.rules.update_plan(docker=None))
        docker = DockerBridge("docker0", "172.17.0.1", within(site.host, list_network_bridges))
        within(site.host, lambda: site.rules.update_plan(docker=docker))
        before = within(site.host, site.rules.count_unrouted)
        output = run("ip", "netns", "exec", client.container, "ping", "-c1", "-W1", "10.32.0.9", check=False)
        assert (" 0 received" in output) == is_refused
        assert within(site.host, site.rules.count_unrouted) - before == is_refused


def test_route_from_admits_a_network_of_docker(site: Site) -> None:
    with bridged(site, "br-04a0d5769ff9") as docker, contextlib.ExitStack() as undo:
        undo.callback(within, site.host, lambda: site.rules.update_plan(docker=None, route_from=None))
        changes = {
            "docker": DockerBridge("docker0", "172.17.0.1", ("br-04a0d5769ff9",)),
            "route_from": (IPv4Network("172.30.1.0/24"),),
        }
        within(site.host, lambda: site.rules.update_plan(**changes))
        assert find_reachable_ports(docker, site.container, "10.32.0.9", socket.SOCK_STREAM, (81,)) == {81}


@pytest.mark.parametrize("bridge", ["docker0", "docker_gwbridge", "br-04a0d5769ff9"])
def test_only_published_ports_connect_dockers_bridges_and_the_overlay(site: Site, bridge: str) -> None:
    nft, stream = ("ip", "netns", "exec", site.host, "nft"), socket.SOCK_STREAM
    with bridged(site, bridge) as docker, contextlib.ExitStack() as undo:
        undo.callback(within, site.host, lambda: site.rules.update_plan(docker=None))
        within(
            site.host,
            lambda: site.rules.update_plan(docker=DockerBridge("docker0", "172.30.1.1", list_network_bridges())),
        )
        run(*nft, "add table ip ports; add chain ip ports pre { type nat hook prerouting priority dstnat ; }")
        undo.callback(run, *nft, "delete table ip ports")
        run(
            *nft,
            f"add rule ip ports pre ip daddr {HERE[0]} dnat to tcp dport map {{ 81 : 10.32.0.9, 82 : 172.30.1.2 }}",
        )
        assert find_reachable_ports(docker, site.container, HERE[0], stream, (81,)) == {81}
        assert find_reachable_ports(site, docker.container, HERE[0], stream, (82,)) == {82}
        assert " 0 received" in run(
            "ip", "netns", "exec", docker.container, "ping", "-c1", "-W1", "10.32.0.9", check=False
        )
