"""The interfaces that lead to peers, as a real kernel resolves them, and the tc filters on them."""

import contextlib
from collections.abc import Iterator
from ipaddress import ip_address

import pytest

from fastdp.next_hops import Ends, FilterWatch, NextHop, resolve_next_hops
from tests.namespaces import namespace, run, within

V4, V6 = (Ends(*map(ip_address, pair), 6784) for pair in (("10.9.0.1", "10.9.0.2"), ("fd09::1", "fd09::2")))
MATCH_ALL = "protocol ip u32 match u32 0 0"


class Host:
    def __init__(self, name: str) -> None:
        self.name = name
        self.change("ip link add eth0 up type veth peer name far", "ip link set far up")
        self.change("ip addr add 10.9.0.1/24 dev eth0", "ip addr add fd09::1/64 dev eth0 nodad")

    def change(self, *commands: str, ends: Ends = V4) -> NextHop:
        """Run commands of `ip` and `tc`, and return a link's next hop."""
        for program, *arguments in map(str.split, commands):
            run(program, "-n", self.name, *arguments)
        return within(self.name, lambda: resolve_next_hops([ends]))[ends]


@pytest.fixture
def host() -> Iterator[Host]:
    with namespace() as name:
        yield Host(name)


def test_next_hop_follows_routes_and_rules_by_port(host: Host) -> None:
    hop = host.change()
    assert hop == host.change(ends=V6) == NextHop("", hop.ifindex, "eth0")
    assert host.change("ip route add 10.9.0.2 via inet6 fd09::3 dev eth0").is_gateway
    rule = "ip rule add ipproto udp dport 6783-6784 table 7"
    assert host.change("ip route add 10.9.0.2 dev far table 7", rule).interface == "far"
    assert host.change("ip link set far down", "ip link set eth0 down").problem == "there is no route to the peer"


def test_peer_behind_an_ip_tunnel_is_left_to_the_host(host: Host) -> None:
    hop = host.change("ip tuntap add tun0 mode tun", "ip link set tun0 up", "ip route add 10.9.0.2 dev tun0")
    assert hop.problem == "the route through tun0 is not plain Ethernet"


@pytest.mark.parametrize(
    ("commands", "problem", "shaper"),
    [
        (["tc qdisc add dev eth0 clsact"], "", ""),
        (["tc qdisc add dev eth0 root handle 1: htb"], "", "qdisc htb"),
        (["tc qdisc add dev eth0 clsact", f"tc filter add dev eth0 egress {MATCH_ALL}"], "", "filter u32"),
        (["tc qdisc add dev eth0 clsact", f"tc filter add dev eth0 ingress {MATCH_ALL}"], "filter u32", ""),
        (["tc qdisc add dev eth0 ingress", f"tc filter add dev eth0 parent ffff: {MATCH_ALL}"], "filter u32", None),
    ],
)
def test_foreign_filters_and_classful_qdiscs_are_named(host: Host, commands: list[str], problem: str, shaper) -> None:
    with contextlib.closing(within(host.name, FilterWatch)) as watch:
        hop = host.change(*commands)
        assert [watch.has_changed({hop.ifindex}) for _ in range(2)] == [True, False]
        host.change("tc qdisc add dev far clsact")
        assert not watch.has_changed({hop.ifindex})
    assert hop.problem == (problem and f"eth0 has the tc {problem} at its ingress")
    assert shaper is None or hop.shaper == (shaper and f"eth0 has the tc {shaper} at its egress")
