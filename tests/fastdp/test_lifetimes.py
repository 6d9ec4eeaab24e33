"""How long lifetimes last, and which of them a change ends."""

import socket
import struct
from ipaddress import ip_address

import pytest

from lab.net import inside, run
from linux.nft.events import watch_tables
from tests.fastdp.offload_lab import FOREVER, address_of, exchange, mac_of, open_offload_lab, read_until, repeat_until
from tests.fastdp.test_connections import connect, delete_entry
from tests.fastdp.test_offload import FORWARD, TCP, UDP, both_families, transfer
from tests.namespaces import within
from weave_py.policy.compiler import closed_ports
from weave_py.policy.kernel import flows
from weave_py.router.flow_cache import conntrack_rules
from weave_py.router.flow_cache.changes import follow_route_changes, follow_rule_changes, watch_routes
from weave_py.router.flow_cache.component import watch_conntrack

pytestmark = pytest.mark.release

ALL = {"far", "near", "udp"}


@pytest.fixture(scope="module")
def hosts():
    with open_offload_lab() as lab:
        yield lab


@pytest.fixture
def lab(hosts):
    hosts.reset()
    hosts.choose_path("encapsulation")
    for node in hosts.nodes.values():
        within(node.namespace, lambda: conntrack_rules.ensure_rules("weave", follows_tcp=True))
    return hosts


def pack(container, version=4):
    return ip_address(address_of(container, version)).packed


def open_flows(lab, version=4):
    """From container 1: TCP through a Service to the other host, and TCP and UDP within its own."""
    far = lab.connect(TCP, 2, version, by_service=True)
    return {"far": far, "near": lab.connect(TCP, 3, version), "udp": lab.connect(UDP, 3, version)}


def list_ended(lab, connections):
    """Return the names of the connections of which a message takes the full path on host 1."""
    bridge = lab.capture(lab.nodes[1].namespace, "weave")
    run("ip", "-n", lab.nodes[1].namespace, "link", "set", "weave", "promisc", "on")
    for name, ends in connections.items():
        exchange(*ends, b"message " + name.encode())
    lab.open_socket(lab.containers[1], UDP).sendto(b"last", (address_of(101), 9))
    frames = read_until(bridge, b"last")
    run("ip", "-n", lab.nodes[1].namespace, "link", "set", "weave", "promisc", "off")
    return {name for name in connections if any(frame.endswith(b"message " + name.encode()) for frame in frames)}


def read_lifetimes(node):
    """Return the seconds for which the flows were cached when they last took the full path."""
    times = (
        struct.unpack_from("=Q176xQ", flow) for table in (node.flows, node.connections) for _, flow in table.items()
    )
    return [(expires - used) / 1e9 for expires, used in times]


@pytest.mark.parametrize(
    ("kind", "rule", "is_long"), [(TCP, "accept", True), (TCP, "notrack", False), (UDP, "accept", False)]
)
def test_only_tracked_tcp_gets_a_long_lifetime(lab, kind, rule, is_long):
    node = lab.nodes[1]
    node.set_rules(f"chain early {{ type filter hook prerouting priority raw; {rule}; }}")
    ends = lab.connect(kind, 3)
    node.set_lifetimes(-1)
    exchange(*ends)
    assert 29 < max(read_lifetimes(node)) <= 30 if is_long else 0 < max(read_lifetimes(node)) <= 1


def test_rules_of_the_cache_can_be_saved_and_loaded(lab):
    nft = inside(lab.nodes[1].namespace, "nft")
    saved = run(*nft, "list ruleset")
    run(*nft, "-f", "-", stdin=f"flush ruleset\n{saved}")
    assert run(*nft, "list ruleset") == saved


def test_connections_of_a_pool_renew_at_different_times(lab):
    node, pool = lab.nodes[1], [lab.connect(TCP, 3) for _ in range(20)]
    node.offload.configure_lifetimes(8000, ports_captured=False)
    renewals = []
    for remaining in (5000, 3000, 1900):
        node.set_lifetimes(remaining)
        with lab.count(1) as counts:
            for ends in pool:
                exchange(*ends)
        renewals.append(counts["renewals"])
    assert 0 == renewals[0] < renewals[1] < renewals[2]


def test_large_responses_leave_the_lifetimes_long_enough_for_a_pause(lab):
    client, server = connect(lab, adopted=True)
    with lab.count(1) as counts:
        for _ in range(16):
            transfer(client, server, 100)
            # A lifetime rightly ends if a quarter of the window overtakes its renewal, as it can on a slow machine.
            for _ in range(4):
                transfer(server, client, 5000)
                repeat_until(lambda: None, lambda: min(read_lifetimes(lab.nodes[1])) > 29)
    assert counts["renewals"]


def test_long_lifetime_ends_soon_if_a_rule_drops_its_copy(lab):
    node, (client, _) = lab.nodes[1], lab.connect(TCP, 3)
    node.offload.configure_lifetimes(8000, ports_captured=False)
    node.set_lifetimes(1000)
    node.set_rules(FORWARD.format("meta l4proto tcp drop"))
    misses = node.offload.read_counts()["misses"]
    repeat_until(lambda: client.send(b"message"), lambda: node.offload.read_counts()["misses"] > misses)


@both_families
@pytest.mark.parametrize(
    ("subject", "ended"), [("client", ALL), ("endpoint", {"far"}), ("other", set()), ("port", {"near", "udp"})]
)
def test_revocation_ends_only_the_lifetimes_of_its_subject(lab, version, subject, ended):
    node, connections = lab.nodes[1], open_flows(lab, version)
    containers = {"client": 1, "endpoint": 2, "other": 9}
    node.offload.revoke_flows([node.indexes["port3"] if subject == "port" else pack(containers[subject], version)])
    node.offload.revoke_flows([pack(10, version)])
    assert list_ended(lab, connections) == ended


@both_families
@pytest.mark.parametrize(
    ("change", "ended"),
    [("policy", {"udp"}), ("ended connection", {"far", "udp"}), ("closed port", {"far", "udp"}), ("firewall", ALL)],
)
def test_change_of_our_rules_ends_only_the_lifetimes_that_it_concerns(lab, version, change, ended):
    node, connections = lab.nodes[1], open_flows(lab, version)
    with within(node.namespace, lambda: watch_tables("weave")) as tables:
        if change == "ended connection":
            flow = flows.Flow(pack(1, version), pack(2, version), socket.IPPROTO_TCP, 9)
            within(node.namespace, lambda: flows.replace_ended([flows.FlowConnection(flow, 9)]))
        else:
            name = closed_ports._SETS[len(pack(2, version)), version == 6] if change == "closed port" else "allowed"
            key = f"type ipv{version}_addr . inet_proto . inet_service"
            content = f"set {name} {{ {key}; elements = {{ {address_of(2, version)} . tcp . 9 }}; }}"
            table = "weave" if change == "firewall" else "weave_npc"
            run(*inside(node.namespace, "nft", f"table inet {table} {{ {content}; }}"))
        follow_rule_changes(node.offload, tables.read_notifications())
    assert list_ended(lab, connections) == ended


@pytest.mark.parametrize(
    ("command", "ended"),
    [
        ("ip route {} 10.32.0.2 dev weave", {"far"}),
        ("ip route {} 10.32.0.0/25 dev weave", ALL),
        ("ip route {} blackhole 10.32.0.0/25", ALL),
        ("ip route {} 198.51.100.0/24 dev weave", ALL),
        ("ip route {} 198.51.100.0/24 dev eth0", set()),
        ("ip route {} blackhole 2001:db8:7::/48", set()),
        ("ip rule {} from 192.0.2.1 table 7", ALL),
        (f"ip neigh {{}} 10.32.0.3 lladdr {mac_of(3).hex(':')} dev eth0", {"near", "udp"}),
        (f"ip neigh {{}} 10.32.0.3 lladdr {mac_of(3).hex(':')} dev eth0 nud stale", set()),
        (f"bridge fdb {{}} {mac_of(9).hex(':')} dev port3 master static", ALL),
        ("ip link {} new up master weave mtu 1376 type veth", set()),
    ],
)
def test_change_of_the_routes_ends_only_the_lifetimes_that_it_may_concern(lab, command, ended):
    node, connections = lab.nodes[1], open_flows(lab)
    with within(node.namespace, watch_routes) as routes:
        for verb in ("add", "del"):
            run(*inside(node.namespace, *command.format(verb).split()))
        within(node.namespace, lambda: follow_route_changes(node.offload, "weave", routes.read_notifications()))
    assert list_ended(lab, connections) == ended


@both_families
@pytest.mark.parametrize("name", ["far", "near"])
def test_deleted_entry_takes_its_connection_out_of_the_cache_and_wakes_nobody(lab, version, name):
    node = lab.nodes[1]
    with within(node.namespace, lambda: watch_conntrack(node.offload)) as session:
        connections = open_flows(lab, version)
        client, server = connections.pop(name)
        node.offload.delete_binding(pack(1 if name == "far" else 3, version))
        assert len(node.connections.list_keys()) == 4
        delete_entry(lab, client.getsockname()[1], server)
        assert len(node.connections.list_keys()) == 2 and not session.drain()
    assert not list_ended(lab, connections)


@pytest.mark.parametrize("size", [2000, 8000])
def test_search_for_ended_connections_examines_one_batch_at_a_time_and_reaches_all(lab, size):
    node, asked = lab.nodes[1], []
    for number in range(size):
        node.connections.set(struct.pack("=Q", number), struct.pack("!48xH206x", number))
    repeat_until(lambda: node.offload.expire_connections(FOREVER, lambda ends: not asked.append(ends)), lambda: asked)
    assert len(asked) <= 1024
    repeat_until(
        lambda: node.offload.expire_connections(FOREVER, lambda ends: ends[2] % 100),
        lambda: len(node.connections.list_keys()) == size * 0.99,
    )


@pytest.mark.parametrize("host", [1, 2])
def test_capture_on_a_port_sees_each_cached_packet_once(lab, host):
    node, (client, server) = lab.nodes[host], lab.connect(UDP)
    node.offload.configure_lifetimes(30, ports_captured=True)
    capture = lab.capture(node.namespace, f"port{host}")
    with lab.count(host) as counts:
        exchange(client, server)
        node.set_lifetimes(0.49)
        exchange(client, server)
    client.send(b"last")
    assert sum(frame.endswith(b"message") for frame in read_until(capture, b"last")) == 4 and counts["hits"] >= 2


def test_fin_with_data_skips_the_full_path(lab):
    client, server = lab.connect(TCP, 3)
    lab.nodes[1].set_rules(FORWARD.format("tcp flags fin drop"))
    server.send(b"response", socket.MSG_MORE)
    server.shutdown(socket.SHUT_WR)
    assert (client.recv(99), client.recv(99)) == (b"response", b"")
