"""Joins two clusters with equal pod ranges, one behind NAT, as docs/clusters/tutorial.md says, and checks more.

The nodes of east have a password, and those of west have none.
"""

import base64
import contextlib
import gzip
import json
import os
import re
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest

from lab.kubernetes import gateways
from lab.kubernetes.artifacts import IMAGE, REGISTRY
from lab.kubernetes.cluster import SYSTEM, TIMEOUT_S, Cluster
from lab.kubernetes.cluster_set import ClusterSet
from lab.kubernetes.pods import ECHO_PORT, HTTP_PORT, Pod, format_url
from lab.kubernetes.product import DAEMONSET, await_network
from lab.kubernetes.settings import API_PORT
from lab.kubernetes.sites import DOMAIN, NAMESPACE, Site, prepare_sites
from lab.router import wait_until
from linux.netns import run_in_namespace
from tests.kubernetes.tutorial import TutorialReader
from weave_py.kubernetes.clusters.token import decode_token
from weave_py.router.flow_cache.conntrack_rules import TABLE as FLOW_CACHE_TABLE

PAGE = "clusters/tutorial.md"
# Addresses of pods and Services; the IPv6 aliases, which the page's clusters lack; counts and ages of flows.
_VARYING = r"(?<=248\.)\d+\.\d+\.\d+(?![\d/])|\b10(\.\d+){3}|,? ?fd[0-9a-f:]+/\d+|\d+ +\d+[sm] ago"
_MARK = b"plaintext between clusters"
_METRICS_PORT, _KUBELET_PORT = 6782, 10250
_ETH_P_ALL = 3
# What Kubernetes itself creates or renames while the test runs.
_TRANSIENT = re.compile(
    r"^(event|componentstatus|ipaddress|flowschema|prioritylevel)|/coredns-|^pod/weave-net-|^controllerrevision"
)


@pytest.mark.timeout(1800)
def test_two_clusters_join_as_the_page_says(cluster_set: ClusterSet, tmp_path: Path) -> None:
    west, east = sites = prepare_sites(cluster_set.clusters, encrypted=("east",))
    assert all(ip_address(site.near.addresses[0]) in ip_network("10.32.0.0/12") for site in sites)
    for site in sites:
        _check_feature_is_absent(site.cluster)
    before = [_take_inventory(site.cluster) for site in sites]

    reader = TutorialReader(PAGE, cluster_set.run, tmp_path, _VARYING)
    reader.follow_sections(until="Check the state")
    token = reader.variables["token"]
    with _capture_packets(cluster_set, east.name) as packets:
        for client, server in ((east, west), (west, east)):
            _check_traffic(client, server)
    _check_encryption(cluster_set, packets, east, west)
    for client, server in ((east, west), (west, east)):
        _check_nodes_are_closed(client, server)
    _check_names(west, east)
    _check_withdrawal(cluster_set, west, east)
    for site in sites:
        _check_token_is_hidden(site, token, tmp_path)
    for site in sites:
        _check_node_failure(site, east, west)
    _check_upgrade(west, east)

    reader.follow_sections(until="Remove a cluster")
    alias = west.list_aliases(west.near)[0]
    wait_until("east is locked out", lambda: not east.near.fetch(alias), TIMEOUT_S)
    for site in sites:
        site.cluster.kubectl("delete", "serviceexports", "--all", "--namespace", NAMESPACE)
    reader.follow_sections(until="Leave")
    assert not reader.list_remaining_sections()
    for site, inventory in zip(sites, before, strict=True):
        _check_nothing_remains(site.cluster, inventory)
        _check_feature_is_absent(site.cluster)
        assert not _find_secrets(token, _read_logs(site.cluster))


def _list_rights(cluster: Cluster, account: str) -> set[str]:
    user = f"--as=system:serviceaccount:{SYSTEM}:{account}"
    lines = cluster.kubectl("auth", "can-i", "--list", "--no-headers", f"--namespace={SYSTEM}", user).splitlines()
    return {" ".join(line.split()) for line in lines}


def _check_feature_is_absent(cluster: Cluster) -> None:
    assert not cluster.list_objects("pods,deployments", gateways.SELECTOR)
    assert _list_rights(cluster, "weave-gateway") == _list_rights(cluster, "nobody")
    rights = _list_rights(cluster, "weave-net") - _list_rights(cluster, "nobody")
    assert rights and not [right for right in rights if re.search("weave-clusters|weave-gateway|multicluster", right)]


def _take_inventory(cluster: Cluster) -> set[str]:
    """Return a line for each object, right of the routers, line of the Corefile, and route and rule of a node."""
    kinds = cluster.kubectl("api-resources", "--verbs=list", "-o=name").split()
    wanted = ",".join(kind for kind in kinds if not _TRANSIENT.search(kind))
    objects = cluster.kubectl("get", wanted, "--all-namespaces", "-o=name").split()
    lines = {name for name in objects if not _TRANSIENT.search(name)} | _list_rights(cluster, "weave-net")
    lines.update(cluster.get_object("configmap", "coredns")["data"]["Corefile"].splitlines())
    lines.add(json.dumps(cluster.get_object("deployment", "coredns")["spec"]["strategy"]))
    for node in cluster.nodes:
        routes = [node.run("ip", family, *what) for family in ("-4", "-6") for what in (["route"], ["rule"])]
        tables = [line for line in node.run("nft", "list", "tables").splitlines() if "weave" in line]
        # After a router's restart, the flow cache's table lists the connections of that moment.
        stable = [table for table in tables if not table.endswith(FLOW_CACHE_TABLE)]
        rules = [node.run("nft", "--stateless", "--terse", f"list {table}") for table in stable]
        own = "".join(routes + rules).splitlines()
        lines.update(f"{node.name}: {line.strip()}" for line in own if not line.startswith("fe80::"))
    return lines


def _check_nothing_remains(cluster: Cluster, before: set[str]) -> None:
    cluster.kubectl("delete", "services,endpointslices", "--namespace", NAMESPACE, "--selector=!weave.works/imported")
    difference: list[str] = []

    def is_as_before() -> bool:
        now = _take_inventory(cluster)
        difference[:] = [*(f"+ {line}" for line in now - before), *(f"- {line}" for line in before - now)]
        return not difference

    try:
        wait_until("the cluster is as before", is_as_before, TIMEOUT_S / 3, interval=2)
    finally:
        print(*sorted(difference), sep="\n")
    for node in cluster.nodes:
        # Single addresses of an alias stay in the sets of recent flows until they expire.
        assert not re.findall(r".*\b248\.\d+\.0\.0[/-].*", node.run("nft", "list", "ruleset"))


def _check_traffic(client: Site, server: Site) -> None:
    """Both nodes reach the other cluster in both families, under their aliases, and with packets of any size."""
    for source, target in ((client.near, server.far), (client.far, server.near)):
        for own, alias in zip(client.list_aliases(source), server.list_aliases(target), strict=True):
            assert own not in source.addresses
            wait_until(f"{source.name} reaches {alias}", partial(_answers, source, alias, f"{target.name} {own}"), 60)
            _check_path_mtu(source, alias)
            for size in (100, 4000):
                wait_until(f"an echo of {size} bytes from {alias}", partial(_echoes_datagram, source, alias, size), 60)
            with _connect(source, alias) as connection:
                _exchange_bytes(connection, (_MARK + os.urandom(1000)) * 4000)


def _answers(client: Pod, host: str, expected: str) -> bool:
    return client.fetch(host).startswith(expected)


def _ping(source: Pod, address: str, size: int = 100) -> str:
    """Send one echo request of this IP length that must not be fragmented, and return the output of `ping`."""
    payload = size - (48 if ":" in address else 28)
    return source.run("sh", "-c", f"ping -n -c1 -W2 -Mdo -s{payload} {address} 2>&1", check=False)


def _check_path_mtu(source: Pod, alias: str) -> None:
    """A packet of the pod's MTU passes, or an ICMP error teaches the pod a size that does."""
    own_mtu = json.loads(source.run("ip", "-json", "link", "show", "eth0"))[0]["mtu"]

    def passes_largest_packet() -> bool:
        learned = re.search(r"mtu (\d+)", source.run("ip", "route", "get", alias))
        return " 1 received" in _ping(source, alias, int(learned[1]) if learned else own_mtu)

    wait_until(f"{source.name} has the path MTU to {alias}", passes_largest_packet, 60)


def _echoes_datagram(source: Pod, address: str, size: int) -> bool:
    payload = _MARK.ljust(size, b".")
    with source.open_socket(socket.SOCK_DGRAM, address) as udp, contextlib.suppress(OSError):
        udp.settimeout(2)
        udp.connect((address, ECHO_PORT))
        udp.send(payload)
        return udp.recv(size) == payload
    return False


@contextlib.contextmanager
def _connect(source: Pod, address: str) -> Iterator[socket.socket]:
    with source.open_socket(socket.SOCK_STREAM, address) as connection:
        connection.settimeout(TIMEOUT_S)
        connection.connect((address, ECHO_PORT))
        yield connection


def _exchange_bytes(connection: socket.socket, payload: bytes) -> None:
    with ThreadPoolExecutor(1) as pool, connection.makefile("rb") as answers:
        sending = pool.submit(connection.sendall, payload)
        is_intact = answers.read(len(payload)) == payload
        sending.result()
    assert is_intact


@contextlib.contextmanager
def _capture_packets(cluster_set: ClusterSet, site: str) -> Iterator[list[bytes]]:
    """Collect the IP packets on a site's link to the router."""
    packets: list[bytes] = []
    stopped = threading.Event()

    def receive_packets() -> None:
        while not stopped.is_set():
            with contextlib.suppress(TimeoutError):
                packets.append(capture.recv(1 << 17))

    open_socket = partial(socket.socket, socket.AF_PACKET, socket.SOCK_DGRAM)
    with run_in_namespace(f"/proc/{cluster_set.router.pid}/ns/net", open_socket) as capture:
        capture.bind((site, _ETH_P_ALL))
        capture.settimeout(0.2)
        receiver = threading.Thread(target=receive_packets)
        receiver.start()
        try:
            yield packets
        finally:
            stopped.set()
            receiver.join()


def _check_encryption(cluster_set: ClusterSet, packets: list[bytes], east: Site, west: Site) -> None:
    assert sum(map(len, packets)) > 1_000_000
    assert not any(_MARK in packet for packet in packets)
    aliases = {ip_address(site.list_aliases(site.near)[0]).packed for site in (east, west)}
    assert not any(aliases & {packet[12:16], packet[16:20]} for packet in packets if packet[0] >> 4 == 4)

    def is_mark_captured() -> bool:
        _echoes_datagram(east.near, west.cluster.nodes[0].addresses[0], 100)
        return any(_MARK in packet for packet in plain)

    with _capture_packets(cluster_set, east.name) as plain:
        wait_until("the capture shows a datagram that bypasses the gateways", is_mark_captured, TIMEOUT_S)


def _check_nodes_are_closed(client: Site, server: Site) -> None:
    """The nodes and the gateway have addresses in the pod range. They answer there, but only to their own cluster."""
    targets = [(gateways.await_active_gateway(server.cluster).addresses[0], _METRICS_PORT)]
    for node in server.cluster.list_objects("nodes"):
        addresses = node["metadata"]["annotations"]["weave.works/bridge-addresses"].split(",")
        targets += [(address, _KUBELET_PORT) for address in addresses]

    def accepts_connection(source: Pod, address: str, port: int) -> bool:
        with source.open_socket(socket.SOCK_STREAM, address) as connection:
            connection.settimeout(2)
            return connection.connect_ex((address, port)) == 0

    def check_target(address: str, port: int) -> None:
        wait_until(format_url(address, port), partial(accepts_connection, server.near, address, port), TIMEOUT_S)
        alias = gateways.translate_address(server.cluster, address)
        assert not accepts_connection(client.near, alias, port), format_url(alias, port)
        assert " 0 received" in _ping(client.near, alias), alias

    with ThreadPoolExecutor(len(targets)) as pool:
        list(pool.map(check_target, *zip(*targets, strict=True)))


def _query_records(client: Pod, name: str, kind: str) -> list[str]:
    return client.run("dig", "+short", "+time=2", name, kind, check=False).splitlines()


def _await_records(client: Pod, name: str, kind: str, expected: set[str]) -> None:
    """Wait until CoreDNS has these records, SRV records without priority and weight."""

    def has_records() -> bool:
        return {line.split(maxsplit=2)[-1] for line in _query_records(client, name, kind)} == expected

    wait_until(f"{name} {kind} is {expected}", has_records, TIMEOUT_S, interval=0.5)


def _check_names(west: Site, east: Site) -> None:
    """Both clusters export `both` and `headless`. A pod has its own address in its cluster, and its alias elsewhere."""
    for site in (west, east):
        gateways.export_service(site.cluster, NAMESPACE, "both", "near")
        gateways.export_service(site.cluster, NAMESPACE, "headless", "near", clusterIP="None")
    hosts = {site.name: f"{site.near.name}.{site.name}.headless.{DOMAIN}." for site in (west, east)}
    for own, other in ((west, east), (east, west)):
        client = own.far
        for kind, local, alias in zip(("A", "AAAA"), own.near.addresses, other.list_aliases(other.near), strict=True):
            _await_records(client, f"headless.{DOMAIN}", kind, {local, alias})
            _await_records(client, hosts[other.name], kind, {alias})
        _await_records(client, f"_http._tcp.headless.{DOMAIN}", "SRV", {f"{HTTP_PORT} {h}" for h in hosts.values()})
        pointer, name = ip_address(own.near.addresses[0]).reverse_pointer, f"{own.near.name}.headless.{NAMESPACE}"
        assert {line for line in _query_records(client, pointer, "PTR") if "headless" in line} == {
            f"{name}.svc.cluster.local."
        }
        pointer = ip_address(other.list_aliases(other.near)[0]).reverse_pointer
        assert "status: " in client.run("dig", pointer, "PTR")
        _await_records(client, f"_echo._udp.both.{DOMAIN}", "SRV", {f"{ECHO_PORT} both.{DOMAIN}."})
        addresses = own.cluster.get_object("serviceimport", "both", NAMESPACE)["spec"]["ips"]
        for kind, address in zip(("A", "AAAA"), addresses, strict=True):
            _await_records(client, f"both.{DOMAIN}", kind, {address})
            for site in (west, east):
                wait_until(f"{site.name} answers at {address}", partial(_answers, client, address, site.near.name), 60)


def _check_withdrawal(cluster_set: ClusterSet, west: Site, east: Site) -> None:
    """While the link is cut, a Service of both clusters answers from the client's own, and the tools report it."""

    def is_local_only(site: Site) -> bool:
        return all(_answers(site.far, f"both.{DOMAIN}", site.near.name) for _ in range(12))

    def has_endpoints(site: Site, source: Site) -> bool:
        return bool(gateways.list_imported_endpoints(site.cluster, NAMESPACE, "both", source.name))

    def reports_east(*command: str) -> bool:
        done = west.cluster.run("kubectl", "weave", *command)
        return done.returncode == 1 and bool(re.search("east.*reach", done.stdout))

    assert has_endpoints(west, east) and has_endpoints(east, west)
    cluster_set.cut_link(west.name, east.name)
    wait_until("the endpoints are withdrawn", lambda: not has_endpoints(west, east), TIMEOUT_S, interval=1)
    for site in (west, east):
        wait_until(f"only {site.name} answers", partial(is_local_only, site), TIMEOUT_S)
    _await_records(west.far, f"headless.{DOMAIN}", "A", {west.near.addresses[0]})
    # A member counts as faulty only after the time that a failover may take.
    for command in (("cluster", "status"), ("doctor",)):
        wait_until(f"{command[0]} reports east", partial(reports_east, *command), TIMEOUT_S, interval=1)
    cluster_set.heal_links()
    wait_until("east answers again", partial(_answers, west.far, f"both.{DOMAIN}", east.near.name), TIMEOUT_S)


def _check_node_failure(failing: Site, client: Site, server: Site) -> None:
    """TCP connections of both families outlive the node of the active gateway."""
    node = failing.cluster.nodes[1]
    gateways.move_gateway(failing.cluster, node)
    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(_connect(client.near, alias)) for alias in server.list_aliases(server.near)]
        for connection in connections:
            _exchange_bytes(connection, bytes(500_000))
        node.power_off()
        for connection in connections:
            _exchange_bytes(connection, bytes(500_000))
    wait_until("names resolve", partial(_answers, failing.near, f"both.{DOMAIN}", server.near.name), TIMEOUT_S)
    node.power_on()


def _check_upgrade(upgraded: Site, client: Site) -> None:
    """The gateways follow the routers' image, while a connection lasts. They may change nothing else of their own."""
    cluster, image = upgraded.cluster, f"{REGISTRY}/{IMAGE}"

    def list_images() -> set[str]:
        return {pod["spec"]["containers"][0]["image"] for pod in cluster.list_objects("pods", gateways.SELECTOR)}

    with _connect(client.near, upgraded.list_aliases(upgraded.near)[0]) as connection:
        cluster.kubectl("set", "image", DAEMONSET, f"--namespace={SYSTEM}", f"weave={image}")
        wait_until("the gateways have the routers' image", lambda: list_images() == {image}, TIMEOUT_S, interval=1)
        await_network(cluster)
        _exchange_bytes(connection, bytes(500_000))
    # `kubectl patch` would first read the Deployment, which the account may not.
    account = cluster.kubectl("create", "token", "weave-gateway", f"--namespace={SYSTEM}").strip()
    server = f"https://{cluster.settings.control_plane_addresses[0]}:{API_PORT}"
    refusal = cluster.run(
        *("curl", "--silent", "--cacert", str(cluster.kubeconfig.with_name("ca.crt")), "--request", "PATCH"),
        *("--oauth2-bearer", account, "--header", "Content-Type: application/strategic-merge-patch+json"),
        *("--data", json.dumps({"spec": {"template": {"spec": {"serviceAccountName": "default"}}}})),
        f"{server}/apis/apps/v1/namespaces/{SYSTEM}/deployments/weave-gateway?dryRun=All",
    )
    assert "a gateway may only copy the image" in refusal.stdout


def _find_secrets(token: str, texts: dict[str, bytes]) -> list[str]:
    """Return the names of the texts that contain the token, or its secret in a usual encoding."""
    secret = decode_token(token).secret
    encoded = [encode(secret).rstrip(b"=") for encode in (base64.b64encode, base64.urlsafe_b64encode)]
    forms = [token.encode(), secret, secret.hex().encode(), repr(secret)[2:-1].encode(), *encoded]
    return [name for name, text in texts.items() if any(form in text for form in forms)]


def _read_logs(cluster: Cluster) -> dict[str, bytes]:
    """Return the logs of the control plane, the nodes and their containers."""
    directory = cluster.enclosure.directory
    logs = {}
    for file in (*directory.glob("log/*"), *directory.glob("node*/var/log/pods/*/*/*.log")):
        with contextlib.suppress(FileNotFoundError):
            logs[str(file)] = file.read_bytes()
    return logs


def _check_token_is_hidden(site: Site, token: str, directory: Path) -> None:
    texts = _read_logs(site.cluster)
    assert any("weave-gateway" in name and text for name, text in texts.items())
    bundle = directory / f"{site.name}.tar.gz"
    site.cluster.kubectl("weave", "report", "--bundle", "-o", str(bundle))
    texts["bundle"] = gzip.decompress(bundle.read_bytes())
    assert b"248.16.0.0/12" in texts["bundle"]
    texts["objects"] = site.cluster.kubectl("get", "all,configmaps,events,leases", "-A", "-o=json").encode()
    assert not _find_secrets(token, texts)
    stored = site.cluster.get_object("secret", "weave-clusters")["data"]
    assert _find_secrets(token, {key: base64.b64decode(value) for key, value in stored.items()})
