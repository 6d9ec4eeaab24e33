"""The flow cache between real routers: what it must keep, when it lets go of a flow, and its life cycle."""

import contextlib
import os
import re
import select
import socket
import struct
import time
from collections.abc import Iterator
from socket import SOCK_DGRAM, SOCK_STREAM, if_nametoindex
from typing import NamedTuple

import pytest

from fastdp.offload_filters import detach_offload
from lab.net import inside, run
from lab.router import wait_until
from linux.bpf import tcx
from tests.conntrack import read_timeouts
from tests.e2e.cached_flows import SERVICE, TIMEOUT_S, Container, Flow, Mesh, cached_mesh, transfer
from tests.namespaces import within
from tests.weave_py.router.cni.plugin import CONFLIST, Plugin
from weave_py.hosts.docker.endpoint import KernelEndpoints
from weave_py.policy.kernel import flows
from weave_py.router.bridge.ports.attach import detach
from weave_py.router.bridge.ports.docker_port import derive_port_name
from weave_py.router.bridge.tap import TAP_NAME
from weave_py.router.daemon.hand_back import hand_back

KERNEL = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
LIBERAL = "net.netfilter.nf_conntrack_tcp_be_liberal"
TIMEOUT = "net.netfilter.nf_conntrack_tcp_timeout_"


class Site(NamedTuple):
    """`client` and `near` are on host 1, and `far` is on host 2."""

    mesh: Mesh
    client: Container
    near: Container
    far: Container


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with cached_mesh() as mesh:
        yield Site(mesh, mesh.add_container(1), mesh.add_container(1), mesh.add_container(2))


def is_blocked(flow: Flow) -> bool:
    """Return whether a burst of datagrams is lost. Repeated calls keep a cached flow in use."""
    for _ in range(10):
        flow.client.send(b"blocked?")
    blocked = True
    while select.select([flow.server], [], [], 0.05)[0]:
        blocked = not flow.server.recv(100)
    return blocked


def reset(sock: socket.socket) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()


def has_programs(mesh: Mesh, device: str) -> bool:
    """Return whether an interface of host 1 has a program of the flow cache, and remove it."""
    return within(mesh.testbed.underlay.host(1).namespace, lambda: detach_offload(socket.if_nametoindex(device)))


def add_pod(mesh: Mesh, **capabilities: object) -> Container:
    """Add a pod to host 1."""
    directory, namespace = mesh.testbed.directory / "h1", mesh.testbed.underlay.container(next(mesh.numbers))
    plugin = Plugin(directory, directory / "weaver.sock", directory / "cni")
    result = plugin.add(namespace, namespace, configuration={**CONFLIST, "runtimeConfig": capabilities})
    address = result["ips"][0]["address"].partition("/")[0]
    return Container(1, namespace, result["interfaces"][1]["name"], {4: address})


# --- what the cache keeps ---


@pytest.mark.gate
@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("kind", [SOCK_STREAM, SOCK_DGRAM], ids=["tcp", "udp"])
def test_service_with_port_translation_is_cached_with_correct_checksums(site: Site, kind: int, version: int) -> None:
    mesh, client, *servers = site
    # The sender computes the checksums and the receiver verifies them, so the cache has to update them.
    for container in (client, *servers):
        run(*inside(container.namespace, "ethtool", "-K", "ethwe", "tx", "off", "rx", "off"))
    try:
        for server in servers:
            mesh.await_cached(mesh.connect(client, server, kind, version, nat=True))
    finally:
        for container in (client, *servers):
            run(*inside(container.namespace, "ethtool", "-K", "ethwe", "tx", "on", "rx", "on"))


def test_renewals_neither_duplicate_nor_reorder_datagrams(site: Site) -> None:
    mesh, client, *servers = site
    streams = [mesh.connect(client, server, SOCK_DGRAM, nat=True) for server in servers]
    for flow in streams:
        mesh.await_cached(flow)

    def stays_in_order() -> bool:
        """A lease that runs out on a busy machine may reorder datagrams, but nothing may duplicate one."""
        in_order, renewals = True, mesh.report(1)["Counts"]["renewals"]
        while mesh.report(1)["Counts"]["renewals"] < renewals + 6:
            for flow in streams * 50:
                sent = [bytes([number]) for number in range(16)]
                for datagram in sent:
                    flow.client.send(datagram)
                received = [flow.server.recv(9) for _ in sent]
                assert sorted(received) == sent
                in_order &= received == sent
            assert time.monotonic() < deadline, "leases are not renewed"
        return in_order

    deadline = time.monotonic() + 10 * TIMEOUT_S
    wait_until("datagrams stay in order through six renewals", stays_in_order, TIMEOUT_S)
    assert not select.select([flow.server for flow in streams], [], [], 0)[0]


@pytest.mark.gate
def test_pod_cannot_send_into_the_cached_flow_of_another(site: Site) -> None:
    mesh, victim, intruder = site.mesh, add_pod(site.mesh), add_pod(site.mesh)
    flow, own = (mesh.connect(pod, site.far, SOCK_DGRAM) for pod in (victim, intruder))
    with intruder.open_socket(SOCK_DGRAM) as forger:
        forger.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
        forger.bind(flow.client.getsockname())
        mesh.await_cached(own)
        mesh.await_cached(flow)
        for _ in range(5):
            forger.sendto(b"forged", flow.server.getsockname())
            flow.echo()
    ports = mesh.testbed.routers[1].report()["CNI"]["Guards"]["Ports"]
    assert [port["Dropped"]["ipv4"] for port in ports if port["Port"] == intruder.port] == [5]


def test_pool_keeps_its_leases_while_pods_policies_and_services_change() -> None:
    with cached_mesh() as mesh:
        client, server = add_pod(mesh), mesh.add_container(2)
        pool = [mesh.connect(client, server, SOCK_STREAM) for _ in range(20)]
        mesh.execute(1, "iptables-nft", "-t", "nat", "-A", "PREROUTING", "-d", "10.96.0.9", "-j", "ACCEPT")

        def count_misses() -> int:
            return sum(mesh.report(host)["Counts"]["misses"] for host in (1, 2))

        def stays_cached() -> bool:
            for flow in pool:
                flow.echo(5)
            before, pod = count_misses(), add_pod(mesh)
            wait_until("the pod is served", lambda: pod.port in mesh.report(1)["Ports"], TIMEOUT_S)
            mesh.execute(1, "nft", f"add table inet weave_npc; add chain inet weave_npc {pod.port}")
            mesh.execute(1, "iptables-nft", "-t", "nat", "-A", "PREROUTING", "-d", "10.96.0.9", "-j", "ACCEPT")
            mesh.execute(1, "ip", "link", "del", pod.port)
            wait_until("the pod is forgotten", lambda: pod.port not in mesh.report(1)["Ports"], TIMEOUT_S)
            time.sleep(2)  # longer than a short lease
            for flow in pool:
                flow.echo()
            return count_misses() == before

        # The routers' own start still ends leases. After it, every round must be clean.
        wait_until("no segment takes the full path", stays_cached, TIMEOUT_S)
        assert [stays_cached() for _ in range(4)] == [True] * 4


# --- when the cache lets go ---


@pytest.mark.gate
def test_foreign_drop_rule_stops_a_cached_flow(site: Site) -> None:
    mesh = site.mesh
    for server in (site.near, site.far):
        flow = mesh.connect(site.client, server, SOCK_DGRAM)
        mesh.await_cached(flow)
        mesh.execute(server.host, "nft", f"add rule inet test foreign udp dport {flow.server.getsockname()[1]} drop")
        wait_until("the rule takes effect", lambda: is_blocked(flow), TIMEOUT_S, 0)  # noqa: B023


@pytest.mark.gate
def test_policy_change_invalidates_flows_and_ends_a_denied_one(site: Site) -> None:
    mesh = site.mesh
    flow = mesh.connect(site.client, site.far, SOCK_DGRAM)
    mesh.await_cached(flow)
    port, misses = flow.server.getsockname()[1], mesh.report(2)["Counts"]["misses"]
    rules = f"ct state established accept; udp dport {port} drop"
    chain = f"chain ingress {{ type filter hook forward priority -4; {rules}; }}"
    mesh.execute(2, "nft", f"table inet weave_npc {{ {chain}; }}")

    def has_missed() -> bool:
        flow.echo()
        return bool(mesh.report(2)["Counts"]["misses"] > misses)

    # A flow in constant use is renewed by copies, and misses only if it is invalidated.
    wait_until("the flow is examined again", has_missed, TIMEOUT_S, 0.02)
    host = mesh.testbed.underlay.host(2).namespace
    tracked = within(host, lambda: flows.list_tracked_flows([socket.inet_aton(site.far.addresses[4])]))
    within(host, lambda: flows.replace_ended([one.connection for one in tracked if one.flow.port == port]))
    wait_until("the flow ends", lambda: is_blocked(flow), TIMEOUT_S, 0)


def test_flow_follows_an_address_to_another_container_and_host(site: Site) -> None:
    mesh, first = site.mesh, site.mesh.add_container(1)
    flow, address, owner = mesh.connect(site.client, first, SOCK_DGRAM), first.addresses[4], first
    for successor in (site.near, site.far):
        mesh.await_cached(flow)
        run("ip", "-n", owner.namespace, "addr", "del", f"{address}/12", "dev", "ethwe")
        run("ip", "-n", successor.namespace, "addr", "add", f"{address}/12", "dev", "ethwe")
        server = mesh.sockets.enter_context(successor.open_socket(SOCK_DGRAM))
        server.bind(flow.server.getsockname())
        server.connect(flow.client.getsockname())
        flow, owner = Flow(flow.client, server), successor
        wait_until("datagrams reach the new owner", lambda: not is_blocked(flow), TIMEOUT_S, 0)  # noqa: B023
    mesh.await_cached(flow)
    within(mesh.testbed.underlay.host(1).namespace, lambda: detach(first.namespace))
    wait_until("the removed port is forgotten", lambda: first.port not in mesh.report(1)["Ports"], TIMEOUT_S)


@pytest.mark.parametrize(
    ("change", "undo", "reason"),
    [
        (
            "tc qdisc add dev {} root tbf rate 1gbit burst 1m latency 1s",
            "tc qdisc del dev {} root",
            "it has the qdisc tbf",
        ),
        (
            "tc filter add dev {} egress prio 9 protocol all u32 match u32 0 0",
            "tc filter del dev {} egress prio 9",
            "it has the tc filter u32",
        ),
        (
            "tc filter add dev {} ingress prio 9 protocol all u32 match u32 0 0",
            "tc filter del dev {} ingress prio 9",
            "it has the tc filter u32",
        ),
        ("ip link set {} alias weave-bypass", "ip link set {} alias other", "it bypasses the bridge"),
    ],
    ids=["qdisc", "egress-filter", "ingress-filter", "bypass"],
)
def test_port_keeps_the_full_path_while_it_has_an_obstacle(site: Site, change: str, undo: str, reason: str) -> None:
    mesh, port = site.mesh, site.near.port
    flow = mesh.connect(site.client, site.near, SOCK_DGRAM)
    mesh.await_cached(flow)
    mesh.execute(1, "tc", "qdisc", "replace", "dev", port, "clsact")
    mesh.execute(1, *change.format(port).split())
    wait_until("the port is excluded", lambda: mesh.report(1)["UncachedPorts"].get(port) == reason, TIMEOUT_S)
    assert mesh.count_full_path(flow, 1) >= 100
    assert f"Uncached port: {port}: {reason}\n" in mesh.testbed.routers[1].get("/status/flow-cache")
    mesh.execute(1, *undo.format(port).split())
    mesh.await_cached(flow)


@pytest.mark.skipif(KERNEL < (6, 6), reason="the kernel has no tcx: use Linux 6.6")
def test_cached_port_has_no_tcx_program_until_its_qdisc_makes_room_for_an_ingress_qdisc(site: Site) -> None:
    """The kernel would wait for two RCU grace periods when it removes the port."""
    mesh, container = site.mesh, site.mesh.add_container(1)
    flow = mesh.connect(site.client, container, SOCK_DGRAM)

    def count_tcx_programs() -> int:
        return sum(len(tcx.list_programs(if_nametoindex(container.port), way)) for way in ("ingress", "egress"))

    host = mesh.testbed.underlay.host(1).namespace
    mesh.await_cached(flow)
    wait_until("the port has only filters", lambda: within(host, count_tcx_programs) == 0, TIMEOUT_S)
    mesh.execute(1, "tc", "qdisc", "del", "dev", container.port, "clsact")
    wait_until("the port has tcx programs", lambda: within(host, count_tcx_programs) == 2, TIMEOUT_S)
    mesh.await_cached(flow)
    mesh.execute(1, "tc", "qdisc", "add", "dev", container.port, "ingress")
    wait_until("the port is excluded", lambda: container.port in mesh.report(1)["UncachedPorts"], TIMEOUT_S)
    assert mesh.count_full_path(flow, 1) >= 100


def test_first_container_loses_no_datagram_when_its_port_gets_tc_filters() -> None:
    """Without CAP_SYS_ADMIN the routers cannot use tcx, as before Linux 6.6."""
    with cached_mesh(without=["sys_admin"]) as mesh:
        client = mesh.add_container(2)
        container = mesh.add_container(1)
        flow = mesh.connect(client, container, SOCK_DGRAM)

        def is_cached_after_echoes() -> bool:
            flow.echo(2000)
            return container.port in mesh.report(1)["Ports"]

        wait_until("the port is cached", is_cached_after_echoes, TIMEOUT_S, interval=0)


def test_docker_port_and_tap_have_the_qdisc_for_tc_filters_before_a_container_starts() -> None:
    with cached_mesh(without=["sys_admin"]) as mesh:
        host = mesh.testbed.underlay.host(1).namespace
        within(host, lambda: KernelEndpoints("weave").create("network", "endpoint", "10.47.0.1/12", ""))
        for device in (derive_port_name("endpoint"), TAP_NAME):
            assert "clsact" in mesh.execute(1, "tc", "qdisc", "show", "dev", device)


def test_port_gets_no_qdisc_while_the_cache_is_off() -> None:
    with cached_mesh("off", without=["sys_admin"]) as mesh:
        assert "clsact" not in mesh.execute(1, "tc", "qdisc", "show", "dev", mesh.add_container(1).port)


def test_pod_with_a_bandwidth_limit_keeps_the_full_path(site: Site) -> None:
    mesh, pod = site.mesh, add_pod(site.mesh, bandwidth={"ingressRate": 100_000_000})
    wait_until("the port is excluded", lambda: pod.port in mesh.report(1)["UncachedPorts"], TIMEOUT_S)
    assert mesh.count_full_path(mesh.connect(site.far, pod, SOCK_DGRAM), 1) >= 100


def test_port_is_served_only_while_it_is_on_the_bridge(site: Site) -> None:
    mesh, moved = site.mesh, site.mesh.add_container(1)
    flow = mesh.connect(site.client, moved, SOCK_DGRAM)
    mesh.await_cached(flow)
    mesh.execute(1, "ip", "link", "add", "other", "type", "bridge")
    mesh.execute(1, "ip", "link", "set", moved.port, "master", "other")
    wait_until("the port is released", lambda: moved.port not in mesh.report(1)["Ports"], TIMEOUT_S)
    assert not has_programs(mesh, moved.port) and is_blocked(flow)
    mesh.execute(1, "ip", "link", "set", moved.port, "master", "weave")
    mesh.await_cached(flow)


# --- TCP under conntrack ---


def test_ended_connections_are_noticed_and_their_entries_expire_soon(site: Site) -> None:
    mesh, ports = site.mesh, []
    idle = mesh.connect(site.client, site.far, SOCK_STREAM, nat=True)
    for abort in (False, True):
        for server_first in (False, True):
            flow = mesh.connect(site.client, site.far, SOCK_STREAM, nat=True)
            ports.append(flow.client.getsockname()[1])
            mesh.await_cached(flow)
            transfer(flow.client, flow.server, 4)
            transfer(flow.server, flow.client, 4)
            first, second = (flow.server, flow.client) if server_first else (flow.client, flow.server)
            (reset if abort else socket.socket.close)(first)
            with pytest.raises(ConnectionResetError) if abort else contextlib.nullcontext():
                assert second.recv(1) == b""
            second.close()

    def expire_soon() -> bool:
        timeouts = [read_timeouts(host.namespace) for host in mesh.testbed.underlay.hosts.values()]
        return all(by_port.get(port, 0) <= 120 for by_port in timeouts for port in ports)

    wait_until("no entry is kept for more than two minutes", expire_soon, TIMEOUT_S)
    idle.echo()


def test_ftp_helper_translates_every_reply_of_a_service(site: Site) -> None:
    mesh, server = site.mesh, site.far.addresses[4]
    rules = f"""table ip ftp {{
        ct helper ftp {{ type "ftp" protocol tcp; }}
        chain assign {{ type filter hook prerouting priority 0; tcp dport 21 ct helper set "ftp"; }}
        chain service {{ type nat hook prerouting priority -101; tcp dport 21 dnat to {server}; }}
    }}"""
    run(*inside(mesh.testbed.underlay.host(1).namespace, "nft", "-f", "-"), stdin=rules)
    mesh.sockets.callback(mesh.execute, 1, "nft", "delete table ip ftp")
    # A notification spares the test the wait for the periodic check.
    mesh.execute(1, "ip", "link", "set", site.client.port, "alias", "ftp")
    wait_until("the router has seen the helper", lambda: "chain helpers" in mesh.execute(1, "nft", "list chains"), 30)
    with site.far.open_socket(SOCK_STREAM) as listener, site.client.open_socket(SOCK_STREAM) as client:
        listener.bind(("", 21))
        listener.listen()
        client.connect((SERVICE[4], 21))
        with listener.accept()[0] as control:
            control.send(b"220 ready\r\n")
            assert client.recv(99)
            for port in range(1, 6):
                control.send(f"227 Entering Passive Mode ({server.replace('.', ',')},200,{port})\r\n".encode())
                assert f"({SERVICE[4].replace('.', ',')},".encode() in client.recv(99)


def test_service_connection_carries_10_gb_and_its_reset_arrives(site: Site) -> None:
    flow = site.mesh.connect(site.client, site.far, SOCK_STREAM, nat=True)
    site.mesh.await_cached(flow)
    # The last sequence number is more than 2 GB ahead of the first, modulo 4 GB.
    transfer(flow.server, flow.client, 11_000)
    time.sleep(1.5)
    flow.echo()
    reset(flow.server)
    with pytest.raises(ConnectionResetError):
        flow.client.recv(1)


# --- life cycle ---


def test_connections_survive_every_change_of_mode_and_reset_restores_the_host() -> None:
    with cached_mesh("auto") as mesh:
        client, server = mesh.add_container(1), mesh.add_container(2)

        def restart(host: int, mode: str) -> None:
            mesh.testbed.routers[host].stop()
            mesh.start(host, mode)
            mesh.await_links()

        # The UDP flow is idle during the restarts, and only its conntrack entry translates it.
        for timeout in ("udp_timeout", "udp_timeout_stream"):
            mesh.execute(1, "sysctl", "-qw", f"net.netfilter.nf_conntrack_{timeout}=3600")
        older, datagrams = (mesh.connect(client, server, kind, nat=True) for kind in (SOCK_STREAM, SOCK_DGRAM))
        mesh.await_cached(datagrams)
        assert mesh.count_full_path(older, 1) >= 100 and LIBERAL in mesh.report(1)["TCPProblem"]
        assert 'weave_flow_cache_enabled{protocol="tcp"} 0.0' in mesh.testbed.routers[1].get("/metrics")

        for host in (1, 2):
            restart(host, "on")
        wait_until("TCP is cached", lambda: all("tcp" in mesh.report(host)["Protocols"] for host in (1, 2)), TIMEOUT_S)
        assert f"changed {LIBERAL} from 0 to 1" in mesh.testbed.routers[1].log
        newer = mesh.connect(client, server, SOCK_STREAM, nat=True)
        mesh.await_cached(newer)
        mesh.await_cached(older)

        mesh.testbed.routers[1].stop(kill=True)
        wait_until("the cache ends without its router", lambda: mesh.count_full_path(newer, 1) >= 100, TIMEOUT_S)
        mesh.start(1, "auto")
        mesh.await_links()
        mesh.await_cached(newer)
        assert mesh.report(1)["PreviousSysctls"][LIBERAL] == 0

        mesh.testbed.routers[2].stop()
        handed_back = within(mesh.testbed.underlay.host(2).namespace, lambda: hand_back("weave"))
        assert f"removed the flow cache of {server.port}" in handed_back
        assert "chain" not in mesh.execute(2, "nft", "list table inet weave_flow_cache")
        mesh.start(2, "off")

        restart(1, "off")
        for device in (client.port, "weave", "vethwe-sleeve"):
            assert not has_programs(mesh, device)
        assert all(mesh.count_full_path(flow, 1) >= 100 for flow in (older, newer, datagrams))

        router = mesh.testbed.routers[1]
        router.stop()
        router.weave("reset", "--force", "--db-prefix", str(router.directory / "weave"))
        assert mesh.execute(1, "sysctl", "-n", LIBERAL) == "0\n" and "weave" not in mesh.execute(
            1, "nft", "list tables"
        )
