"""Routes in the setups about which users of other meshes report faults."""

import pytest

from tests.console_sessions import await_success, run_ok
from tests.e2e.route_sites import (
    GATEWAYS,
    INTERNET,
    LAN,
    PRINTER,
    add_containers,
    add_isolated_container,
    has_state,
    is_seen_as,
    python,
    resolves,
    serve,
    start_sites,
)
from tests.e2e.test_exit_node import become_distant

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]

SEND_MUCH = """import socket
listener = socket.create_server(("", 81))
while connection := listener.accept()[0]: connection.sendall(bytes(200_000)); connection.close()"""
RECEIVE_MUCH = """import socket, sys
assert len(socket.create_connection((sys.argv[1], 81), 3).makefile("rb").read()) == 200_000"""
IGNORE_ICMP = """nft 'add table ip deaf; add chain ip deaf input { type filter hook input priority 0; }'
nft add rule ip deaf input icmp type destination-unreachable drop"""
SEND_TICKS = """import socket, time
listener = socket.create_server(("", 22))
connection = listener.accept()[0]
while True: connection.sendall(b"x"); time.sleep(0.1)"""
RECORD_TICKS = """import socket, sys
sock, file = socket.create_connection((sys.argv[1], 22)), open("/run/ticks", "ab", 0)
while data := sock.recv(99): file.write(data)"""
# Conntrack then sees a session first when its server sends, as on a host that has just joined.
UNTRACK = """nft 'add table ip late; add chain ip late in { type filter hook prerouting priority raw; }
add chain ip late out { type filter hook output priority raw; }
add rule ip late in tcp dport 22 notrack; add rule ip late out tcp sport 22 notrack'"""


def test_all_kinds_of_containers_get_whole_downloads_and_subnets_stay_isolated():
    with start_sites(flags="--systemd-resolved=false --mtu 1300") as sites:
        laptop = sites.shells["laptop"]
        for name in "printer", "internet":
            run_ok(sites.shells[name], f"{python(SEND_MUCH)} & {IGNORE_ICMP}")
        clients = *add_containers(laptop), add_isolated_container(laptop)
        isolated = run_ok(laptop, "ip -n isolated -br -4 address show eth0").split()[2].partition("/")[0]
        sites.route("office1", f"{LAN} exit")
        for server, choose in (PRINTER, "true"), (INTERNET, "weave route exit office1"):
            await_success(laptop, choose)
            seen_as = GATEWAYS["office1"] if server == PRINTER else sites.get_public_address("office1")
            for client in clients:
                await_success(laptop, is_seen_as(server, seen_as, within=client))
                run_ok(laptop, f"ip netns exec {client} {python(RECEIVE_MUCH, server)}")
            run_ok(laptop, '! ip netns exec isolated ping -c 1 -W 1 "$(weave dns-lookup office1)"')
            run_ok(laptop, f"! ip netns exec pod ping -c 1 -W 1 {isolated}")
        # The routing rules alone keep the subnets apart.
        run_ok(laptop, "kill -9 $(pgrep -of weaver) && nft delete table inet weave")
        run_ok(laptop, f"! ip netns exec pod ping -c 2 -W 1 {isolated}")


def test_gateways_of_nested_networks_make_no_loop():
    with start_sites() as sites:
        run_ok(sites.shells["internet"], "ip address add 10.1.2.3/32 dev lo")
        serve(sites.shells["internet"], "10.1.2.3", INTERNET)
        sites.route("office2", "10.1.2.0/24")
        sites.route("office1", "10.1.0.0/16")
        await_success(sites.shells["office2"], "ip route get 10.1.9.9 | grep 'dev weave'")
        for name in "laptop", "office1", "office2":
            await_success(sites.shells[name], is_seen_as("10.1.2.3", sites.get_public_address("office2")))
        run_ok(sites.shells["office2"], "weave route withdraw 10.1.2.0/24")
        await_success(sites.shells["office2"], is_seen_as("10.1.2.3", sites.get_public_address("office1")))


def test_exit_serves_no_neighbour_and_keeps_a_session_that_conntrack_takes_for_outgoing():
    with start_sites() as sites:
        laptop, home = sites.shells["laptop"], sites.shells["home"]
        address = run_ok(laptop, "ip -br -4 address show eth0").split()[2].partition("/")[0]
        run_ok(laptop, f"sysctl -w net.ipv4.ip_forward=1 && {UNTRACK}; {python(SEND_TICKS)} &")
        await_success(laptop, "ss -Hltn sport 22 | grep .")
        become_distant(home, address)
        run_ok(home, f"ip route add 10.99.0.53 via {address}; {python(RECORD_TICKS, address)} &")
        await_success(home, "test -s /run/ticks")
        run_ok(laptop, "nft flush chain ip late out")

        sites.route("office1", "exit")
        await_success(laptop, has_state("exit", "office1", "can be chosen"))
        run_ok(laptop, "nft delete table ip late && weave route exit office1")
        await_success(laptop, resolves("www.example", "10.99.0.53", INTERNET))
        run_ok(home, f"! {resolves('www.example', '10.99.0.53', INTERNET)}")
        run_ok(home, ": > /run/ticks")
        await_success(home, "grep xxxxx /run/ticks")
