"""Routers across sites: dead links, NAT gateways and relays. `script/bench sites` measures the times."""

import json
import re
import time
from functools import partial

import pytest

from lab.net import inside, run
from lab.router import peer_name, wait_until
from lab.wan import scenarios, stress
from lab.wan.gateway import Nat
from lab.wan.scenarios import build_triangle
from lab.wan.testbed import PASSWORD, create_wan
from mesh.nat.status import TRANSLATED_REASON

# Far below the 60 s after which a silent connection times out.
LIMIT_S = 20.0


@pytest.mark.parametrize(
    ("password", "fastdp", "nat"),
    [(PASSWORD, True, None), (None, False, None), (None, True, None), (PASSWORD, True, Nat.PORT_PRESERVING)],
    ids=["encrypted", "sleeve", "vxlan", "punched"],
)
def test_dead_link_is_left_for_a_relay_until_it_works(password: str | None, fastdp: bool, nat: Nat | None) -> None:
    with create_wan(password=password, fastdp=fastdp) as wan:
        triangle = build_triangle(wan, nat)
        for udp_from in (triangle.sender, triangle.receiver, None):
            scenarios.break_link(wan, triangle, udp_from=udp_from, limit=LIMIT_S, hold=0, watch=0)
        # The tests of false failovers rely on this count.
        assert sum(router.count_failovers() for router in wan.routers.values()) >= 3


def test_dead_link_with_direct_routing_is_left_for_a_relay() -> None:
    with create_wan(password=None) as wan:
        triangle = build_triangle(wan, Nat.PORT_PRESERVING, same_lan=True, flags=("--direct-routing=auto",))

        def routes_directly() -> bool:
            links = wan.routers[triangle.sender].report()["Router"]["Connections"]
            return any((link["Attrs"] or {}).get("direct") for link in links)

        wait_until("the link routes directly", routes_directly, LIMIT_S)
        scenarios.break_link(wan, triangle, limit=LIMIT_S, hold=0, watch=0)


@pytest.mark.parametrize(("password", "nat"), [(PASSWORD, Nat.SYMMETRIC), (None, None)], ids=["sleeve", "vxlan"])
def test_silent_relay_is_left_for_another_until_it_answers(password: str | None, nat: Nat | None) -> None:
    with create_wan(password=password) as wan:
        scenarios.silence_relay(wan, nat, limit=LIMIT_S, watch=0)
        assert any(router.count_failovers() for router in wan.routers.values())
        wan.heal()
        hub, _, sender, _ = wan.hosts
        wan.await_way(sender, hub, "direct", timeout=LIMIT_S)


def test_names_and_address_requests_avoid_a_dead_link() -> None:
    with create_wan() as wan:
        hub, owner, asker = map(wan.add_host, ("hub", "owner", "asker"))
        # Only one router owns addresses, and the containers have theirs outside of its range.
        flags = ("--ipalloc-range", "10.48.0.0/16", "--ipalloc-init", f"seed={peer_name(owner.number)}")
        for host in wan.hosts:
            wan.start(host, [hub] if host is not hub else [], *flags, "--dns-listen-address=127.0.0.1:53", dns=True)
        wan.await_way(asker, owner, "direct")
        with wan.ping(asker, owner):
            wan.drop(asker, owner)
            wan.await_way(asker, owner, "via hub", timeout=LIMIT_S)
            address = wan.routers[asker].allocate("web", timeout=LIMIT_S).partition("/")[0]
            wan.routers[asker].add_name("web.weave.local", "web", address)
            wait_until("the name arrives", lambda: address in wan.routers[owner].get("/status/dns"), 5)


@pytest.mark.parametrize("nat", [Nat.SYMMETRIC, Nat.PORT_PRESERVING], ids=lambda nat: nat.value)
def test_host_is_reachable_again_after_its_gateway_reboots(nat: Nat) -> None:
    with create_wan() as wan:
        scenarios.reboot_gateway(wan, nat, limit=LIMIT_S, watch=0)


def test_17_of_30_pairs_of_gateways_get_a_direct_link_and_the_others_a_relay() -> None:
    with create_wan() as wan:
        seconds = scenarios.connect_nat_pairs(wan, limit=2 * LIMIT_S)
        punchable = list(filter(scenarios.can_punch, seconds))
        assert (len(punchable), len(seconds)) == (17, 30)
        assert [(one.name, other.name) for one, other in punchable if seconds[one, other] is None] == []
        # The host behind the full cone could relay too, but is no public host.
        for pair in [pair for pair in seconds if pair not in punchable]:
            wan.await_way(*pair, "via hub", timeout=LIMIT_S)


def test_hosts_behind_one_gateway_talk_directly_in_the_kernel() -> None:
    with create_wan(password=None) as wan:
        pair = scenarios.share_gateway(wan, limit=LIMIT_S)
        wait_until("the kernel forwards", partial(scenarios.is_forwarded_by_kernel, wan, pair), LIMIT_S, 1.0)


def test_public_host_that_joined_over_a_private_network_is_found_at_its_public_address() -> None:
    with create_wan() as wan:
        hub, server, far = (wan.add_host(name) for name in ("hub", "server", "far"))
        laptop = wan.add_host("laptop", Nat.PORT_PRESERVING)
        wan.join_privately(hub, server)
        for host in wan.hosts:
            wan.start(host, [hub] if host in (far, laptop) else [], wait=False)
        for host in wan.hosts:
            wan.attach(host)
        # Only the laptop may tell the server's public address.
        wan.drop(server, far)
        wan.routers[server].request_ok("POST", "/connect?peer=10.0.0.1")
        wan.await_way(laptop, server, "direct")
        refusal = "not dialled: it is private, and only a public default route leads there"
        wait_until(refusal, lambda: refusal in wan.routers[far].get("/status/connections"), 30)
        assert "[10.0.0.2:6783] attempting connection" not in wan.routers[far].log


def test_hosts_in_one_vpc_move_from_their_public_addresses_into_the_kernel() -> None:
    with create_wan(password=None) as wan:
        one, other = wan.add_host("one", Nat.FULL_CONE), wan.add_host("other", Nat.FULL_CONE)
        wan.join_privately(one, other)
        one.gateway.forward_tcp()
        wan.start_star([one])

        def uses_private_network() -> bool:
            return bool(
                re.search(r"10\.0\.0\.1:6783 +established fastdp", wan.routers[other].get("/status/connections"))
            )

        wait_until("fastdp connects the private addresses", uses_private_network, 60)


def test_link_through_nat_is_well_at_both_ends_and_poor_when_it_loses_udp() -> None:
    with create_wan(password=None) as wan:
        hub, host = wan.add_host("hub"), wan.add_host("host", Nat.SYMMETRIC)
        wan.start_star([hub])

        def is_shown(state: str, text: str) -> bool:
            pages = (wan.routers[end].weave("status", "mesh", "--json") for end in (hub, host))
            links = [link for page in pages for link in json.loads(page)["Links"]]
            return [(link["State"], link["Reason"]) for link in links] == [(state, text)] * 2

        wait_until("the link is well", partial(is_shown, "well", TRANSLATED_REASON), 60, interval=1)
        assert TRANSLATED_REASON in wan.routers[hub].weave("status", "connections", "--json")
        wan.drop(host, hub, protocol="udp", percent=20, one_way=True)
        with wan.ping(host, hub):
            wait_until("the link is poor", partial(is_shown, "poor", TRANSLATED_REASON), 180, interval=1)


@pytest.mark.parametrize("name", ["hub", "laptop"])
def test_host_that_loses_its_uplink_looks_broken_before_its_connections_time_out(name: str) -> None:
    with create_wan() as wan:
        hub = wan.add_host("hub")
        office, laptop = (wan.add_host(each, Nat.PORT_PRESERVING) for each in ("office", "laptop"))
        wan.start_star([hub])
        wan.await_way(office, laptop, "direct")
        host = hub if name == "hub" else laptop
        router = wan.routers[host]
        for other in set(wan.hosts) - {host}:
            wan.drop(host, other)
        # Only a peer that still has its connection is silent.
        wait_until("the host is cut off", lambda: {"CutOff", "Silent"} <= router.report().keys(), 60, 0.5)

        def is_blamed() -> bool:
            shown = json.loads(router.get("/status/mesh", "application/json"))
            present = {node["NickName"]: node["State"] for node in shown["Nodes"] if node["State"] != "gone"}
            return present == {name: "broken"} and not shown["Links"]

        wait_until("it blames itself", is_blamed, 15)
        wan.heal()
        wait_until("a peer answers", lambda: "CutOff" not in router.report(), 60, 0.5)


@pytest.mark.gate
def test_hosts_behind_nat_go_on_without_their_hub() -> None:
    with create_wan() as wan:
        triangle = build_triangle(wan, Nat.PORT_PRESERVING)
        scenarios.kill_hub(wan, triangle, limit=LIMIT_S, watch=0)
        for host in (triangle.sender, triangle.receiver):
            router = wan.routers[host]
            wait_until("the hub is gone", lambda router=router: len(router.report()["Router"]["Peers"]) == 2, LIMIT_S)
        wan.await_way(triangle.sender, triangle.receiver, "direct", timeout=LIMIT_S)


def test_frames_use_tcp_until_the_gateway_passes_udp() -> None:
    with create_wan() as wan:
        scenarios.block_udp(wan, limit=LIMIT_S, hold=0)


def test_near_relay_is_preferred_to_one_with_a_lower_name() -> None:
    with create_wan() as wan:
        assert scenarios.choose_relay(wan, limit=3 * LIMIT_S).way == "via near"


@pytest.mark.parametrize("password", [PASSWORD, None], ids=["encrypted", "vxlan"])
def test_blocked_event_loop_does_not_look_like_a_dead_link(password: str | None) -> None:
    with create_wan(password=password) as wan:
        stress.install_blocking_hook(wan)
        assert stress.block_event_loop(wan, build_triangle(wan)) == 0


def test_lossy_link_is_not_given_up() -> None:
    with create_wan() as wan:
        assert stress.lose_packets(wan, build_triangle(wan), 300) == 0


def test_saturated_link_is_not_given_up() -> None:
    with create_wan() as wan:
        assert stress.saturate_uplink(wan, build_triangle(wan), 60) == 0
        assert stress.count_silent_links(wan) == 0


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("hosts", "limit_mb"), [(3, 0.9), (7, 2.0)])
def test_idle_host_with_addresses_and_names_keeps_its_daily_volume(hosts: int, limit_mb: float) -> None:
    with create_wan() as wan:
        assert scenarios.measure_idle_traffic(wan, hosts) * 86400 <= limit_mb * 1e6


@pytest.mark.timeout(900)
def test_idle_host_without_udp_keeps_its_daily_volume() -> None:
    with create_wan() as wan:
        hub, _, host = wan.add_host("hub"), wan.add_host("spare"), wan.add_host("host", Nat.PORT_PRESERVING)
        host.gateway.block_udp()
        wan.has_services = True
        wan.start_star([hub])
        time.sleep(180)
        before = host.gateway.count_bytes()
        time.sleep(180)
        assert (host.gateway.count_bytes() - before) / 180 * 86400 <= 20e6


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("password", "udp_timeout"), [(PASSWORD, 30), (None, 5)], ids=["default", "forgetful, VXLAN"])
def test_first_frame_on_a_sleeping_link_arrives(password: str | None, udp_timeout: int) -> None:
    with create_wan(password=password) as wan:
        triangle = build_triangle(wan, Nat.PORT_PRESERVING)
        hub, sender, receiver = triangle.hub, triangle.sender, triangle.receiver
        for host in (sender, receiver):
            host.gateway.set_timeouts(udp=udp_timeout, tcp=3600)
        time.sleep(scenarios.ASLEEP_AFTER_S + 60)
        before = receiver.gateway.count_bytes()
        time.sleep(60)
        # Awake, its two links carry 11 kB in that time.
        assert receiver.gateway.count_bytes() - before < 6000
        for host in (hub, sender):
            output = run(*inside(wan.containers[host], "ping", "-c1", "-W10", receiver.overlay))
            # A lost ARP request is repeated after a second.
            assert float(re.findall(r"time=([\d.]+) ms", output)[0]) < 1000
        assert not any("connection deleted" in router.log for router in wan.routers.values())


@pytest.mark.timeout(400)
def test_fastdp_through_nat_sleeps_despite_broadcasts_and_returns_with_the_first_frame() -> None:
    with create_wan(password=None) as wan:
        hub, host = wan.add_host("hub"), wan.add_host("host", Nat.PORT_PRESERVING)
        host.gateway.forward_vxlan()
        wan.start_star([hub])

        def both_use(path: str) -> bool:
            return all(f"established {path}" in router.get("/status/connections") for router in wan.routers.values())

        def broadcast_and_check_sleep() -> bool:
            run(*inside(wan.containers[hub], "ping", "-b", "-c1", "-W0.1", "10.47.255.255"), check=False)
            return both_use("sleeve")

        wait_until("the link uses fastdp", partial(both_use, "fastdp"), LIMIT_S)
        wait_until("the link sleeps", broadcast_and_check_sleep, 150, 3)
        time.sleep(5)
        before = host.gateway.count_bytes()
        time.sleep(20)
        # Fastdp's heartbeats alone would be 28 kB.
        assert host.gateway.count_bytes() - before < 2500
        output = run(*inside(wan.containers[hub], "ping", "-c1", "-s1300", "-W10", host.overlay))
        # A lost ARP request is repeated after a second.
        assert float(re.findall(r"time=([\d.]+) ms", output)[0]) < 1000
        wait_until("the link is back on fastdp", partial(both_use, "fastdp"), LIMIT_S)


def test_idle_host_stays_reachable_behind_a_gateway_with_short_timeouts() -> None:
    with create_wan() as wan:
        hub, host = wan.add_host("hub"), wan.add_host("host", Nat.SYMMETRIC)
        host.gateway.set_timeouts(udp=15, tcp=20)
        wan.start_star([hub])
        wan.await_way(hub, host, "direct")
        for _ in range(3):
            time.sleep(23)
            assert wan.trace(hub, host).way == "direct"
