"""Conntrack's entry of a cached TCP connection is the one that it would have without the cache."""

import fcntl
import socket
import struct
import termios
import time
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address

import pytest

from fastdp.offload_filters import detach_offload
from lab.net import inside, run
from linux.netlink.conntrack import Conntrack, delete_udp_entries
from tests.conntrack import CLOSE, CLOSE_WAIT, ESTABLISHED, read_states, read_timeouts
from tests.fastdp.offload_lab import (
    FOREVER,
    MIN_BURST,
    SERVICES,
    address_of,
    exchange,
    mac_of,
    open_offload_lab,
    repeat_until,
    sum_words,
)
from tests.fastdp.test_offload import FORWARD, TCP, both_families, force_renewal, transfer
from tests.namespaces import within
from weave_py.router.flow_cache import conntrack_rules
from weave_py.router.flow_cache.cached_ports import remove_flow_cache
from weave_py.router.flow_cache.component import expire_connections

pytestmark = pytest.mark.release

# As kube-proxy sets them. Unacknowledged data has 300 s.
TIMEOUTS = {ESTABLISHED: 86400, CLOSE_WAIT: 3600, CLOSE: 10}
FIN, SYN, RST, ACK = 1, 2, 4, 16
_TCP_REPAIR, _TCP_REPAIR_QUEUE, _TCP_QUEUE_SEQ, _RECEIVE_QUEUE, _SEND_QUEUE = 19, 20, 21, 1, 2


@pytest.fixture(scope="module")
def hosts():
    with open_offload_lab() as lab:
        for node in lab.nodes.values():
            timeouts = "established=86400", "close_wait=3600"
            run(
                *inside(
                    node.namespace, "sysctl", "-qw", *(f"net.netfilter.nf_conntrack_tcp_timeout_{t}" for t in timeouts)
                )
            )
        yield lab


@pytest.fixture
def lab(hosts):
    hosts.reset()
    hosts.choose_path("encapsulation")
    for node in hosts.nodes.values():
        node.set_rules(FORWARD.format("ct state invalid drop"))
        within(node.namespace, lambda: conntrack_rules.ensure_rules("weave", follows_tcp=True))
    return hosts


def connect(lab, *, adopted=False, version=4):
    """Open a cached connection through a Service. An `adopted` one is older than the cache."""
    for node in lab.nodes.values():
        node.offload.configure_cache(tcp=not adopted, udp=True, follow_tcp=True)
    client, server = lab.connect(TCP, version=version, by_service=True)
    for node in lab.nodes.values():
        node.offload.configure_cache(tcp=True, udp=True, follow_tcp=True)

    def is_cached():
        with lab.count(1) as near, lab.count(2) as far:
            lab.hold_lifetimes()
            exchange(client, server)
        return near["hits"] and far["hits"] and not near["misses"] + far["misses"]

    repeat_until(lambda: exchange(client, server), is_cached)
    return client, server


def await_entry(lab, port, state, timeout=None):
    """Wait until both hosts have an entry in this state, with the state's usual timeout or the given one."""
    timeout = timeout or TIMEOUTS[state]

    def read_entries():
        return [(read_states(node.namespace)[port], read_timeouts(node.namespace)[port]) for node in lab.nodes.values()]

    try:
        repeat_until(
            lambda: None,
            lambda: all(found == state and timeout / 3 < left <= timeout for found, left in read_entries()),
        )
    except AssertionError:
        pytest.fail(f"{read_entries()} instead of state {state} with {timeout} s")


def delete_entry(lab, port, server):
    """Delete the entry of a client's port on host 1, once no acknowledgement can bring it back."""
    repeat_until(lambda: None, lambda: not any(fcntl.ioctl(server, termios.TIOCOUTQ, bytes(4))))
    with within(lab.nodes[1].namespace, Conntrack) as conntrack:
        (entry,) = (entry for entry in conntrack.list_entries() if entry.original.source_port == port)
        conntrack.delete_entry(entry)


def read_sequence_numbers(sock):
    """The next ones that a socket will send and receive."""
    numbers = []
    sock.setsockopt(socket.IPPROTO_TCP, _TCP_REPAIR, 1)
    for queue in (_SEND_QUEUE, _RECEIVE_QUEUE):
        sock.setsockopt(socket.IPPROTO_TCP, _TCP_REPAIR_QUEUE, queue)
        numbers.append(sock.getsockopt(socket.IPPROTO_TCP, _TCP_QUEUE_SEQ))
    sock.setsockopt(socket.IPPROTO_TCP, _TCP_REPAIR, -1)
    return numbers


def build_segment(source, destination, flags, sequence, ack, payload=b""):
    """The EtherType and an IPv4 packet between two socket addresses."""
    ends = ip_address(source[0]).packed + ip_address(destination[0]).packed
    header = struct.pack("!2H2I2BH", source[1], destination[1], sequence % 2**32, ack % 2**32, 0x50, flags, 500)
    checksum = 0xFFFF - sum_words(ends + struct.pack("!2H", 6, 20 + len(payload)) + header + bytes(4) + payload)
    start = struct.pack("!BBHHHBB", 0x45, 0, 40 + len(payload), 0, 0x4000, 64, 6)
    ip = start + struct.pack("!H", 0xFFFF - sum_words(start + ends)) + ends
    return b"\x08\x00" + ip + header + struct.pack("!2H", checksum, 0) + payload


@both_families
@pytest.mark.parametrize("adopted", [False, True], ids=["handshake seen", "adopted"])
@pytest.mark.parametrize("closer", ["client", "server"])
@pytest.mark.parametrize("size", [10, 30_000_000])
def test_reset_closes_the_entry_at_once(lab, size, closer, adopted, version):
    client, server = connect(lab, adopted=adopted, version=version)
    port = client.getsockname()[1]
    with lab.count(1) as counts:
        transfer(client, server, size)
        transfer(server, client, size)
    assert counts["hits"] > counts["misses"]
    await_entry(lab, port, ESTABLISHED)
    first, second = (client, server) if closer == "client" else (server, client)
    first.close()
    with pytest.raises(ConnectionResetError):
        second.recv(1)
    await_entry(lab, port, CLOSE)
    repeat_until(lambda: None, lambda: not any(node.connections.list_keys() for node in lab.nodes.values()))


def test_port_that_is_reused_after_a_reset_reaches_the_services_new_endpoint(lab):
    client, _ = connect(lab)
    source = client.getsockname()
    listener, again = lab.open_socket(lab.containers[3], TCP), lab.open_socket(lab.containers[1], TCP)
    listener.bind((address_of(3), 0))
    listener.listen()
    run(*inside(lab.nodes[1].namespace, "nft", "flush chain inet test services"))
    rule = f"ip daddr {SERVICES[4]} meta l4proto tcp dnat to {address_of(3)}:{listener.getsockname()[1]}"
    lab.nodes[1].set_rules(f"chain services {{ {rule}; }}")
    client.close()
    again.bind(source)
    again.connect((SERVICES[4], 80))
    lab.sockets.enter_context(listener.accept()[0])


@pytest.mark.parametrize("closing", ["RST", "FIN and RST", "last ACK"])
def test_syn_that_is_queued_right_behind_the_last_segment_gets_a_new_entry(lab, closing):
    client, server = connect(lab)
    source, service, inner = client.getsockname(), client.getpeername(), lab.containers[1]
    await_entry(lab, source[1], ESTABLISHED)
    if closing == "last ACK":
        # The container's own ACK is lost, and the test sends it below.
        run(
            *inside(
                inner,
                "nft",
                "table ip mute { chain c { type filter hook output priority 0; tcp flags == ack drop; }; }",
            )
        )
        lab.sockets.callback(run, *inside(inner, "nft", "delete table ip mute"))
        for first, second in ((client, server), (server, client)):
            first.shutdown(socket.SHUT_WR)
            if first is client:
                sequence, ack = read_sequence_numbers(client)
            assert second.recv(1) == b""
        segments = [(ACK, sequence, ack + 1)]
    else:
        sequence, ack = read_sequence_numbers(client)
        segments = [(RST, sequence, 0)] if closing == "RST" else [(FIN | ACK, sequence, ack), (RST, sequence + 1, 0)]
    run(*inside(lab.nodes[1].namespace, "nft", "flush chain inet test services"))
    lab.nodes[1].set_rules(f"chain services {{ ip daddr {SERVICES[4]} dnat to {address_of(3)}; }}")
    # A shaper holds the segments behind a large frame, and releases them together.
    shaper = "tc", "-n", inner, "qdisc", "add", "dev", "eth0", "root"
    run(*shaper, "tbf", "rate", "100kbit", "burst", "1500", "peakrate", "1gbit", "mtu", "1500", "limit", "9000")
    lab.sockets.callback(run, *shaper[:4], "del", *shaper[5:])
    raw, capture = lab.capture(inner), lab.capture(lab.containers[3])
    for _ in range(2):
        raw.send(mac_of(3) + mac_of(1) + b"\x88\xb5" + bytes(1300))
    for flags, number, ack_number in (*segments, (SYN, sequence + 100_000, 0)):
        raw.send(lab.nodes[1].bridge_mac + mac_of(1) + build_segment(source, service, flags, number, ack_number))
    while capture.recv(2000)[34:36] != source[1].to_bytes(2, "big"):
        pass


def test_retransmission_passes_after_segments_have_gone_unseen(lab):
    client, server = connect(lab)
    node = lab.nodes[1]
    node.write_config(offload_layout=0)
    transfer(client, server, 30_000_000)
    node.write_config()
    with lab.count(1) as counts:
        transfer(client, server, 1)
    assert counts["out-of-window"] == 1


def test_router_forgets_the_connections_after_one_of_another_release(lab):
    connect(lab)
    node = lab.nodes[1]
    node.write_config(offload_layout=0)
    node.stop()
    node.start()
    node.attach_programs()
    assert not node.connections.list_keys()


@pytest.mark.parametrize("closer", ["client", "server"])
@pytest.mark.parametrize("size", [10, 30_000_000])
def test_half_closed_connection_has_the_timeout_of_close_wait(lab, size, closer):
    client, server = connect(lab)
    transfer(client, server, size)
    transfer(server, client, size)
    first, second = (client, server) if closer == "client" else (server, client)
    # A FIN behind unacknowledged data may be repeated at once, which conntrack takes for the other side's FIN.
    repeat_until(lambda: None, lambda: not any(fcntl.ioctl(first, termios.TIOCOUTQ, bytes(4))))
    second.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
    first.shutdown(socket.SHUT_WR)
    assert second.recv(1) == b""
    await_entry(lab, client.getsockname()[1], CLOSE_WAIT)
    transfer(second, first, 100_000)
    await_entry(lab, client.getsockname()[1], CLOSE_WAIT)


@pytest.mark.parametrize("host", [1, 2])
@pytest.mark.parametrize("last", ["renewal", "end of the lifetime"])
def test_idle_connection_has_the_established_timeout_whichever_segment_conntrack_saw_last(lab, host, last):
    client, server = connect(lab)
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for segments in range(1, MIN_BURST + 4):
        if last == "renewal":
            force_renewal(lab, host, lambda: transfer(client, server, 1))
        else:
            lab.nodes[host].set_lifetimes(-1)
        for _ in range(segments):
            exchange(server, client)
        await_entry(lab, client.getsockname()[1], ESTABLISHED)


@pytest.mark.parametrize("blocked", [1, 2], ids=["client", "server"])
@pytest.mark.parametrize("load", ["exchanges", "bulk"])
def test_entry_recovers_after_a_rule_before_conntrack_has_dropped_checkpoints(lab, load, blocked):
    client, server = connect(lab)
    port, node = client.getsockname()[1], lab.nodes[1]
    transfer(client, server, 3_000_000)
    node.set_rules(
        f"chain raw {{ type filter hook prerouting priority -300; ip saddr {address_of(blocked)} counter drop; }}"
    )
    if load == "exchanges":
        for _ in range(4):
            node.set_lifetimes(0.49)
            exchange(client, server)
            lab.hold_lifetimes()
        run(*inside(node.namespace, "nft", "flush chain inet test raw"))
        node.set_lifetimes(-1)
    else:
        with ThreadPoolExecutor(1) as thread, lab.count(1) as counts:
            before = node.offload.read_counts()["misses"]
            done = thread.submit(transfer, client, server, 40_000_000)
            repeat_until(lambda: None, lambda: done.done() or node.offload.read_counts()["misses"] > before)
            run(*inside(node.namespace, "nft", "flush chain inet test raw"))
            done.result()
        assert counts["misses"]
    for _ in range(2 * MIN_BURST):
        exchange(client, server)
    await_entry(lab, port, ESTABLISHED)
    client.close()
    await_entry(lab, port, CLOSE)


def test_connection_goes_on_after_a_time_in_which_it_was_not_followed(lab):
    client, server = connect(lab)
    for follow_tcp in (False, True):
        lab.nodes[1].offload.configure_cache(tcp=True, udp=True, follow_tcp=follow_tcp)
        with lab.count(1) as counts:
            transfer(client, server, 10_000_000)
        assert not counts["out-of-window"]


def test_unacknowledged_data_shortens_the_timeout_once_the_lifetime_has_ended(lab):
    client, _ = connect(lab)
    run(*inside(lab.containers[2], "nft", "table inet deaf { chain c { type filter hook input priority 0; drop; }; }"))
    lab.sockets.callback(run, *inside(lab.containers[2], "nft", "delete table inet deaf"))
    client.send(b"unanswered")
    for node in lab.nodes.values():
        node.set_lifetimes(-1)
    await_entry(lab, client.getsockname()[1], ESTABLISHED, 300)


@pytest.mark.parametrize(
    ("flags", "offset", "payload"),
    [
        (RST, 2**30, b""),
        (RST, -100, b""),
        (RST, 100, b""),
        (FIN | ACK, 2**30, b""),
        (ACK, 7_000_000, b"stray"),
        (SYN, 2**30, b""),
        (RST | FIN, 0, b""),
    ],
    ids=["RST ahead", "old RST", "inexact RST", "FIN ahead", "data ahead", "SYN", "RST with FIN"],
)
def test_stray_segment_changes_neither_the_entry_nor_its_mark(lab, flags, offset, payload):
    lab.nodes[1].set_rules("chain marks { type filter hook forward priority 5; ct state new ct mark set 7; }")
    client, server = connect(lab)
    sequence, ack = read_sequence_numbers(client)
    stray = build_segment(client.getsockname(), client.getpeername(), flags, sequence + offset, ack, payload)
    with lab.count(1) as counts:
        lab.capture(lab.containers[1]).send(lab.nodes[1].bridge_mac + mac_of(1) + stray)
        exchange(server, client)
    assert counts["out-of-window"] == (flags != SYN and offset not in (0, 100))
    if offset == 100:
        # Conntrack waits for the acknowledgement of that sequence number, also without the cache.
        for _ in range(offset // 3):
            exchange(client, server)
    await_entry(lab, client.getsockname()[1], ESTABLISHED)
    entries = run(*inside(lab.nodes[1].namespace, "cat", "/proc/net/nf_conntrack")).splitlines()
    assert any(f"sport={client.getsockname()[1]} " in entry and " mark=7 " in entry for entry in entries)


@pytest.mark.parametrize("payload", [b"", b"reason " * 13], ids=["bare", "with text"])
@pytest.mark.parametrize("is_damaged", [True, False], ids=["damaged", "intact"])
def test_reset_closes_the_entry_only_if_its_checksum_is_right(lab, is_damaged, payload):
    client, server = connect(lab)
    sequence, _ = read_sequence_numbers(client)
    reset = bytearray(build_segment(client.getsockname(), client.getpeername(), RST, sequence, 0, payload))
    reset[-1] ^= is_damaged
    with lab.count(1) as counts:
        lab.capture(lab.containers[1]).send(lab.nodes[1].bridge_mac + mac_of(1) + reset)
        if is_damaged:
            exchange(server, client)
    assert counts["checkpoints"] or not is_damaged
    await_entry(lab, client.getsockname()[1], ESTABLISHED if is_damaged else CLOSE)


def test_inexact_reset_does_not_close_the_entry_after_a_stray_syn(lab):
    """Conntrack believes any RST while a SYN is the last segment that it has seen."""
    client, server = connect(lab)
    for flags, offset in ((SYN, 2**20), (RST, 100)):
        sequence, _ = read_sequence_numbers(client)
        stray = build_segment(client.getsockname(), client.getpeername(), flags, sequence + offset, 0)
        lab.capture(lab.containers[1]).send(lab.nodes[1].bridge_mac + mac_of(1) + stray)
        exchange(server, client)
    assert [read_states(node.namespace)[client.getsockname()[1]] for node in lab.nodes.values()] == [ESTABLISHED] * 2


def test_forged_reset_from_the_underlay_leaves_the_connection_cached(lab):
    lab.choose_path("direct")
    client, server = connect(lab)
    lab.nodes[2].set_rules(
        "chain early { type filter hook prerouting priority -300; iifname eth0 tcp flags rst drop; }"
    )
    reset = build_segment(server.getpeername(), server.getsockname(), RST, read_sequence_numbers(client)[0], 0)
    with lab.count(2) as counts:
        lab.inject(bytes.fromhex("02ee00000002 02ee00000009") + reset)
        exchange(client, server)
    assert counts["wrong-sender"] == 1 and counts["hits"] and not counts["misses"]


@pytest.mark.parametrize("host", [1, 2])
def test_denied_udp_flow_ends_once_its_entry_is_deleted_although_an_answer_is_renewed_first(lab, host):
    client, server = lab.connect(socket.SOCK_DGRAM)
    node, port = lab.nodes[host], server.getsockname()[1]
    rules = f"ct state established accept; udp dport {port} udp length < 20 drop"
    node.set_rules(f"chain deny {{ type filter hook forward priority 1; {rules}; }}")
    assert within(node.namespace, lambda: delete_udp_entries(port)) == 1
    force_renewal(lab, host, lambda: server.send(b"answer"))
    # Only the answers' lifetime ends.
    for key, flow in list(node.flows.items()):
        is_answer = flow[48:50] == port.to_bytes(2, "big")
        expires = time.monotonic() - 0.02 if is_answer else FOREVER
        node.flows.set(key, struct.pack("=Q", int(expires * 1e9)) + flow[8:])
    client.send(b"denied")
    client.send(b"long enough to pass")
    assert server.recv(100) == b"long enough to pass"


def test_connection_through_a_service_survives_the_deletion_of_its_entry_between_two_exchanges(lab):
    client, server = connect(lab)
    node, port = lab.nodes[1], client.getsockname()[1]
    delete_entry(lab, port, server)
    node.set_lifetimes(0.2)
    client.send(b"request")
    assert server.recv(100) == b"request"
    node.set_lifetimes(-1)
    server.send(b"answer")
    assert client.recv(100) == b"answer"


def test_connection_is_not_followed_if_only_one_direction_passes_a_gateway_container(lab):
    gateway, server = inside(lab.containers[3]), lab.containers[1]
    settings = (
        "ip_forward=1",
        *(f"conf.{name}.{key}=0" for name in ("all", "eth0") for key in ("send_redirects", "rp_filter")),
    )
    run(*gateway, "sysctl", "-qw", *(f"net.ipv4.{setting}" for setting in settings))
    lab.sockets.callback(run, *gateway, "sysctl", "-qw", "net.ipv4.ip_forward=0")
    route = "ip", "-n", lab.containers[2], "route"
    run(*route, "add", address_of(1), "via", address_of(3))
    lab.sockets.callback(run, *route, "del", address_of(1))
    listener, client = lab.open_socket(server, TCP), lab.open_socket(lab.containers[2], TCP)
    listener.bind((address_of(1), 0))
    listener.listen()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("2i", 1, 0))
    client.connect(listener.getsockname())
    accepted = lab.sockets.enter_context(listener.accept()[0])
    for _ in range(2 * MIN_BURST):
        exchange(client, accepted)
    assert not lab.nodes[1].connections.list_keys()


def test_checkpoints_reach_no_rule_and_no_container(lab):
    client, server = connect(lab)
    lab.nodes[1].set_rules("chain late { type filter hook prerouting priority -150; tcp window 65535 counter; }")
    capture = lab.capture(lab.containers[1])
    with lab.count(1) as counts:
        force_renewal(lab, 1, lambda: exchange(client, server))
        repeat_until(lambda: None, lambda: lab.nodes[1].offload.read_counts()["checkpoints"])
    server.send(b"last")
    frames = iter(lambda: capture.recv(2000), None)
    while not (frame := next(frames)).endswith(b"last"):
        assert frame[48:50] != b"\xff\xff"
    assert counts["checkpoints"] and "packets 0 " in run(
        *inside(lab.nodes[1].namespace, "nft", "list chain inet test late")
    )


@pytest.mark.parametrize("end", ["port is no longer cached", "cache is removed"])
def test_reset_closes_the_entry_after_the_cache_has_let_go(lab, end):
    client, server = connect(lab)
    port, node = client.getsockname()[1], lab.nodes[1]
    transfer(client, server, 100_000)
    transfer(server, client, 100_000)
    await_entry(lab, port, ESTABLISHED)
    if end == "cache is removed":
        # As on an encrypted link, the maps can be found only through the VXLAN device.
        within(node.namespace, lambda: detach_offload(node.indexes["eth0"]))
        within(node.namespace, lambda: remove_flow_cache("weave"))
    else:
        within(node.namespace, lambda: node.offload.attach_plain_port(node.indexes["port1"]))
    lab.sockets.callback(node.attach_programs)
    assert len(node.connections.list_keys()) == (0 if end == "cache is removed" else 2)
    client.close()
    await_entry(lab, port, CLOSE)


@both_families
def test_idle_connection_is_forgotten_once_conntrack_no_longer_has_it(lab, version):
    node = lab.nodes[1]
    client, server = connect(lab, version=version)
    port = client.getsockname()[1]

    def count_flows_after_expiry(idle_since):
        within(node.namespace, lambda: expire_connections(node.offload, idle_since))
        return len(node.connections.list_keys())

    assert count_flows_after_expiry(FOREVER) == 2
    delete_entry(lab, port, server)
    assert count_flows_after_expiry(0) == 2
    assert count_flows_after_expiry(FOREVER) == 0
