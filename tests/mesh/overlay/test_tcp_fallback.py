"""Frames over TCP in simulated meshes: when a link begins to carry them, and when it stops."""

import pytest

from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName, parse_peer_name
from mesh.overlay.peer_paths import PathKind, list_peer_paths, list_stalled_neighbours
from mesh.overlay.tcp_fallback import MAX_ANNOUNCED, decode_announcement, encode_announcement
from tests.mesh.hosts import BROADCAST, mac_of
from tests.mesh.overlay.sites import Sites
from tests.vectors import vectors


def test_mesh_with_udp_never_uses_tcp():
    sites = Sites(3)
    sites.clock.run(10)
    assert sites.keep_frames(1)
    assert not any(host.tcp.counts for host in sites.nodes.values())


@pytest.mark.parametrize("stall_s", [2.6, 3.1, 4.3, 20.1])
@pytest.mark.parametrize("stalled", [1, 2], ids=["acceptor", "dialer"])
def test_router_that_stalls_after_the_handshake_is_not_taken_for_blocked_udp(stalled, stall_s):
    sites = Sites(2)
    assert sites.clock.run(5, lambda: all(host.udp_links for host in sites.nodes.values()), 0.001)
    sites.nodes[stalled].suspend()
    sites.clock.run(stall_s)
    sites.nodes[stalled].resume()
    assert sites.await_frames(2) and sites.keep_frames(3)
    assert not any(host.router.failover.counts.total() or host.tcp.counts for host in sites.nodes.values())


def test_new_link_without_udp_works_before_the_last_arp_request_of_a_first_contact():
    sites = Sites(2)
    sites.block_udp([1], [2])
    # Names resolve from this moment on. Linux sends three requests, a second apart, and then fails the connection.
    assert sites.clock.run(5, lambda: all(host.router.connections for host in sites.nodes.values()), 0.001)
    sites.clock.run(1.75)
    assert sites.keep_frames(1)


@pytest.mark.release
@pytest.mark.parametrize("blocked_later", [False, True], ids=["from the start", "while in use"])
def test_host_without_udp_gets_frames_within_five_seconds_and_returns_to_udp(blocked_later):
    sites = Sites(4)
    if blocked_later:
        sites.clock.run(10)
        assert sites.keep_frames(1)
    sites.block_udp([4], [1, 2, 3])
    assert sites.await_frames(5)
    sites.clock.run(10)
    assert sites.list_tcp_links() == {(1, 4)}
    # Sleeve's hold time ends the other connections, but not this one.
    connection = sites.nodes[4].router.connections[1]
    sites.clock.run(130)
    assert sites.keep_frames(1) and connection.active and sites.list_tcp_links() == {(1, 4)}
    paths = list_peer_paths(sites.nodes[4].router)
    assert [(path.kind, path.via) for path in paths] == [(PathKind.TCP, None), *[(PathKind.RELAYED, 1)] * 2]

    sites.udp_drops.clear()
    assert sites.clock.run(5, lambda: not sites.list_tcp_links())
    assert sites.await_frames(2) and connection.active


def test_link_over_tcp_is_reported_as_stalled_when_its_keepalives_have_long_ended():
    sites = Sites(2)
    sites.block_udp([1], [2])
    assert sites.await_frames(5)
    sites.tcp_drops |= sites.udp_drops
    for seconds, stalled in ((3, [[], []]), (4, [[2], [1]])):
        sites.clock.run(seconds)
        assert [list_stalled_neighbours(host.router) for host in sites.nodes.values()] == stalled


@pytest.mark.release
@pytest.mark.parametrize("udp_s", [0, 5], ids=["never had UDP", "had UDP"])
@pytest.mark.parametrize("idle_s", [10, 200], ids=["awake", "dormant"])
def test_link_over_tcp_is_replaced_when_its_stream_hangs(udp_s, idle_s):
    sites = Sites(2)
    sites.clock.run(udp_s)
    sites.block_udp([1], [2])
    assert sites.await_frames(5)
    sites.clock.run(idle_s)
    # The stream stays stalled afterwards, as behind a gateway that has lost its state.
    sites.tcp_drops |= sites.udp_drops
    sites.clock.run(4.5)
    sites.tcp_drops.clear()
    assert sites.await_frames(10) and sites.keep_frames(10)


def start_dormant_pair():
    sites = Sites(2)
    sites.block_udp([1], [2])
    sites.clock.run(5)
    links = [link for host in sites.nodes.values() for link in host.tcp.links()]
    assert keep_working(sites, links, 70) and all(link.is_dormant for link in links)
    return sites, links


def keep_working(sites, links, seconds):
    return not sites.clock.run(seconds, lambda: not all(link.working for link in links), 0.01)


@pytest.mark.release
def test_idle_link_sends_few_messages_and_wakes_without_a_stall():
    sites, links = start_dormant_pair()
    before = sites.messages
    assert keep_working(sites, links, 60) and sites.messages - before < 50
    sites.nodes[1].frames.on_captured(BROADCAST + mac_of(1) + bytes(48))
    assert keep_working(sites, links, 5) and not any(link.is_dormant for link in links)
    assert sites.nodes[2].delivered


def test_dormant_link_that_fails_is_reported():
    sites, links = start_dormant_pair()
    sites.tcp_drops |= sites.udp_drops
    assert sites.clock.run(10, lambda: all(link.is_dead for link in links))


@pytest.mark.release
def test_peer_that_never_announces_idleness_keeps_its_frequent_keepalives():
    sites, links = start_dormant_pair()
    for _ in range(3):
        links[0].wake()
        assert keep_working(sites, links, 30) and not links[1].is_dormant


def exchange_ping(sites, sender, receiver):
    """Return whether a request is answered. Unlike in `exchange_frames`, the other hosts stay idle."""
    for one, other in ((sender, receiver), (receiver, sender)):
        frame = mac_of(other) + mac_of(one) + str(sites.clock.now()).encode().ljust(48)
        sites.nodes[one].frames.on_mac_learned(mac_of(other), PeerName(other))
        sites.nodes[one].frames.on_captured(frame)
        sites.clock.run(0.05)
        if not sites.nodes[other].delivered[frame]:
            return False
    return True


@pytest.mark.release
@pytest.mark.parametrize("idle_s", [80, 81.1, 82.2, 83.3, 400])
@pytest.mark.parametrize(
    ("sender", "receiver", "cut_off"), [(3, 1, [3]), (1, 3, [3]), (2, 3, [3]), (3, 2, [2, 3]), (2, 3, [2, 3])], ids=str
)
def test_dormant_link_with_an_alternative_fails_over_within_two_seconds(idle_s, sender, receiver, cut_off):
    sites = Sites(3)
    sites.block_udp([3], [1, 2])
    sites.clock.run(idle_s)
    assert sites.nodes[3].tcp.forwarders[1].is_dormant
    sites.block_udp([1], cut_off)
    sites.tcp_drops |= {pair for pair in sites.udp_drops if 1 in pair}
    deadline = sites.clock.now() + 2
    while not exchange_ping(sites, sender, receiver):
        assert sites.clock.now() < deadline


@pytest.mark.release
def test_spare_connection_stays_open_and_is_relaxed_only_while_the_host_is_idle():
    sites = Sites(3)
    sites.block_udp([3], [1, 2])
    sites.clock.run(100)
    connections = list(sites.nodes[3].router.connections.values())
    sites.clock.run(300)
    assert [each.active and each.overlay.is_relaxed for each in connections] == [True, True]
    assert sites.keep_frames(1) and not any(each.overlay.is_relaxed for each in connections)
    sites.udp_drops.clear()
    assert sites.clock.run(5, lambda: all(each.overlay.attrs()["name"] == "sleeve" for each in connections))


def test_connection_without_udp_is_not_spare_beside_a_relay_with_udp():
    sites = Sites(3)
    sites.block_udp([2], [3])
    sites.clock.run(30)
    connection = sites.nodes[3].router.connections[2]
    assert sites.clock.run(60, lambda: not connection.active)


@pytest.mark.release
def test_spare_connection_ends_after_a_relay_with_udp_has_appeared():
    sites = Sites(3)
    sites.block_udp([3], [1, 2])
    sites.clock.run(200)
    connection = sites.nodes[3].router.connections[2]
    sites.udp_drops -= {(1, 3), (3, 1)}
    assert sites.clock.run(70, lambda: not connection.active) and sites.keep_frames(1)


@pytest.mark.parametrize(("cut_s", "requested"), [(1, False), (2.45, True)], ids=["for an echo", "for the data path"])
def test_connection_whose_request_is_unanswered_keeps_its_frequent_keepalives(cut_s, requested):
    sites = Sites(2)
    sites.block_udp([1], [2])
    sites.clock.run(cut_s)
    sites.tcp_drops |= sites.udp_drops
    sites.clock.run(3)
    assert sites.nodes[2].tcp.forwarders[1].requested == requested
    assert not sites.nodes[2].router.connections[1].overlay.is_relaxed


@pytest.mark.release
def test_dormant_links_are_not_mistaken_for_links_with_udp():
    sites = Sites(3)
    sites.block_udp([1, 2, 3], [1, 2, 3])
    sites.clock.run(80)
    links = [link for host in sites.nodes.values() for link in host.tcp.links()]
    assert not sites.clock.run(400, lambda: not all(link.is_dormant for link in links))


def test_udp_that_fails_in_one_direction_falls_back_to_tcp():
    sites = Sites(2)
    sites.clock.run(2)
    sites.udp_drops.add((1, 2))
    assert sites.await_frames(5) and sites.list_tcp_links() == {(1, 2)}


@pytest.mark.parametrize("blocked_later", [False, True], ids=["from the start", "while in use"])
def test_relay_with_udp_is_preferred_to_tcp(blocked_later):
    sites = Sites(3)
    if blocked_later:
        sites.clock.run(10)
    sites.block_udp([2], [3])
    assert sites.await_frames(3)
    sites.clock.run(10)
    assert sites.keep_frames(5)
    assert not any(host.tcp.counts for host in sites.nodes.values())
    _, path = list_peer_paths(sites.nodes[2].router)
    assert (path.kind, path.via) == (PathKind.RELAYED, 1) and "UDP" in path.reason


def test_link_over_tcp_is_left_when_a_relay_with_udp_appears():
    sites = Sites(3)
    sites.block_udp([3], [1, 2])
    sites.clock.run(15)
    assert sites.list_tcp_links() == {(1, 3)}
    sites.udp_drops -= {(2, 3), (3, 2)}
    assert sites.clock.run(5, lambda: not sites.list_tcp_links())
    assert sites.await_frames(1) and sites.nodes[1].router.unicast(PeerName(3)) == 2


@pytest.mark.release
@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.parametrize("blocked_later", [False, True], ids=["from the start", "while in use"])
def test_two_sites_keep_exactly_one_link_over_tcp(seed, blocked_later):
    sites = Sites(6, seed)
    if blocked_later:
        sites.clock.run(10)
    sites.block_udp([1, 2, 3], [4, 5, 6])
    assert sites.await_frames(10)
    for _ in range(100):
        sites.exchange_frames()
    links = sites.list_tcp_links()
    assert len(links) == 1 and sites.keep_frames(5) and sites.list_tcp_links() == links


def test_hosts_that_all_lack_udp_reach_each_other_directly():
    sites = Sites(3)
    sites.block_udp([1, 2, 3], [1, 2, 3])
    sites.clock.run(15)
    assert sites.list_tcp_links() == {(1, 2), (1, 3), (2, 3)}


def test_link_over_tcp_that_falls_silent_is_replaced_by_another():
    sites = Sites(3)
    sites.block_udp([3], [1, 2])
    sites.clock.run(15)
    sites.tcp_drops |= {(1, 3), (3, 1)}
    assert sites.await_frames(2)
    assert sites.nodes[3].router.unicast(PeerName(1)) == 2


def test_link_that_passes_nothing_is_not_activated():
    sites = Sites(2)
    sites.clock.run(2)
    sites.partition([1], [2])
    assert not sites.await_frames(10) and not sites.list_tcp_links()


def test_silent_link_without_the_data_path_does_not_count_as_a_way():
    sites = Sites(3, older=[2])
    sites.clock.run(10)
    assert sites.keep_frames(1)
    sites.block_udp([3], [1, 2])
    sites.tcp_drops |= {(2, 3), (3, 2)}
    sites.nodes[3].router.connections[1].close(OSError("reset"))
    assert sites.await_frames(8) and sites.list_tcp_links() == {(1, 3)}


def test_peer_without_the_data_path_stays_pending():
    sites = Sites(2, older=[1])
    sites.block_udp([1], [2])
    sites.clock.run(20)
    connection = sites.nodes[2].router.connections[1]
    assert [slot.name for slot in connection.overlay.slots] == ["sleeve"] and not connection.established


@vectors("overlay", "tcp-links.json")
def test_announcement_has_the_documented_bytes(vector):
    links = {parse_peer_name(name): over_tcp for name, over_tcp in vector["links"].items()}
    assert encode_announcement(links).hex() == vector["message"]
    assert decode_announcement(bytes.fromhex(vector["message"])) == links


@pytest.mark.parametrize("size", [1, 6, 8, 7 * (MAX_ANNOUNCED + 1)])
def test_announcement_of_a_wrong_size_is_refused(size):
    with pytest.raises(ProtocolError):
        decode_announcement(b"\1" + bytes(size))


def test_failed_dial_explains_a_relayed_path_whatever_its_wording():
    sites = Sites(3, nat_traversal=False)
    sites.tcp_drops |= {(2, 3), (3, 2)}
    sites.clock.run(20)
    router = sites.nodes[2].router
    router.connection_maker.on_dial_failed(sites.nodes[3].address, OSError("unreachable"))
    assert [path.reason for path in list_peer_paths(router)] == ["", "no TCP connection can be made"]
