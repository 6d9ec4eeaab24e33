"""Next hops on the underlay, as a real kernel resolves them and reports their changes."""

import contextlib
from collections.abc import Iterator
from ipaddress import ip_address

import pytest

from fastdp.next_hops import Ends, NextHop, NextHopWatch, resolve_next_hops
from lab.router import wait_until
from tests.namespaces import namespace, run, within

V4, V6 = (Ends(*map(ip_address, pair)) for pair in (("10.9.0.1", "10.9.0.2"), ("fd09::1", "fd09::2")))
OWN, PEER, GATEWAY = (f"02:00:00:00:09:0{number}" for number in (1, 2, 3))


class Host:
    """A host with one interface, whose neighbours are static entries."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.ip(f"link add eth0 address {OWN} type veth peer name far", "link set far up", "link set eth0 up")
        self.ip("addr add 10.9.0.1/24 dev eth0", "addr add fd09::1/64 dev eth0 nodad")
        for address, mac in (("10.9.0.2", PEER), ("fd09::2", PEER), ("10.9.0.3", GATEWAY), ("fd09::3", GATEWAY)):
            self.ip(f"neigh add {address} lladdr {mac} dev eth0")
        self.watch = within(name, NextHopWatch)
        self.hops = within(name, lambda: resolve_next_hops({V4: None, V6: None}))

    def ip(self, *commands: str) -> None:
        for command in commands:
            run("ip", "-n", self.name, *command.split())

    def change(self, *commands: str) -> NextHop:
        """Run commands, look up again only what the watch reports as outdated, and return the IPv4 link's next hop."""
        self.ip(*commands)
        outdated = {ends: self.hops[ends] for ends in self.watch.read_outdated(self.hops)}
        self.hops |= within(self.name, lambda: resolve_next_hops(outdated))
        return self.hops[V4]


@pytest.fixture
def host() -> Iterator[Host]:
    with namespace() as name, contextlib.closing((made := Host(name)).watch):
        yield made


def summarise(hop: NextHop) -> tuple[str, str, bool]:
    return hop.problem, hop.mac.hex(":"), hop.is_gateway


def test_next_hop_follows_neighbours_routes_rules_and_the_interface(host: Host) -> None:
    assert [summarise(hop) for hop in host.hops.values()] == [("", PEER, False)] * 2
    assert (host.hops[V4].interface, host.hops[V4].own_mac.hex(":")) == ("eth0", OWN)
    assert summarise(host.change(f"neigh replace 10.9.0.2 lladdr {GATEWAY} dev eth0")) == ("", GATEWAY, False)
    assert summarise(host.change("route add 10.9.0.2 via inet6 fd09::3 dev eth0")) == ("", GATEWAY, True)
    assert host.change("route replace 10.9.0.2 via 10.9.0.4").problem == "the MAC address of the next hop is unknown"
    assert summarise(host.change(f"neigh add 10.9.0.4 lladdr {PEER} dev eth0")) == ("", PEER, True)
    host.change("route add fd09::2 via fd09::3", "route add 10.9.0.0/24 via 10.9.0.3 table 7")
    assert summarise(host.hops[V6]) == ("", GATEWAY, True)
    assert summarise(host.change("rule add from 10.9.0.1 table 7")) == ("", GATEWAY, True)
    # A new MAC address also flushes the neighbours, whose last MAC addresses are kept.
    hop = host.change("link set eth0 address 02:00:00:00:09:99")
    assert (summarise(hop), hop.own_mac[-1]) == (("", GATEWAY, True), 0x99)
    assert host.change("link set eth0 down").problem == "there is no route to the peer"


def test_unrelated_changes_outdate_no_next_hop(host: Host) -> None:
    wait_until("eth0 has a carrier", lambda: "state UP" in run("ip", "-n", host.name, "link", "show", "eth0"), 10)
    host.change()
    host.ip("route add 10.8.0.0/16 dev eth0", f"neigh replace 10.9.0.2 lladdr {PEER} dev eth0 nud stale")
    host.ip("link add pod type veth peer name port", f"neigh add 10.9.0.9 lladdr {PEER} dev eth0")
    assert V4 not in host.watch.read_outdated(host.hops)


def test_peer_behind_an_ip_tunnel_is_left_to_the_host(host: Host) -> None:
    hop = host.change("tuntap add tun0 mode tun", "link set tun0 up", "route add 10.9.0.2 dev tun0")
    assert hop.problem == "the route through tun0 is not plain Ethernet"


def test_peer_under_an_ipsec_policy_of_another_program_is_left_to_the_host(host: Host) -> None:
    template = "dir out tmpl proto esp mode transport"
    others = f"src 10.9.0.0/24 dst 10.8.0.0/24 {template}", f"src 10.9.0.1 dst 10.9.0.2 proto tcp {template}"
    assert not host.change(*(f"xfrm policy add {policy}" for policy in others)).problem
    assert "IPsec policy" in host.change(f"xfrm policy add src 10.9.0.0/24 dst 10.9.0.0/24 {template}").problem
    assert not host.hops[V6].problem
    assert not host.change("xfrm policy flush").problem
