"""Conntrack entries are listed by address, and deleted."""

import socket
from ipaddress import IPv4Interface, ip_address

import pytest

from linux.netlink import codec
from linux.netlink.conntrack import Conntrack, delete_udp_entries
from tests.conntrack import add_entries, record_dumped
from tests.namespaces import namespace, run, within
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.firewall.plan import FirewallPlan
from weave_py.router.bridge.firewall.rules import Firewall
from weave_py.router.containers.conntrack_cleanup import collect_ranges
from weave_py.router.containers.stale_entries import delete_entries, find_entries
from weave_py.shared.ipam.inet6 import Families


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


@pytest.mark.parametrize("prefixes", [["10.0.0."], ["fd00::"], ["10.0.0.", "fd00::"]])
@pytest.mark.parametrize("hosts", [(), (1,), (1, 2), (1, 2, *range(50, 90))])
@pytest.mark.parametrize("zone", [0, 7])
def test_entries_are_listed_once_by_client_or_server(prefixes: list[str], hosts: tuple[int, ...], zone: int) -> None:
    wanted = {ip_address(f"{prefix}{host}").packed for prefix in prefixes for host in hosts}
    with namespace() as host, within(host, Conntrack) as conntrack:
        for prefix in ("10.0.0.", "fd00::"):
            for client, service, server in ((1, 2, 2), (1, 1, 1), (3, 9, 1), (4, 1, 5), (2, 6, 6), (7, 8, 8)):
                add_entries(
                    conntrack, f"{prefix}{client}", f"{prefix}{server}", service=f"{prefix}{service}", zone=zone
                )
        everything = list(conntrack.list_entries())
        assert len(everything) == 12
        expected = [one for one in everything if wanted & {one.original.source, one.reply.source}]
        assert sorted(conntrack.list_entries(wanted)) == sorted(expected)


@pytest.mark.parametrize("others", [10, 500])
def test_kernel_sends_only_the_entries_of_a_wanted_ipv4_address(others: int) -> None:
    with namespace() as host, within(host, Conntrack) as conntrack, record_dumped() as dumped:
        add_entries(conntrack, "10.0.0.1", "10.0.0.2", 3)
        add_entries(conntrack, "10.0.0.3", "10.0.0.2", others)
        assert len(list(conntrack.list_entries({ip_address("10.0.0.1").packed}))) == len(dumped) == 3


@pytest.mark.parametrize("prefix", ["10.0.0.", "fd00::"])
def test_unwanted_entries_of_a_full_dump_are_not_split(prefix: str, monkeypatch: pytest.MonkeyPatch) -> None:
    read, split = [], codec.split_messages
    with namespace() as host, within(host, Conntrack) as conntrack:
        add_entries(conntrack, f"{prefix}1", f"{prefix}20", 3)
        add_entries(conntrack, f"{prefix}30", f"{prefix}20", 500)
        monkeypatch.setattr(codec, "split_messages", lambda data: (read.append(1) or one for one in split(data)))
        assert len(list(conntrack.list_entries({ip_address(f"{prefix}{host}").packed for host in range(9)}))) == 3
    assert len(read) == 3 + 1


def test_entries_can_be_deleted_during_a_listing_that_follows_an_abandoned_one() -> None:
    with namespace() as host, within(host, Conntrack) as conntrack:
        add_entries(conntrack, "10.0.0.1", "10.0.0.2", 600)
        next(conntrack.list_entries())
        assert sum(map(conntrack.delete_entry, conntrack.list_entries())) == 600


def test_sweep_deletes_the_entries_that_it_found_and_no_others() -> None:
    vacant = collect_ranges([int(ip_address("10.0.0.1"))])
    with namespace() as host, within(host, Conntrack) as conntrack:
        add_entries(conntrack, "10.0.0.1", "10.0.0.2", zone=7)
        add_entries(conntrack, "10.0.0.3", "10.0.0.1", service="10.96.0.1")
        add_entries(conntrack, "10.0.0.3", "10.0.0.4")
        found = within(host, lambda: find_entries(vacant, Families()))
        add_entries(conntrack, "10.0.0.1", "10.0.0.5")
        assert within(host, lambda: delete_entries(found)) == 2
        assert {entry.reply.source[-1] for entry in conntrack.list_entries()} == {4, 5}
