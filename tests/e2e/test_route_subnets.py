"""Hosts and their containers reach the networks and the names behind approved gateways, and fail over between them."""

import json
import re

import pytest

from tests.console_sessions import await_success, open_hosts, run_ok
from tests.e2e.route_sites import (
    GATEWAYS,
    INTERNET,
    LAN,
    POWER_OFF,
    POWER_ON,
    PRINTER,
    add_containers,
    has_state,
    is_seen_as,
    read_states,
    resolves,
    start_sites,
)

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]

ADD_LAN = "ip link add lan type veth peer far && ip link set far up && ip link set lan up"
ADD_LAN += " && ip address add 192.168.50.1/24 dev lan"


def test_network_is_reached_exactly_while_it_is_offered_and_approved():
    with start_sites() as sites:
        hub, office, laptop = (sites.shells[name] for name in ("hub", "office1", "laptop"))
        untouched = "! ip rule | grep 6787 && ! nft list tables | grep weave_routes"
        approval = run_ok(office, f"weave route offer {LAN} office.example={PRINTER}").strip()
        await_success(laptop, has_state(LAN, "office1", "waits for approval"))
        run_ok(laptop, untouched)
        by_hand = f'{PRINTER} via "$(weave dns-lookup office1)"'
        run_ok(laptop, f"ip route add {by_hand} && ! ping -c 2 -W 1 {PRINTER} && ip route del {by_hand}")

        # A neighbour of the gateway gains nothing by its forwarding.
        uplink, internet = sites.get_public_address("office1"), sites.shells["internet"]
        run_ok(internet, f"ip route add {LAN} via {uplink}")
        run_ok(sites.shells["printer"], f"ip route add {INTERNET} via {GATEWAYS['office1']}")
        run_ok(internet, f"! ping -c 1 -W 1 -I {INTERNET} {PRINTER}")
        run_ok(office, "nft insert rule inet weave_forwarding forward accept")
        await_success(office, "! nft list table inet weave_forwarding | grep -x '[[:space:]]*accept'")
        run_ok(laptop, "ip route add 172.20.0.0/14 dev eth0 && ip rule add to 172.21.0.0/16 prohibit")

        run_ok(hub, approval)
        for client in "", *add_containers(laptop):
            await_success(laptop, is_seen_as(PRINTER, GATEWAYS["office1"], within=client))
        await_success(laptop, '! ip netns exec docker ping -c 1 -W 1 "$(weave dns-lookup office1)"')
        await_success(laptop, resolves("printer.office.example", "172.17.0.1", PRINTER, "docker"))
        run_ok(laptop, resolves("other.example", "172.17.0.1", sites.get_public_address("hub"), "docker"))
        assert "Permission denied" in laptop.run("ip route get 172.21.0.5")[1], "the operator's rule still applies"

        run_ok(laptop, "ip link delete weave")
        await_success(laptop, is_seen_as(PRINTER, GATEWAYS["office1"]))
        run_ok(laptop, "ip rule del lookup 6787 && ip route flush table 6787")
        await_success(laptop, is_seen_as(PRINTER, GATEWAYS["office1"]))

        # The laptop moves into a network that has the office's prefix, or a wider one.
        for address in "192.168.50.77/24", "192.168.0.77/16":
            run_ok(laptop, f"ip link add wifi up type bridge && ip address add {address} dev wifi")
            assert "dev wifi" in run_ok(laptop, f"ip route get {PRINTER}")
            await_success(laptop, has_state(LAN, "office1", "not used: this host has a route of its own, by wifi"))
            run_ok(laptop, "ip link delete wifi")
            await_success(laptop, has_state(LAN, "office1", "in use"))

        for shell, command in (hub, f"weave route deny office1 {LAN}"), (office, f"weave route withdraw {LAN}"):
            run_ok(shell, command)
            await_success(laptop, untouched)
            run_ok(office, "! nft list chain inet weave out_of_mesh | grep 192.168.50")
            run_ok(hub, approval)
            run_ok(office, f"weave route offer {LAN}")
            await_success(laptop, is_seen_as(PRINTER, GATEWAYS["office1"]))
        hub.run("weave revoke office1")
        await_success(laptop, untouched)
        run_ok(office, f"weave route withdraw {LAN} office.example && weave stop && nft flush ruleset && weave launch")
        await_success(office, "nft list table inet weave_forwarding")
        run_ok(internet, f"! ping -c 1 -W 1 -I {INTERNET} {PRINTER}")
        run_ok(office, "weave reset --force && grep -x 0 /proc/sys/net/ipv4/ip_forward")


def test_standby_takes_over_and_restarts_change_nothing():
    with start_sites() as sites:
        laptop, printer = sites.shells["laptop"], sites.shells["printer"]
        for gateway in GATEWAYS:
            sites.route(gateway, LAN)
        await_success(laptop, has_state(LAN, "office2", "stands by"))
        await_success(laptop, is_seen_as(PRINTER, GATEWAYS["office1"]))
        run_ok(laptop, f"ping -q -i 0.2 {PRINTER} > /dev/null &")

        run_ok(printer, "ip link set office1 down")
        await_success(laptop, has_state(LAN, "office1", "down: the gateway.s lan has no carrier"))
        run_ok(laptop, is_seen_as(PRINTER, GATEWAYS["office2"]))
        run_ok(printer, "ip link set office1 up")
        await_success(laptop, has_state(LAN, "office1", "stands by"))

        run_ok(laptop, "ip monitor route > /run/routes & sleep 0.5")
        for name in "laptop", "office2":
            run_ok(sites.shells[name], "weave launch --replace")
            await_success(laptop, has_state(LAN, "office1", "stands by"))
        run_ok(laptop, is_seen_as(PRINTER, GATEWAYS["office2"]))
        assert "table 6787" not in run_ok(laptop, "cat /run/routes")

        run_ok(sites.shells["office2"], POWER_OFF)
        await_success(laptop, is_seen_as(PRINTER, GATEWAYS["office1"]))
        run_ok(sites.shells["office1"], POWER_OFF)
        await_success(laptop, "weave doctor --json | grep route-down")
        assert "dev eth0" not in laptop.run(f"ip route get {PRINTER}")[1]
        run_ok(sites.shells["office2"], POWER_ON)
        await_success(laptop, is_seen_as(PRINTER, GATEWAYS["office2"]))


def test_route_that_contains_a_peer_leaves_the_mesh_alone_and_wrong_input_gets_one_line():
    with open_hosts("hub", "office") as shells:
        hub, office = shells.values()
        run_ok(office, ADD_LAN)
        # The hub reaches the office by its default route alone.
        run_ok(hub, "ip route del 192.168.1.0/24 dev eth0 && ip route replace default dev eth0 && weave init")
        invitation = run_ok(hub, f"weave invite office --route {LAN} --route 192.168.1.12")
        run_ok(office, f"weave join - <<'END'\n{invitation}END")
        await_success(hub, "ping -c 1 -W 1 192.168.50.1")
        assert read_states(hub) == {("192.168.1.12/32", "office"): "in use", (LAN, "office"): "in use"}
        assert "dev weave" in run_ok(hub, "ip route get 192.168.1.12")
        run_ok(hub, "weave launch --replace")
        await_success(hub, "ping -c 1 -W 1 192.168.50.1")
        assert f"route: {LAN} via office: in use" in hub.run("weave doctor --verbose")[1]
        for shell, words, cause in (
            (office, "offer 192.168.9.1/24", "give 192.168.9.0/24"),
            (office, "offer 192.168.9.0/24 10.0.0.0/8", "overlaps the mesh's 10.32.0.0/12"),
            (office, "offer 0.0.0.0/0", "give exit"),
            (office, "offer fd00::/64", "no IPv6"),
            (office, "offer office.example", "with its server"),
            (office, "offer office.example=8.8.8.8", "no offered network"),
            (office, "withdraw 192.168.9.0/24", "does not offer"),
            (office, f"deny office {LAN}", "use the host that invited"),
            (hub, f"approve nobody {LAN}", "no host is called"),
            (hub, "approve office db.weave.local", "overlaps"),
            (hub, "exit office", "is no exit"),
            (hub, "approve office", "invalid use"),
        ):
            status, output = shell.run(f"weave route {words}")
            assert status and re.fullmatch(rf".*{re.escape(cause)}.*\n", output), output
        assert hub.run("weave invite new --route 192.168.9.1/24")[0] and "new" not in run_ok(hub, "weave members")
        assert len(json.loads(run_ok(office, "weave route --json"))["Routes"]) == 2
        run_ok(hub, "weave reset --force && ! ip rule | grep 6787 && ! ip route show table all | grep 6787")


def test_mesh_without_an_authority_uses_only_what_a_host_accepts():
    with open_hosts("node", "site") as shells:
        node, site = shells.values()
        run_ok(site, ADD_LAN)
        run_ok(site, "weave launch --password secret && weave expose")
        assert run_ok(site, f"weave route offer {LAN}") == f"--accept-routes {LAN}\n"
        run_ok(node, "weave launch --password secret 192.168.1.12 && weave expose")
        await_success(node, has_state(LAN, "site", "not used: it is not within --accept-routes"))
        run_ok(node, "weave launch --replace --password secret --accept-routes 192.168.0.0/16 192.168.1.12")
        await_success(node, "ping -c 1 -W 1 192.168.50.1")
