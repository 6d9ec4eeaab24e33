"""Conntrack entries are deleted."""

import socket
from ipaddress import IPv4Interface

from linux.netlink.conntrack import delete_udp_entries
from tests.namespaces import namespace, run, within
from weave_py.bridge.device import ensure_bridge
from weave_py.bridge.firewall.plan import FirewallPlan
from weave_py.bridge.firewall.rules import Firewall


def test_udp_conntrack_entries_of_one_port_are_deleted() -> None:
    def talk() -> None:
        for port in (6783, 6783, 9):
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                sock.sendto(b"x", ("127.0.0.1", port))

    with namespace() as host:
        within(host, lambda: ensure_bridge("weave", "0a:00:00:00:00:01", 1400))
        assert within(host, lambda: delete_udp_entries(6783)) == 0
        # NAT makes the kernel track connections.
        within(host, Firewall(FirewallPlan("weave", exposed={IPv4Interface("10.32.0.1/12"): True})).apply)
        within(host, talk)
        assert within(host, lambda: delete_udp_entries(6783)) == 2
        assert within(host, lambda: delete_udp_entries(6783)) == 0
        assert within(host, lambda: delete_udp_entries(9)) == 1


def test_entry_in_another_zone_is_deleted() -> None:
    def talk() -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.sendto(b"x", ("127.0.0.1", 9))

    with namespace() as host:
        run("ip", "-n", host, "link", "set", "lo", "up")
        rules = "table inet t { chain c { type filter hook output priority -300; ct zone set 7; ct state new; }; }"
        run("ip", "netns", "exec", host, "nft", rules)
        within(host, talk)
        assert [within(host, lambda: delete_udp_entries(9)) for _ in range(2)] == [1, 0]
