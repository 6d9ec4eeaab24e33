"""The programs of the flow cache, direct routing and VXLAN encapsulation, with real packets between two hosts."""

import ctypes
import errno
import os
import random
import select
import socket
import struct
import threading
import time
from functools import partial
from ipaddress import ip_address
from unittest.mock import Mock

import pytest

from fastdp.anti_spoofing import attach_filter
from fastdp.codec import encode_packet, make_vni
from fastdp.errors import KernelError
from fastdp.maps import (
    KEY,
    UPCALL_SIZE,
    KernelPathKind,
    UpcallReason,
    mac_key,
    pack_address,
    pack_deadline,
    pack_host,
    unpack_address,
    unpack_upcall,
)
from fastdp.offload_filters import FILTER_NAME, detach_offload, has_offload, list_underlays, needs_clsact
from fastdp.offload_maps import (
    Acceptance,
    Exit,
    KernelBinding,
    KernelFeature,
)
from lab.net import inside, run
from linux.bpf import syscall, tc, tcx
from linux.errors import HostError
from linux.netlink.links import get_link
from linux.netlink.rtnetlink import Rtnetlink
from linux.netlink.traffic_control import TrafficControl
from tests.conntrack import TIME_WAIT, read_states
from tests.fastdp.hosts import read_link_counters
from tests.fastdp.offload_lab import (
    DIRECT,
    FOREVER,
    KERNEL,
    MTU,
    PACKET_VNET_HDR,
    PATIENCE_S,
    PORT,
    SERVICES,
    SOL_PACKET,
    TOKEN,
    address_of,
    build_udp,
    exchange,
    mac_of,
    name_of,
    open_offload_lab,
    read_until,
    repeat_until,
    request_checksum,
    short_id_of,
    sum_words,
    underlay_mac,
)
from tests.namespaces import namespace, within
from weave_py.router.bridge.repair import BridgeSpec
from weave_py.router.bridge.vxlan.external import remove_vxlans
from weave_py.router.flow_cache.cached_ports import remove_flow_cache
from weave_py.router.links.datapaths.restorers import restore_control_tap, restore_sleeve_tap

pytestmark = pytest.mark.release

# A probe of direct routing has these bytes at this offset of its frame: the magic, the state, four bytes that the
# kernel does not read, and the link's token. Both states have the same Internet checksum.
PROBE_OFFSET, PROBE_MAGIC = 78, b"weavedrp"
PROBE_REQUEST, PROBE_REPLY = b"\0\1\0\0", b"\0\0\0\1"

UDP, TCP = socket.SOCK_DGRAM, socket.SOCK_STREAM
IP_MTU_DISCOVER, PMTU_DONT, PMTU_DO = 10, 0, 2
UDP_SEGMENT = 103
PATHS = ("tunnel key", "encapsulation", "direct")
FORWARD = "chain forward {{ type filter hook forward priority 0; {}; }}"
DROP_UDP = FORWARD.format("meta l4proto udp drop")
both_families = pytest.mark.parametrize("version", [4, 6])


@pytest.fixture(scope="module")
def hosts():
    with open_offload_lab() as lab:
        yield lab


@pytest.fixture
def lab(hosts):
    hosts.reset()
    return hosts


def has_feature(lab, feature):
    return feature in lab.nodes[1].offload._find_features()


def set_offloads(lab, state):
    """Without them, the underlay carries single segments whose checksums the receiver verifies."""
    for node in lab.nodes.values():
        run(*inside(node.namespace, "ethtool", "-K", "eth0", "tx", state, "rx", state))


def transfer(sender, receiver, size):
    content, received = random.Random(size).randbytes(size), bytearray()
    thread = threading.Thread(target=sender.sendall, args=(content,))
    thread.start()
    while len(received) < size:
        received += receiver.recv(1 << 20)
    thread.join()
    assert received == content


def is_transfer_cached(lab, sender, receiver):
    """Transfer data, and return whether most of its segments skipped the full path."""
    with lab.count(1) as counts:
        transfer(sender, receiver, 200_000)
    return counts["hits"] > counts["misses"]


def send_and_capture(lab, client, server, message=b"captured"):
    """The frame that carries a message on the underlay."""
    capture = lab.capture(lab.nodes[2].namespace)
    client.send(message)
    assert server.recv(2000) == message
    return read_until(capture, message)[-1]


def is_vxlan(frame):
    return frame[12:14] == b"\x08\x00" and frame[36:38] == PORT.to_bytes(2, "big")


def force_renewal(lab, host, send):
    """Send packets until one finds its lifetime half over."""
    offload = lab.nodes[host].offload
    before = offload.read_counts()["renewals"]

    def step():
        lab.nodes[host].set_lifetimes(0.49)
        send()

    repeat_until(step, lambda: offload.read_counts()["renewals"] > before)


# --- the flow cache ---


@both_families
@pytest.mark.parametrize("path", [*PATHS, "same host"])
def test_cached_flows_to_a_service_skip_the_rules_and_keep_valid_checksums(lab, path, version):
    lab.choose_path(path)
    target = 3 if path == "same host" else 2
    connections = []
    for kind in (UDP, TCP):
        run(*inside(lab.nodes[1].namespace, "nft", "flush chain inet test services"), check=False)
        connections.append(lab.connect(kind, target, version, by_service=True))
    for node in lab.nodes.values():
        node.set_rules(FORWARD.format("meta l4proto { tcp, udp } drop"))

    def set_all_offloads(state):
        set_offloads(lab, state)
        run(*inside(lab.containers[1], "ethtool", "-K", "eth0", "tx", state, "rx", state))

    for state in ("off", "on"):
        set_all_offloads(state)
        for client, server in connections:
            exchange(client, server)
    # A bulk transfer has its lifetimes confirmed, which the rule would prevent.
    for node in lab.nodes.values():
        run(*inside(node.namespace, "nft", "flush chain inet test forward"))
    for state in ("off", "on"):
        set_all_offloads(state)
        for ends in (connections[1], connections[1][::-1]):
            repeat_until(lambda: None, partial(is_transfer_cached, lab, *ends))


@both_families
@pytest.mark.parametrize("path", PATHS)
def test_each_path_is_used_and_counts_in_the_links_traffic(lab, path, version):
    lab.choose_path(path)
    client, server = lab.connect(UDP, version=version)
    before = [read_link_counters(node.kernel, 1) for node in lab.nodes.values()]
    with lab.count(1) as sender, lab.count(2) as receiver:
        for _ in range(50):
            frame = send_and_capture(lab, client, server, bytes(1000))
    assert sender["hits"] == receiver["hits"] == 50
    assert is_vxlan(frame) == (path != "direct")
    assert sender["direct-out"] == receiver["direct-in"] == 50 * (path == "direct")
    in_bpf = 50 * (path == "encapsulation")
    assert sender["encapsulated"] == in_bpf * has_feature(lab, KernelFeature.ENCAPSULATE)
    assert receiver["decapsulated"] == in_bpf * (version == 4 or has_feature(lab, KernelFeature.DECAPSULATE_IPV6))
    sent, received = (read_link_counters(node.kernel, 1).since(before[node.number - 1]) for node in lab.nodes.values())
    # The containers also send a few frames of ARP, neighbour discovery and MLD.
    for frames, size in ((sent.frames_out, sent.bytes_out), (received.frames_in, received.bytes_in)):
        assert 50 <= frames < 75 and 50 * 1042 <= size < 55 * 1062


def count_empty_segments(sock):
    """Count the segments without payload that a socket has sent. Their number depends on its timers."""
    segs_out, data_segs_out = struct.unpack("136xI16xI", sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 160))
    return segs_out - data_segs_out


def test_segments_that_the_underlay_splits_and_merges_arrive_intact(lab):
    lab.choose_path("encapsulation")
    client, server = lab.connect(TCP)
    sender, receiver = (inside(node.namespace, "ethtool", "-K", "eth0") for node in lab.nodes.values())
    switch = inside(lab.underlay.switch, "ethtool", "-K", "p2")
    for command in ((*sender, "tx-udp_tnl-segmentation", "off"), (*switch, "tso", "off"), (*receiver, "gro", "on")):
        run(*command)
    before = count_empty_segments(client)
    with lab.count(2) as counts:
        transfer(client, server, 1_000_000)
    for command in ((*sender, "tx-udp_tnl-segmentation", "on"), (*switch, "tso", "on"), (*receiver, "gro", "off")):
        run(*command)
    empty = count_empty_segments(client) - before
    assert counts["decapsulated"] > empty or not has_feature(lab, KernelFeature.DECAPSULATE_GSO)


def test_kernel_that_cannot_decapsulate_gso_leaves_only_bulk_and_what_follows_it_to_the_device(lab):
    lab.choose_path("encapsulation")
    client, server = lab.connect(TCP)
    node, bulk_flows = lab.nodes[2], lab.nodes[2].offload._maps["bulk_flows"]
    node.offload._change_settings(lambda old: old._replace(decapsulate_gso=False))
    lab.sockets.callback(node.attach_programs)

    def is_decapsulated(size, bulk_until):
        for slot in bulk_flows.read_nonzero():
            bulk_flows.set(KEY.pack(slot), pack_deadline(bulk_until))
        lab.hold_lifetimes()
        device = lab.capture(node.namespace, "vxlan-6784")
        transfer(client, server, size)
        lab.open_socket(lab.containers[1], UDP).sendto(b"last", (address_of(2), 9))
        return not any(random.Random(size).randbytes(size)[:50] in frame for frame in read_until(device, b"last"))

    steps = (100, 0), (4000, 0), (100, FOREVER), (100, 0)
    assert [is_decapsulated(*step) for step in steps] == [True, False, False, True]


def run_with_complete_checksum(node, program, interface, frame):
    """Run a program as for a NIC that reports CHECKSUM_COMPLETE. The kernel fails if that sum becomes wrong."""
    given, context = ctypes.create_string_buffer(frame, len(frame)), (ctypes.c_uint32 * 11)()
    context[10] = node.indexes[interface]
    attributes = struct.pack(
        "=I4xI4xQ8xI4xI4xQ8xI4x", node.offload._programs[program], len(frame), ctypes.addressof(given), 1,
        ctypes.sizeof(context), ctypes.addressof(context), 4,
    )  # fmt: skip
    try:
        within(node.namespace, lambda: syscall._call(syscall._Command.PROG_TEST_RUN, attributes))
    except syscall.BpfError as error:
        if error.errno != errno.EINVAL:
            raise
        pytest.skip("checking CHECKSUM_COMPLETE needs Linux 6.11")


@both_families
def test_translation_and_decapsulation_keep_the_sum_that_the_nic_reported(lab, version):
    lab.choose_path("encapsulation")
    client, server = lab.connect(UDP, version=version, by_service=True)
    node, ports = lab.nodes[1], (server.getsockname()[1], client.getsockname()[1])
    reply = build_udp(address_of(2, version), address_of(1, version), b"reply", ports=ports)
    payload = encode_packet(short_id_of(2), short_id_of(1), mac_of(1) + mac_of(2) + reply)
    outer = bytearray(build_udp("10.99.0.2", "10.99.0.1", payload, ports=(1, PORT)))
    outer[28:30] = bytes(2)
    with lab.count(1) as counts:
        run_with_complete_checksum(node, "weave_link_in", "eth0", underlay_mac(1) + underlay_mac(2) + outer)
    assert (
        counts["decapsulated"] == counts["hits"] == (version == 4 or has_feature(lab, KernelFeature.DECAPSULATE_IPV6))
    )


def test_cached_packets_from_a_bridged_underlay_cross_the_veth_that_removes_their_conntrack_entry(lab):
    lab.choose_path("direct")
    client, server = lab.connect(UDP)
    node = lab.nodes[2]
    capture = lab.capture(node.namespace, "port2")
    exchange(server, client)
    run("ip", "-n", node.namespace, "link", "add", "br0", "type", "bridge")
    within(node.namespace, lambda: node.offload.attach_underlay(socket.if_nametoindex("br0")))
    run("ip", "-n", node.namespace, "link", "del", "br0")
    client.send(b"crosses")
    assert server.recv(100) == b"crosses"
    node.attach_programs()
    crossed = sum(frame[:6] == mac_of(2) and frame.endswith(b"message") for frame in read_until(capture, b"crosses"))
    # Before Linux 6.7, every packet crosses the veth.
    assert crossed == (KERNEL < (6, 7))


@pytest.mark.parametrize("path", PATHS)
def test_burst_does_not_overtake_its_first_datagram_which_renews_the_lifetime(lab, path):
    lab.choose_path(path)
    client, server = lab.connect(UDP)
    datagrams = [bytes([number]) * 100 for number in range(10)]
    client.setsockopt(socket.IPPROTO_UDP, UDP_SEGMENT, 100)
    set_offloads(lab, "off")
    try:
        lab.nodes[2].set_lifetimes(-1)
        # The underlay splits this, and the receiver gets all datagrams in one batch.
        client.send(b"".join(datagrams))
        assert [server.recv(200) for _ in datagrams] == datagrams
    finally:
        set_offloads(lab, "on")


def test_udp_without_a_checksum_is_translated_without_one(lab):
    client, server = lab.connect(UDP, by_service=True)
    client.setsockopt(socket.SOL_SOCKET, 11, 1)  # SO_NO_CHECK
    assert send_and_capture(lab, client, server)[50 + 40 : 50 + 42] == b"\0\0"


@pytest.mark.parametrize("end", ["invalidation", "expiry", "switch", "rollback", "absent router"])
@pytest.mark.parametrize("host", [1, 2])
def test_rules_apply_again_when_a_lifetime_ends(lab, end, host):
    client, server = lab.connect(UDP)
    node = lab.nodes[host]
    node.set_rules(FORWARD.format("udp length 15 drop"))
    exchange(client, server, b"7 bytes")
    match end:
        case "invalidation":
            node.offload.invalidate_flows()
        case "expiry":
            node.set_lifetimes(-1)
        case "switch":
            node.offload.configure_cache(tcp=True, udp=False, follow_tcp=True)
        case "rollback":
            node.write_config(offload_layout=0)
        case "absent router":
            node.offload.renew_cache(time.monotonic() - 4)
    client.send(b"7 bytes")
    client.send(b"the next one")
    assert server.recv(100) == b"the next one"


def test_tcp_is_not_cached_without_its_switch(lab):
    lab.nodes[1].offload.configure_cache(tcp=False, udp=True, follow_tcp=True)
    with lab.count(1) as counts:
        exchange(*lab.connect(TCP, 3))
    assert not counts["learned"]


@pytest.mark.parametrize("peer_counts", [False, True], ids=["before Linux 6.7", "as detected"])
def test_container_counts_the_cached_packets_that_it_receives(lab, peer_counts):
    client, server = lab.connect(UDP, 3)
    node, capture = lab.nodes[1], lab.capture(lab.nodes[1].namespace, "port3")
    detected = KERNEL >= (6, 7)
    node.offload._change_settings(lambda old: old._replace(peer_counts=peer_counts and old.peer_counts))

    def count_received():
        return int(run(*inside(lab.containers[3], "cat", "/sys/class/net/eth0/statistics/rx_packets")))

    before = count_received()
    for _ in range(100):
        exchange(client, server)
    node.offload._change_settings(lambda old: old._replace(peer_counts=detected))
    server.send(b"last")
    assert count_received() - before >= 100
    crossed = sum(frame[:6] == mac_of(3) and frame.endswith(b"message") for frame in read_until(capture, b"last"))
    assert crossed == (0 if peer_counts and detected else 100)


@pytest.mark.parametrize("change", ["meta mark set 1", "ip dscp set af11", "ip ttl set 9", "meta priority set 65537"])
def test_flow_is_not_learned_if_a_rule_changes_more_than_addresses(lab, change):
    lab.nodes[1].set_rules(FORWARD.format(change))
    with lab.count(1) as counts:
        for target in (2, 3):
            lab.connect(UDP, target)
    assert counts["misses"] and not counts["learned"]


def test_flow_is_learned_only_for_the_port_that_its_binding_names(lab):
    node = lab.nodes[1]
    node.offload.set_binding(ip_address(address_of(3)).packed, KernelBinding(mac_of(3), None, node.indexes["port1"]), 0)
    client, server = lab.connect(UDP, 3)
    with lab.count(1) as counts:
        exchange(client, server)
    assert (counts["misses"], counts["hits"]) == (1, 1), "only the reply is cached"


def test_frames_with_other_macs_or_a_vlan_tag_do_not_match_a_flow(lab):
    client, server = lab.connect(UDP, 3)
    ports = client.getsockname()[1], server.getsockname()[1]
    packet = build_udp(address_of(1), address_of(3), b"raw", ports=ports)
    raw = lab.capture(lab.containers[1])
    with lab.count(1) as counts:
        for header in (mac_of(3) + mac_of(1), mac_of(3) + mac_of(1) + b"\x81\0\0\5", mac_of(9) + mac_of(1)):
            raw.send(header + packet)
        exchange(server, client, b"raw")
    assert counts["hits"] == 3


def test_packet_whose_sender_places_the_checksum_is_left_to_the_anti_spoofing_filter(lab):
    client, server = lab.connect(UDP, 3)
    ports = client.getsockname()[1], server.getsockname()[1]
    raw = lab.capture(lab.containers[1])
    raw.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
    frame = mac_of(3) + mac_of(1) + build_udp(address_of(1), address_of(3), b"raw", ports=ports)
    with lab.count(1) as counts:
        for header in (request_checksum(34, 2), bytes(10)):
            raw.send(header + frame)
        read_until(server, b"raw")
    assert counts["hits"] == 1


def close_both_ends(client, server):
    for end, other in ((client, server), (server, client)):
        end.shutdown(socket.SHUT_WR)
        assert other.recv(1) == b""


def list_tcp_flows(node):
    """The pairs of ports of a host's TCP flows."""
    return {struct.unpack_from("!2H", flow, 48) for _, flow in node.connections.items()}


@both_families
@pytest.mark.parametrize("by_service", [False, True])
@pytest.mark.parametrize("path", [*PATHS, "same host"])
def test_closed_connection_reaches_time_wait_in_conntrack_and_leaves_the_cache(lab, path, by_service, version):
    lab.choose_path(path)
    nodes = [lab.nodes[1]] if path == "same host" else lab.nodes.values()
    for node in nodes:
        node.set_rules(FORWARD.format("ct state invalid drop"))
    client, server = lab.connect(TCP, 3 if path == "same host" else 2, version, by_service=by_service)
    port = client.getsockname()[1]
    assert all(sum(port in ports for ports in list_tcp_flows(node)) == 2 for node in nodes)
    close_both_ends(client, server)
    for node in nodes:
        repeat_until(lambda: None, lambda: all(port not in ports for ports in list_tcp_flows(node)))  # noqa: B023
        assert read_states(node.namespace)[port] == TIME_WAIT


def test_flow_that_has_the_hash_of_another_does_not_get_its_action(lab):
    client, server = lab.connect(UDP, 3)
    flows = lab.nodes[1].flows
    for key in flows.list_keys():
        flow = flows.get(key)
        flows.set(key, flow[:48] + bytes(4) + flow[52:])
    with lab.count(1) as counts:
        exchange(client, server)
    assert (counts["misses"], counts["hits"], counts["learned"]) == (2, 0, 2)


@pytest.mark.parametrize("host", [1, 2])
@pytest.mark.parametrize("path", PATHS)
def test_copy_renews_the_lifetime_and_the_mac_address_but_is_not_delivered(lab, path, host):
    lab.choose_path(path)
    client, server = lab.connect(UDP, by_service=True)
    node, sent = lab.nodes[host], []
    fdb, key = node.kernel.maps["locals" if host == 1 else "remotes"], mac_key(mac_of(1))
    fdb.set(key, pack_address(0, unpack_address(fdb.get(key))[1]))

    def send():
        sent.append(b"number %d" % len(sent))
        client.send(sent[-1])
        assert server.recv(100) == sent[-1]

    learned = node.offload.read_counts()["learned"]
    force_renewal(lab, host, send)
    repeat_until(lambda: None, lambda: node.offload.read_counts()["learned"] > learned)
    send()
    assert unpack_address(fdb.get(key))[0] > 0


def test_copy_is_dropped_although_a_foreign_filter_has_classified_it(lab):
    client, server = lab.connect(UDP, 3)
    tc_command = ("tc", "-n", lab.nodes[1].namespace, "filter")
    run(*tc_command[:3], "qdisc", "replace", "dev", "port1", "clsact")
    run(*tc_command, "add", "dev", "port1", "ingress", "pref", "65530", "bpf", "bytecode", "1,6 0 0 1", "flowid", "1:1")
    sent = []
    force_renewal(lab, 1, lambda: sent.append(client.send(b"copied")))
    client.send(b"last")
    run(*tc_command, "del", "dev", "port1", "ingress", "pref", "65530")
    assert len(read_until(server, b"last")) == len(sent) + 1


@pytest.mark.parametrize(("host", "direction"), [(1, "egress"), (2, "ingress")], ids=["sender", "receiver"])
@pytest.mark.parametrize("partly", [False, True], ids=["all", "only that of the cache"])
def test_copy_is_dropped_although_the_vxlan_device_has_lost_its_filters(lab, host, direction, partly):
    lab.choose_path("direct")
    client, server = lab.connect(UDP, by_service=True)
    node, sent = lab.nodes[host], []
    kind, selector = ("filter", (direction, "pref", str(tc.FIRST_PRIORITY))) if partly else ("qdisc", ("clsact",))
    run("tc", "-n", node.namespace, kind, "del", "dev", "vxlan-6784", *selector)
    try:
        force_renewal(lab, host, lambda: sent.append(client.send(b"copied")))
        client.send(b"last")
        assert len(read_until(server, b"last")) == len(sent) + 1
    finally:
        node.stop()
        node.start()
        node.attach_programs()


def test_cache_ends_before_the_vxlan_device_is_removed(lab):
    client, _ = lab.connect(UDP)
    node = lab.nodes[1]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Rtnetlink, "delete_link", Mock(side_effect=InterruptedError))
        lab.sockets.callback(node.attach_programs)
        with pytest.raises(HostError):
            within(node.namespace, lambda: remove_vxlans("weave"))
    with lab.count(1) as counts:
        client.send(b"not cached")
    assert not counts["hits"]


@pytest.mark.parametrize("path", ["tunnel key", "direct"])
def test_removal_of_the_cache_ends_its_flows_so_that_no_copy_is_delivered(lab, path):
    lab.choose_path(path)
    client, server = lab.connect(UDP, by_service=True)
    node = lab.nodes[2]
    try:
        within(node.namespace, lambda: remove_flow_cache("weave"))
        node.set_lifetimes(0.49)
        for message in (b"due for a renewal", b"last"):
            client.send(message)
        assert len(read_until(server, b"last")) == 2
    finally:
        node.attach_programs()


def test_anti_spoofing_applies_to_new_flows_and_to_renewals(lab):
    client, server = lab.connect(UDP, 3)
    node, index = lab.nodes[1], lab.nodes[1].indexes["port1"]
    port_filter = within(node.namespace, lambda: attach_filter(index, mac_of(1), [ip_address(address_of(7))]))
    with lab.count(1) as counts:
        node.set_lifetimes(0.49)
        client.send(b"renews the lifetime, if it is not too late")
        repeat_until(lambda: None, lambda: port_filter.read().dropped["ipv4"] == 1)
        lab.open_socket(lab.containers[1], UDP).sendto(b"a new flow", server.getsockname())
        repeat_until(lambda: None, lambda: port_filter.read().dropped["ipv4"] == 2)
    port_filter.close()
    within(node.namespace, lambda: tc.detach(index, "ingress", tc.FIRST_PRIORITY))
    assert not counts["learned"]


def test_detached_port_is_not_cached_and_a_new_router_replaces_the_programs(lab):
    node, index = lab.nodes[1], lab.nodes[1].indexes["port1"]
    node.stop()
    node.start()
    assert [within(node.namespace, lambda: node.offload.attach_port(index, as_filter=True)) for _ in range(2)] == [
        True,
        False,
    ]
    assert within(node.namespace, lambda: detach_offload(index))
    with lab.count(1) as counts:
        lab.connect(UDP, 3)
    node.attach_programs()
    assert not counts["learned"] and counts["misses"] == 3, "only the other port traces its packets"


@pytest.mark.parametrize(("option", "value", "offset"), [(socket.IP_TOS, 0xB8, 15), (socket.IP_TTL, 9, 22)])
def test_rule_rewrites_the_dscp_or_ttl_of_a_packet_whose_flow_had_the_wanted_values(lab, option, value, offset):
    lab.nodes[1].set_rules(FORWARD.format("meta l4proto udp ip dscp set 0 ip ttl set 64"))
    client, _ = lab.connect(UDP)
    capture = lab.capture(lab.containers[2])
    client.send(b"usual")
    usual = read_until(capture, b"usual")[-1]
    client.setsockopt(socket.IPPROTO_IP, option, value)
    client.send(b"other")
    assert read_until(capture, b"other")[-1][offset] == usual[offset]


def test_rule_judges_a_packet_whose_df_bit_differs_from_that_of_its_flow(lab):
    client, server = lab.connect(UDP)
    lab.nodes[1].set_rules(FORWARD.format("ip frag-off & 0x4000 == 0 drop"))
    for discovery, message in ((PMTU_DONT, b"dropped"), (PMTU_DO, b"passed")):
        client.setsockopt(socket.IPPROTO_IP, IP_MTU_DISCOVER, discovery)
        client.send(message)
    assert server.recv(100) == b"passed"


def test_udp_entry_gets_its_long_timeout_from_the_first_packet_after_two_seconds(lab):
    lab.nodes[1].set_rules(FORWARD.format("ct state invalid drop"))
    client, server = (lab.open_socket(lab.containers[end], UDP) for end in (1, 2))
    lab.connect(UDP)
    server.bind((address_of(2), 0))
    client.connect(server.getsockname())
    client.send(b"hello")
    server.connect(server.recvfrom(100)[1])
    started = time.monotonic()
    for age in (0, 1.8, 2.15):
        time.sleep(max(0, started + age - time.monotonic()))
        exchange(client, server)

    def is_assured():
        entries = run(*inside(lab.nodes[1].namespace, "cat", "/proc/net/nf_conntrack")).splitlines()
        return any(f"sport={client.getsockname()[1]} " in entry and "ASSURED" in entry for entry in entries)

    repeat_until(lambda: None, is_assured)


def test_lifetime_is_not_renewed_if_a_rule_drops_the_copy(lab):
    client, _ = lab.connect(UDP, 3)
    lab.nodes[1].set_rules(DROP_UDP)
    with lab.count(1) as counts:
        force_renewal(lab, 1, lambda: client.send(b"message"))
    assert not counts["learned"]


@pytest.mark.parametrize("target", ["host", "uncached port"])
def test_copy_that_the_rules_send_elsewhere_is_dropped(lab, target):
    client, _ = lab.connect(UDP, by_service=True)
    node = lab.nodes[1]
    namespace, address = (node.namespace, address_of(101)) if target == "host" else (lab.containers[3], address_of(3))
    listener = lab.open_socket(namespace, UDP)
    listener.bind((address, 0))
    other = lab.open_socket(lab.containers[1], UDP)
    other.sendto(b"resolves the address", listener.getsockname())
    listener.recv(100)
    within(node.namespace, lambda: node.offload.attach_plain_port(node.indexes["port3"]))
    rule = f"ip daddr {SERVICES[4]} meta l4proto udp counter dnat to {address}:{listener.getsockname()[1]}"
    node.set_rules(f"chain moved {{ type nat hook prerouting priority -150; {rule}; }}")
    # In another zone, the flow is a new connection.
    node.set_rules("chain zone { type filter hook prerouting priority -300; ct zone set 1; }")
    with lab.count(1) as counts:
        force_renewal(lab, 1, lambda: client.send(b"copied"))
    other.sendto(b"last", listener.getsockname())
    # On a loaded machine, a packet may miss its lifetime and take the full path itself.
    assert len(read_until(listener, b"last")) == 1 + counts["misses"]
    assert "packets 1 " in run(*inside(node.namespace, "nft", "list chain inet test moved"))
    node.attach_programs()


def test_tag_of_a_traced_packet_does_not_reach_the_host_or_the_underlay(lab):
    hooks = {"input": "input", "output": "postrouting"}
    rules = [f"chain {name} {{ type filter hook {hook} priority 0; {{}} }}" for name, hook in hooks.items()]
    drop = 'oifname != "weave" meta priority > 0:ffff drop;'
    lab.nodes[1].set_rules("\n".join(rule.replace("{}", drop) for rule in rules))
    lab.connect(UDP)
    listener = lab.open_socket(lab.nodes[1].namespace, UDP)
    listener.bind((address_of(101), 0))
    lab.open_socket(lab.containers[1], UDP).sendto(b"for the host", listener.getsockname())
    assert listener.recv(100) == b"for the host"


# --- the choice of the path ---


@pytest.mark.parametrize("path", ["encapsulation", "direct"])
@pytest.mark.parametrize("change", ["deleted", "expired", "other next hop", "relayed", "mtu", "rollback", "restart"])
def test_cached_flow_returns_to_the_device_with_its_next_packet(lab, path, change):
    """Only the device's packets meet IPsec."""
    lab.choose_path(path)
    client, server = lab.connect(UDP)
    node = lab.nodes[1]
    settings = DIRECT if path == "direct" else {"encapsulate": True}
    match change:
        case "deleted":
            node.offload.delete_link(short_id_of(2))
        case "expired":
            node.write_link(**settings | {"direct_until": (time.monotonic() - 1, FOREVER)})
            node.offload.renew_links(time.monotonic() - 4, routes_directly=True)
        case "other next hop":
            node.write_link(**settings, remote="10.99.0.9")
        case "relayed":
            node.write_route(is_neighbour=False)
        case "mtu":
            node.write_link(**settings, mtu=1000)
        case "rollback":
            node.write_config(offload_layout=0)
        case "restart":
            node.stop()
            node.start()
    with lab.count(1) as counts:
        assert is_vxlan(send_and_capture(lab, client, server, bytes(1000)))
    assert not counts["encapsulated"] and counts["hits"] == (change != "rollback")
    node.attach_programs()


def test_cached_flow_follows_its_peer_to_sleeve(lab):
    lab.choose_path("direct")
    client, _ = lab.connect(UDP)
    node = lab.nodes[1]
    node.write_route(kind=KernelPathKind.SLEEVE)
    client.send(b"for sleeve")
    repeat_until(
        lambda: select.select([node.tap], [], [], PATIENCE_S), lambda: b"for sleeve" in os.read(node.tap, 2000)
    )


@pytest.mark.parametrize("change", ["fastdp", "no route", "rollback"])
def test_flow_is_cached_towards_the_tap_only_while_sleeve_carries_its_peer(lab, change):
    client, _ = lab.connect(UDP)
    node, entry = lab.nodes[1], (mac_of(2).hex(":"), "dev", "vethwe-sleeve", "master")

    def later():
        lab.hold_lifetimes()
        with lab.count(1) as counts:
            client.send(b"to the TAP")
        return counts["hits"]

    node.write_route(kind=KernelPathKind.SLEEVE)
    run("bridge", "-n", node.namespace, "fdb", "replace", *entry, "static", "sticky")
    try:
        repeat_until(lambda: None, later)
        if change == "rollback":
            node.write_config(offload_layout=0)
        else:
            node.write_route(kind=KernelPathKind.FAST if change == "fastdp" else KernelPathKind.NONE)
        assert not any(later() for _ in range(3))
    finally:
        run("bridge", "-n", node.namespace, "fdb", "del", *entry)


def restart_router(node):
    node.stop()
    node.start()


def recreate_tap(node, guards=()):
    run("ip", "-n", node.namespace, "link", "del", "vethwe-sleeve")
    shape = BridgeSpec("weave", "", MTU, flood_port=PORT)
    repairs = restore_sleeve_tap(Mock(), shape, Mock(), node, node.kernel.sleeve_ifindex, guards)
    assert within(node.namespace, lambda: list(repairs)) == ["vethwe-sleeve was gone"]


def test_new_taps_get_their_filters_before_they_are_up(lab):
    node, were_up = lab.nodes[1], []
    recreate_tap(node, [lambda: were_up.append(get_link("vethwe-sleeve").up)])
    run("ip", "-n", node.namespace, "link", "del", "vethwe-ctl")
    repairs = restore_control_tap(Mock(kernel=node.kernel), [lambda: were_up.append(get_link("vethwe-ctl").up)])
    assert within(node.namespace, lambda: list(repairs)) == ["vethwe-ctl was gone"]
    assert were_up == [False, False]


@pytest.mark.parametrize("replace_tap", [restart_router, recreate_tap])
def test_copy_of_a_cached_flow_does_not_reach_a_new_tap(lab, replace_tap):
    client, _ = lab.connect(UDP)
    node = lab.nodes[1]
    replace_tap(node)
    # The bridge learns such an entry while the new router's links still use sleeve.
    entry = (mac_of(2).hex(":"), "dev", "vethwe-sleeve", "master")
    run("bridge", "-n", node.namespace, "fdb", "replace", *entry, "static", "sticky")
    try:
        with lab.count(1) as counts:
            force_renewal(lab, 1, lambda: client.send(b"copied"))
        lab.open_socket(lab.containers[1], UDP).sendto(b"last", client.getpeername())
        frames = b""
        while b"last" not in frames:
            assert select.select([node.tap], [], [], PATIENCE_S)[0]
            frames += os.read(node.tap, 2000)
        assert frames.count(b"copied") == counts["misses"]
    finally:
        run("bridge", "-n", node.namespace, "fdb", "del", *entry)
        node.attach_programs()


def test_next_router_keeps_flows_and_bindings_and_accepts_direct_routing(lab):
    lab.choose_path("direct")
    client, server = lab.connect(UDP)
    node = lab.nodes[2]
    node.set_rules(DROP_UDP)
    bindings = node.offload.list_bindings()
    node.stop()
    exchange(client, server)
    node.start()
    node.attach_programs()
    assert node.offload.list_bindings() == bindings and node.offload.list_links() == [short_id_of(1)]
    assert not is_vxlan(send_and_capture(lab, client, server))


# --- VXLAN ---


@both_families
@pytest.mark.parametrize("tos", [0, 0xB9, 3])
def test_encapsulation_gives_the_same_bytes_as_the_device(lab, version, tos):
    lab.choose_path("tunnel key")
    client, server = lab.connect(UDP, version=version)
    option = (socket.IPPROTO_IP, socket.IP_TOS) if version == 4 else (socket.IPPROTO_IPV6, socket.IPV6_TCLASS)
    client.setsockopt(*option, tos)
    by_device = send_and_capture(lab, client, server)
    lab.choose_path("encapsulation")
    lab.nodes[1].end_tunnel_lifetimes()
    exchange(client, server)
    lab.hold_lifetimes()
    with lab.count(1) as counts:
        by_program = send_and_capture(lab, client, server)
    assert counts["encapsulated"] == has_feature(lab, KernelFeature.ENCAPSULATE)

    def blank_varying(frame):
        """The IDs of IPv4 with their checksums."""
        spans = [(18, 20), (24, 26), *([(68, 70), (74, 76)] if version == 4 else [])]
        return bytes(0 if any(start <= at < end for start, end in spans) else byte for at, byte in enumerate(frame))

    assert blank_varying(by_program) == blank_varying(by_device) and sum_words(by_program[14:34]) == 0xFFFF


@pytest.mark.parametrize(
    ("change", "undo"),
    [
        ("ip neigh replace 10.99.0.2 lladdr 02:ee:00:00:00:09 dev eth0", "ip neigh del 10.99.0.2 dev eth0"),
        (f"ip rule add ipproto udp dport {PORT} blackhole", f"ip rule del ipproto udp dport {PORT} blackhole"),
        ("ip xfrm policy add dst 10.99.0.2 dir out action block", "ip xfrm policy flush"),
        (
            f"nft table ip t {{ chain c {{ type filter hook output priority 0; udp dport {PORT} drop; }}; }}",
            "nft flush ruleset",
        ),
    ],
    ids=["neighbour", "rule by port", "IPsec policy", "output rule"],
)
def test_encapsulation_follows_the_hosts_decision_after_a_lifetime(lab, change, undo):
    lab.choose_path("encapsulation")
    node = lab.nodes[1]
    node.write_route()
    client, server = lab.connect(UDP)
    run(*inside(node.namespace, *change.split()))
    node.end_tunnel_lifetimes()
    for _ in range(3):
        client.send(b"lost")
    run(*inside(node.namespace, *undo.split()))
    node.end_tunnel_lifetimes()
    client.send(b"last")
    assert read_until(server, b"last") == [b"last"]


@pytest.mark.parametrize("change", ["meta mark set 1", "ip dscp set af11", "meta priority set 65537"])
def test_outer_headers_are_not_learned_if_a_rule_changes_the_packet(lab, change):
    lab.choose_path("encapsulation")
    lab.nodes[1].set_rules(f"chain out {{ type filter hook output priority 0; udp dport {PORT} {change}; }}")
    with lab.count(1) as counts:
        lab.connect(UDP)
    assert counts["hits"] and not counts["encapsulated"]


@both_families
def test_uncached_packets_meet_the_inner_rules_and_skip_the_outer_ones_unless_udp_is_suspended(lab, version):
    lab.choose_path("encapsulation")
    for node in lab.nodes.values():
        node.offload.configure_cache(tcp=False, udp=True, follow_tcp=True)
    client, server = lab.connect(TCP, version=version)
    lab.nodes[1].set_rules(FORWARD.format("tcp flags psh counter"))
    with lab.count(1) as later:
        exchange(client, server)
    assert "packets 0 " not in run(*inside(lab.nodes[1].namespace, "nft", "list chain inet test forward"))
    assert bool(later["encapsulated"]) == has_feature(lab, KernelFeature.ENCAPSULATE)
    assert bool(later["decapsulated"]) == (version == 4 or has_feature(lab, KernelFeature.DECAPSULATE_IPV6))
    lab.nodes[1].offload.configure_cache(tcp=False, udp=False, follow_tcp=True)
    with lab.count(1) as suspended:
        exchange(client, server)
    assert not later["hits"] and not suspended


@pytest.mark.parametrize("sender", [1, 9], ids=["next hop", "VRRP"])
def test_link_is_decapsulated_only_while_the_input_path_admits_it(lab, sender):
    lab.choose_path("encapsulation")
    client, server = lab.connect(UDP)
    node, frame = lab.nodes[2], send_and_capture(lab, client, server)
    # The capture has a partial checksum, and UDP needs none.
    frame = frame[:6] + underlay_mac(sender) + frame[12:90] + bytes(2) + frame[92:]
    switch = lab.capture(lab.underlay.switch, "p2")

    def is_decapsulated():
        with lab.count(2) as counts:
            switch.send(frame)
        sent.append(frame)
        return counts["decapsulated"]

    sent = []
    repeat_until(lambda: None, is_decapsulated)
    node.set_tunnel_lifetimes(0.2)
    is_decapsulated()
    client.send(b"last")
    assert len(read_until(server, b"last")) == len(sent) + 1, "no copy is delivered"
    node.set_rules(f"chain in {{ type filter hook input priority 0; udp dport {PORT} drop; }}")
    repeat_until(lambda: None, lambda: not any(is_decapsulated() for _ in range(10)))


def test_link_whose_exit_has_just_changed_gets_no_lifetime(lab):
    """With a multipath route, a lifetime would move all flows to the path of one."""
    lab.choose_path("encapsulation")
    client, _ = lab.connect(UDP)
    node = lab.nodes[1]
    lab.sockets.callback(run, "ip", "-n", node.namespace, "neigh", "del", "10.99.0.2", "dev", "eth0")
    run("ip", "-n", node.namespace, "neigh", "replace", "10.99.0.2", "lladdr", underlay_mac(9).hex(":"), "dev", "eth0")
    node.set_tunnel_lifetimes(-1)
    with lab.count(1) as counts:
        for _ in range(2):
            client.send(b"message")
    assert not counts["encapsulated"]


def test_syn_has_the_mark_that_the_host_gives_to_its_vxlan_packet(lab):
    lab.choose_path("encapsulation")
    node = lab.nodes[2]
    node.set_rules("chain marks { type filter hook prerouting priority mangle; iifname eth0 meta mark set 1; }")
    node.set_rules(FORWARD.format("tcp flags == syn meta mark != 1 drop"))
    datagrams, listener = lab.connect(UDP), lab.open_socket(lab.containers[2], TCP)
    listener.bind((address_of(2), 0))
    listener.listen()
    for _ in range(5):
        force_renewal(lab, 2, lambda: exchange(*datagrams))
        with lab.count(2) as counts:
            lab.open_socket(lab.containers[1], TCP).connect(listener.getsockname())
        assert not counts["decapsulated"]


def test_vxlan_from_another_neighbour_is_left_to_the_hosts_rules(lab):
    lab.choose_path("encapsulation")
    client, server = lab.connect(UDP)
    capture = lab.capture(lab.underlay.switch, "p2")
    client.send(b"genuine")
    genuine = read_until(capture, b"genuine")[-1]
    assert server.recv(100) == b"genuine"
    rule = f"udp dport {PORT} ether saddr != {underlay_mac(1).hex(':')} drop"
    lab.nodes[2].set_rules(f"chain in {{ type filter hook input priority 0; {rule}; }}")
    with lab.count(2) as counts:
        lab.inject(genuine[:6] + underlay_mac(9) + genuine[12:])
        client.send(b"last")
        assert server.recv(100) == b"last"
    assert counts["decapsulated"] == 1


def test_marked_packet_is_not_routed_directly(lab):
    lab.choose_path("direct")
    lab.nodes[1].set_rules(FORWARD.format("meta mark set 7"))
    with lab.count(1) as counts:
        lab.connect(UDP)
    assert not counts["direct-out"]


@pytest.mark.skipif(KERNEL < (6, 6), reason="the kernel has no tcx: use Linux 6.6")
def test_underlay_with_our_programs_can_get_an_ingress_qdisc(lab):
    qdisc = "tc", "-n", lab.nodes[1].namespace, "qdisc"
    run(*qdisc, "add", "dev", "eth0", "handle", "ffff:", "ingress")
    run(*qdisc, "del", "dev", "eth0", "ingress")
    assert within(lab.nodes[1].namespace, list_underlays) == [lab.nodes[1].indexes["eth0"]]


@pytest.mark.parametrize("fault", ["none", "congestion", "UDP checksum", "IP checksum", "source", "VNI", "no link"])
def test_only_plain_vxlan_from_the_flows_link_is_decapsulated(lab, fault):
    lab.choose_path("encapsulation")
    client, server = lab.connect(UDP)
    inner = build_udp(address_of(1), address_of(2), b"inner", ports=(client.getsockname()[1], server.getsockname()[1]))
    payload = encode_packet(short_id_of(1) + 5 * (fault == "VNI"), short_id_of(2), mac_of(2) + mac_of(1) + inner)
    outer = bytearray(
        build_udp("10.99.0.9" if fault == "source" else "10.99.0.1", "10.99.0.2", payload, ports=(1, PORT))
    )
    if fault != "UDP checksum":
        outer[28:30] = bytes(2)
    outer[3], outer[12:14] = 3 * (fault == "congestion"), bytes(2)
    outer[12:14] = struct.pack("!H", 0xFFFF - sum_words(bytes(outer[2:22])) ^ (fault == "IP checksum"))
    if fault == "no link":
        lab.nodes[2].offload.clear_links()
    with lab.count(2) as counts:
        lab.capture(lab.nodes[1].namespace).send(underlay_mac(2) + underlay_mac(1) + outer)
        client.send(b"last")
        received = read_until(server, b"last")
    assert counts["decapsulated"] == {"none": 2, "no link": 0}.get(fault, 1)
    assert b"inner" not in received or fault in ("none", "UDP checksum", "no link")


# --- direct routing ---


@pytest.fixture
def uncached(lab):
    lab.choose_path("direct")
    for node in lab.nodes.values():
        node.offload.configure_cache(tcp=False, udp=False, follow_tcp=True)
    return lab


@both_families
def test_direct_routing_replaces_only_the_mac_addresses(uncached, version):
    client, server = uncached.connect(UDP, version=version)
    ends = [uncached.capture(uncached.containers[end]) for end in (1, 2)]
    on_wire = send_and_capture(uncached, client, server)
    sent, received = (read_until(end, b"captured")[-1] for end in ends)
    assert sent == received and on_wire == underlay_mac(2) + underlay_mac(1) + sent[12:]
    assert uncached.nodes[2].offload.read_direct_counters()[1].received


def test_directly_routed_packets_meet_the_receivers_rules(uncached):
    client, server = uncached.connect(UDP)
    uncached.nodes[2].set_rules(FORWARD.format('iifname "weave" udp length 15 drop'))
    client.send(b"7 bytes")
    assert not is_vxlan(send_and_capture(uncached, client, server))


@pytest.mark.parametrize(
    "reason", ["source", "destination", "fragment", "retained", "ttl 7", "ttl 255", "unproven", "dscp", "new address"]
)
def test_what_direct_routing_cannot_carry_stays_in_vxlan(uncached, reason):
    client, server = uncached.connect(UDP)
    node = uncached.nodes[1]
    node.write_link(**DIRECT, routed=True)
    client.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, 8)
    assert not is_vxlan(send_and_capture(uncached, client, server))
    missed = node.offload.read_direct_counters()[1].missed
    match reason.split():
        case ["source"]:
            node.offload.delete_binding(ip_address(address_of(1)).packed)
        case ["destination"]:
            node.offload.set_binding(ip_address(address_of(2)).packed, KernelBinding(mac_of(2), name_of(7)), 0)
        case ["retained"]:
            node.write_route(retained=True)
        case ["ttl", ttl]:
            client.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, int(ttl))
        case ["dscp"]:
            client.setsockopt(socket.IPPROTO_IP, socket.IP_TOS, 0xE0)
        case ["new", "address"]:
            binding = KernelBinding(mac_of(1), None, node.indexes["port1"])
            node.offload.set_binding(ip_address(address_of(1)).packed, binding, FOREVER)
        case ["unproven"]:
            node.write_link(**DIRECT | {"direct_until": (0, FOREVER)})
    capture = uncached.capture(node.namespace)
    client.send(bytes(1500 * (reason == "fragment")) + b"captured")
    server.recv(2000)
    assert is_vxlan(read_until(capture, b"captured")[-1])
    assert node.offload.read_direct_counters()[1].missed - missed == (reason == "unproven")


@pytest.mark.parametrize("cached", [False, True])
def test_containers_address_is_refused_from_another_mac_address(lab, cached):
    lab.choose_path("direct")
    client, server = lab.connect(UDP)
    lab.nodes[2].set_rules(FORWARD.format("iifname eth0 drop"))
    if not cached:
        lab.nodes[2].offload.invalidate_flows()
    packet = build_udp(
        address_of(1), address_of(2), b"forged", ports=(client.getsockname()[1], server.getsockname()[1])
    )
    with lab.count(2) as counts:
        lab.inject(underlay_mac(2) + underlay_mac(9) + packet)
        client.send(b"last")
        assert read_until(server, b"last") == [b"last"]
    assert counts["wrong-sender"] == 1


@pytest.mark.parametrize(
    "case", ["outside client", "source without a binding", "no probes", "not accepted", "expired", "rollback", "routed"]
)
def test_other_packets_from_the_underlay_are_left_to_the_host(uncached, case):
    node = uncached.nodes[2]
    server = uncached.open_socket(uncached.containers[2], UDP)
    server.bind((address_of(2), 4000))
    server.setsockopt(socket.IPPROTO_IP, 12, 1)  # IP_RECVTTL
    run(*inside(node.namespace, "sysctl", "-qw", "net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.eth0.rp_filter=0"))
    match case:
        case "source without a binding":
            node.offload.delete_binding(ip_address(address_of(1)).packed)
        case "no probes":
            node.set_last_probe(time.monotonic() - 6)
        case "not accepted":
            node.write_link(encapsulate=True)
        case "expired":
            node.offload.renew_links(time.monotonic() - 16, routes_directly=True)
        case "rollback":
            node.write_config(offload_layout=0)
        case "routed":
            node.write_link(**DIRECT, routed=True)
    source = "192.0.2.1" if case == "outside client" else address_of(1)
    sender = underlay_mac(9 if case in ("outside client", "routed") else 1)
    frame = underlay_mac(2) + sender + build_udp(source, address_of(2), b"message")
    uncached.inject(frame)
    ((_, _, ttl),) = server.recvmsg(100, 100)[1]
    assert ttl[0] == (64 if case == "routed" else 63)


@pytest.mark.parametrize("kind", [UDP, TCP], ids=["udp", "tcp"])
def test_payload_with_the_magic_of_probes_at_any_offset_is_routed_directly(uncached, kind):
    client, server = uncached.connect(kind)
    with uncached.count(2) as counts:
        for offset in range(PROBE_OFFSET):
            exchange(client, server, bytes(offset) + PROBE_MAGIC + PROBE_REQUEST + bytes(100))
    assert counts["direct-in"] >= PROBE_OFFSET and not counts["probes"]


def test_packet_that_the_host_routes_with_a_containers_source_does_not_leave(uncached):
    node = uncached.nodes[1]
    server = uncached.open_socket(uncached.containers[2], UDP)
    server.bind((address_of(2), 4000))
    route = "route", "add", f"{address_of(2)}/32", "via", "10.99.0.2"
    forger = uncached.open_socket(node.namespace, UDP)
    forger.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
    forger.bind((address_of(1), 4000))
    run("ip", "-n", node.namespace, *route)
    with uncached.count(1) as counts:
        forger.sendto(b"forged", server.getsockname())
        uncached.open_socket(uncached.containers[1], UDP).sendto(b"last", server.getsockname())
        received = read_until(server, b"last")
        repeat_until(lambda: None, lambda: node.offload.read_counts()["forged"])
    run("ip", "-n", node.namespace, "route", "del", *route[2:])
    assert received == [b"last"] and counts["forged"] == 1


@pytest.mark.parametrize("cached", [False, True])
@pytest.mark.parametrize("detour", ["sender", "receiver", "epoch"])
def test_connection_that_has_used_vxlan_stays_in_it_and_a_new_one_is_routed_directly(lab, cached, detour):
    """A stateful firewall would find its later segments outside the window."""
    lab.choose_path("direct")
    for node in lab.nodes.values():
        node.offload.configure_cache(tcp=cached, udp=False, follow_tcp=True)
    client, server = lab.connect(TCP)
    assert not is_vxlan(send_and_capture(lab, client, server))
    node = lab.nodes[2 if detour == "receiver" else 1]
    if detour == "epoch":
        node.write_link(**DIRECT, epoch=1)
    else:
        node.write_link(**DIRECT | {"direct_until": (0, 0)})
        exchange(client, server)
        node.write_link(**DIRECT)
    exchange(client, server)
    assert is_vxlan(send_and_capture(lab, client, server)) and is_vxlan(send_and_capture(lab, server, client, b"back"))
    assert not is_vxlan(send_and_capture(lab, *lab.connect(TCP)))


def test_packets_are_accepted_from_the_last_proven_way_after_ours_has_changed(uncached):
    client, server = uncached.connect(UDP)
    node = uncached.nodes[2]
    node.write_link(accept=Acceptance.PROBES_TOO, exit=Exit(1, underlay_mac(9), underlay_mac(2)))
    assert not is_vxlan(send_and_capture(uncached, client, server))


def test_heartbeat_shows_how_the_host_sends_to_a_peer(uncached):
    node, heartbeat = uncached.nodes[1], encode_packet(short_id_of(1), short_id_of(2), bytes(100))
    uncached.connect(UDP)
    run("ip", "-n", node.namespace, "neigh", "replace", "10.99.0.2", "lladdr", "02:ee:00:00:00:09", "dev", "eth0")
    uncached.open_socket(node.namespace, UDP).sendto(heartbeat, ("10.99.0.2", PORT))
    run("ip", "-n", node.namespace, "neigh", "del", "10.99.0.2", "dev", "eth0")
    way, sent_at = node.offload.read_sighting(short_id_of(2))
    assert way == (node.indexes["eth0"], underlay_mac(9), underlay_mac(1)) and 0 < sent_at <= time.monotonic()


@both_families
def test_probe_with_the_links_token_is_returned_and_reaches_the_daemon(uncached, version):
    def build_probe(source, destination, state, token):
        padding = bytes(PROBE_OFFSET - (42 if version == 4 else 62))
        payload = padding + PROBE_MAGIC + state + bytes(4) + token.to_bytes(8, "big") + bytes(1000)
        return build_udp(address_of(source, version), address_of(destination, version), payload)

    control, upcalls = uncached.nodes[1].kernel.control_fd, []

    def read_upcall():
        select.select([control], [], [], PATIENCE_S)
        upcalls.append(os.read(control, 2000))

    raw = uncached.capture(uncached.nodes[1].namespace)
    with uncached.count(2) as counts:
        raw.send(underlay_mac(2) + underlay_mac(1) + build_probe(1, 2, PROBE_REQUEST, TOKEN))
        repeat_until(read_upcall, lambda: PROBE_MAGIC in upcalls[-1])
    vni = make_vni(short_id_of(2), short_id_of(1))
    assert unpack_upcall(upcalls[-1]) == (UpcallReason.PROBE_REPLY, vni, pack_host("10.99.0.2"))
    assert upcalls[-1][UPCALL_SIZE:] == underlay_mac(1) + underlay_mac(2) + build_probe(2, 1, PROBE_REPLY, TOKEN)
    assert (counts["probes"], counts["direct-in"]) == (1, 0)


# --- filters ---


def test_foreign_qdisc_and_filters_are_left_alone_without_tcx(lab, monkeypatch):
    node = lab.nodes[1]
    monkeypatch.setattr(tcx, "is_usable", lambda index, program: False)

    def check():
        run("ip", "link", "add", "other0", "type", "veth", "peer", "name", "other1")
        first, second = map(socket.if_nametoindex, ("other0", "other1"))
        run("tc", "qdisc", "add", "dev", "other0", "ingress")
        with pytest.raises(KernelError, match="it has an ingress qdisc"):
            node.offload.attach_port(first)
        assert not has_offload(first)
        tc.attach(second, {"egress": node.kernel.loaded.forwarding["egress"]}, 3, "foreign")
        with pytest.raises(KernelError, match="another tc filter has priority 3"):
            node.offload.attach_plain_port(second)
        tc.detach(second, "egress", 3)
        tc.attach(second, {"egress": node.kernel.loaded.forwarding["egress"]}, 4, "foreign")
        assert [node.offload.attach_underlay(second) for _ in range(2)] == [True, False]
        assert list_underlays() == [node.indexes["eth0"], second]
        assert [detach_offload(second) for _ in range(2)] == [True, False]
        assert [entry.name for entry in tc.list_filters(second, "egress")] == ["foreign"]
        tc.detach(second, "egress", 4)
        assert node.offload.attach_underlay(second) and detach_offload(second)
        assert "clsact" not in run("tc", "qdisc", "show", "dev", "other1")
        run("ip", "link", "del", "other0")
        assert not detach_offload(second)

    within(node.namespace, check)


@pytest.mark.parametrize(("directions", "has_qdisc"), [(["ingress"], True), (["ingress", "egress"], False)])
def test_new_port_gets_a_qdisc_on_a_cached_bridge_but_not_on_an_underlay(lab, directions, has_qdisc):
    program = lab.nodes[1].kernel.loaded.forwarding["egress"]

    def check():
        run("ip", "link", "add", "br0", "type", "bridge")
        bridge = socket.if_nametoindex("br0")
        tc.attach(bridge, dict.fromkeys(directions, program), name=FILTER_NAME)
        with TrafficControl() as filters:
            assert needs_clsact(filters, bridge) == has_qdisc

    with namespace() as host:
        within(host, check)


def test_foreign_filter_in_the_place_of_ours_on_the_vxlan_device_is_named_and_no_failure(lab):
    node, filters = lab.nodes[1], ("tc", "-n", lab.nodes[1].namespace, "filter")
    place = "dev", "vxlan-6784", "ingress", "pref", "1"
    run(*filters, "del", *place)
    run(*filters, "add", *place, "protocol", "ip", "u32", "match", "ip", "protocol", "99", "0xff")
    assert within(node.namespace, lambda: list(node.kernel.restore_programs())) == []
    problems = list(node.offload.tunnel_problems.values())
    run(*filters, "del", *place)
    assert len(within(node.namespace, lambda: list(node.kernel.restore_programs()))) == 1
    assert problems == ["the tc filter u32 has priority 1 at the ingress of vxlan-6784"]
    assert not node.offload.tunnel_problems


def test_programs_of_the_vxlan_device_are_restored(lab):
    node = lab.nodes[1]
    within(node.namespace, lambda: tc.detach(node.kernel.vxlan_ifindex, "egress", tc.FIRST_PRIORITY))
    repairs = [within(node.namespace, lambda: list(node.kernel.restore_programs())) for _ in range(2)]
    assert repairs == [["vxlan-6784 had lost a BPF program of the flow cache and direct routing"], []]
