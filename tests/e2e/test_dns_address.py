"""The address that the DNS server leases for itself."""

import contextlib
import os
import shutil
import signal
import socket

import pytest

from lab.net import LabError, inside, run, run_ip
from lab.router import RANGE, peer_name, socket_in, wait_until
from lab.traffic import lookup, ping
from tests.clusters import cluster, mesh_links
from tests.namespaces import within
from weave_py.router.bridge.expose import list_bridge_addresses
from weave_py.router.bridge.firewall.dns_port import SERVER_PORT
from weave_py.shared.store.store import Store


def test_removed_host_that_returns_yields_a_reallocated_dns_address() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        testbed.start_all(2)
        testbed.await_links(mesh_links(2))
        heir, removed = testbed.routers[1], testbed.routers[2]
        heir.await_ring()
        address = removed.await_dns_address()
        removed.stop()
        wait_until("its ranges are taken over", lambda: heir.request("DELETE", "/peer/host2").status == 200, 30)
        testbed.attach(1, f"ip:{address}/12")

        returned = testbed.start(2, [1])
        wait_until("the server moves", lambda: f"DNS leaves {address}" in returned.log, 60)
        assert returned.await_dns_address() != address
        assert returned.list_allocations() == {"weave:expose": [f"{returned.await_dns_address()}/12"]}
        assert "is settled" in returned.log


def test_default_subnet_is_served_after_a_smaller_one_was_exposed_first() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [])
        router.weave("expose", "net:10.32.5.0/24")
        router.add_name("web.weave.local", "weave:extern", "192.0.2.1")
        outside, inside = testbed.attach(1), testbed.attach(1, "net:10.32.5.0/24", container=2)

        def check_containers(*, is_exposed: bool) -> None:
            server = router.await_dns_address()
            assert lookup(outside.namespace, "web", server) == lookup(inside.namespace, "web", server) == ["192.0.2.1"]
            assert not ping(outside.namespace, server, count=1)
            assert ping(inside.namespace, server, count=1) == is_exposed
            assert router.list_allocations()["weave:expose"] == ["10.32.5.1/24"]

        check_containers(is_exposed=True)
        router.stop()
        router = testbed.start(1, [])
        check_containers(is_exposed=True)
        router.weave("hide", "net:10.32.5.0/24")
        check_containers(is_exposed=False)


def test_server_keeps_its_address_when_the_default_subnet_grows() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], "--ipalloc-default-subnet", "10.32.0.0/24")
        router.weave("expose", "net:10.33.0.0/24")
        address = router.await_dns_address()
        router.stop()
        assert testbed.start(1, []).await_dns_address() == address


def test_restart_adds_no_route_for_a_server_at_an_exposed_address() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        # Earlier releases leave this state without the flag, too.
        router = testbed.start(1, [], "--ipalloc-default-subnet", "10.32.5.0/24")
        router.weave("expose")
        router.await_dns_address()
        router.stop()
        router = testbed.start(1, [])
        router.await_dns_address()
        addresses = within(router.host.namespace, lambda: list_bridge_addresses("weave"))
        assert list(map(str, addresses)) == ["10.32.5.1/24"]


def test_moved_default_subnet_frees_the_previous_address_unless_it_is_exposed() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], "--ipalloc-default-subnet", "10.32.1.0/24")
        router.weave("expose")
        router.await_dns_address()
        for number in (2, 3):
            router.stop()
            router = testbed.start(1, [], "--ipalloc-default-subnet", f"10.32.{number}.0/24")
            assert router.await_dns_address() == f"10.32.{number}.1"
        kept = ["10.32.1.1/24", "10.32.3.1/24"]
        wait_until("the lease ends", lambda: router.list_allocations() == {"weave:expose": kept}, 30)
        assert list(map(str, within(router.host.namespace, lambda: list_bridge_addresses("weave")))) == kept


def test_unexposed_host_with_only_ipv6_serves_only_dns() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], "--ipalloc-range6", "auto", "--ip-families", "6")
        router.add_name("web.weave.local", "weave:extern", "192.0.2.1")
        container, server = testbed.attach(1).namespace, router.await_dns_address()
        assert lookup(container, "web", server) == ["192.0.2.1"]
        assert not ping(container, server, count=1)
        assert "ipv6.conf.all.forwarding" not in router.weave("doctor", check=False)
        assert router.weave("expose").split() == [server]
        assert ping(container, server, count=1)


@pytest.mark.parametrize("flag", ["--no-dns", "--dns-listen-address=127.0.0.1:53"])
@pytest.mark.parametrize("rejoins", [True, False], ids=["rejoin", "hide"])
def test_address_that_the_server_no_longer_uses_ends_with_its_lease(flag: str, rejoins: bool) -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [])
        router.await_ring()
        address = router.await_dns_address()
        router.stop()
        router = testbed.start(1, [], flag)
        if rejoins:
            router.request_ok("DELETE", "/ring")
        else:
            assert router.weave("hide").split() == [address]
        assert not router.list_allocations()
        assert not within(router.host.namespace, lambda: list_bridge_addresses("weave"))


def test_server_at_the_network_address_of_a_smaller_subnet_is_not_exposed_there() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [])
        # The second of two hosts gets this address.
        router.claim("weave:expose", "10.40.0.0/12")
        assert router.weave("expose", "net:10.40.0.0/24").split() == ["10.40.0.1"]
        assert router.weave("hide", "net:10.40.0.0/24").split() == ["10.40.0.1"]


def test_lease_of_an_address_that_the_host_keeps_cannot_be_freed() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [])
        router.await_ring()
        server = router.await_dns_address()
        router.weave("expose", "10.32.0.9/12")
        for suffix in ("", f"/{server}", "/10.32.0.9"):
            assert router.request("DELETE", f"/ip/weave:expose{suffix}").status == 400
        router.weave("hide", "10.32.0.9/12")
        assert router.list_allocations() == {"weave:expose": [f"{server}/12"]}


@pytest.mark.parametrize("is_granted", [True, False], ids=["granted", "refused"])
def test_renamed_host_keeps_its_dns_address_unless_the_claim_is_refused(is_granted: bool) -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        testbed.start_all(2)
        testbed.await_links(mesh_links(2))
        heir = testbed.routers[1]
        heir.await_ring()
        address = testbed.routers[2].await_dns_address()
        testbed.routers[2].stop()
        renamed = testbed.start(2, [1], "--name", peer_name(7), "--nickname", "renamed")
        assert renamed.await_dns_address() == address

        # While it is suspended, its claim cannot come before the heir's.
        os.kill(renamed.pid, signal.SIGSTOP)
        heir.remove_peer(peer_name(2))
        if not is_granted:
            heir.claim("other", f"{address}/12")
        os.kill(renamed.pid, signal.SIGCONT)
        wait_until(
            "the server's address is leased",
            lambda: renamed.list_allocations() == {"weave:expose": [f"{renamed.await_dns_address()}/12"]},
            60,
        )
        assert (renamed.await_dns_address() == address) == is_granted


@pytest.mark.parametrize("evidence", ["state", "rules"])
def test_inherited_address_stays_exposed_after_the_server_has_taken_it(evidence: str) -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        namespace, cidr = testbed.underlay.host(1).namespace, "10.32.0.9/12"
        run_ip(namespace, "link add weave type bridge", f"address add {cidr} dev weave")
        for rule in ("-N WEAVE", f"-A WEAVE -s {RANGE} ! -d {RANGE} -j MASQUERADE"):
            run(*inside(namespace, "iptables-nft", "-t", "nat", *rule.split()))
        router = testbed.start(1, [])
        assert router.await_dns_address() == "10.32.0.9"
        router.stop()
        if evidence == "state":
            run(*inside(namespace, "nft", "flush", "ruleset"))
        else:
            # Earlier releases wrote no such record.
            with contextlib.closing(Store(str(router.directory / "weave"))) as store:
                store.remove_exposed(cidr)
        assert testbed.start(1, []).report()["Exposure"]["Addresses"] == [{"Address": cidr, "Masquerade": True}]


def test_old_state_restores_no_host_address_that_a_container_has() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router, cidr = testbed.start(1, []), "10.33.0.1/24"
        router.await_ring()
        server = f"{router.await_dns_address()}/12"
        router.weave("expose", cidr, "-h", "gateway.weave.local")
        router.stop()
        container = testbed.underlay.container(1)
        run_ip(router.host.namespace, f"address del {cidr} dev weave")
        router.weave("attach", cidr, container)
        router = testbed.start(1, [])
        assert router.list_allocations() == {"weave:expose": [server], container: [cidr]}
        assert list(map(str, within(router.host.namespace, lambda: list_bridge_addresses("weave")))) == [server]
        assert "gateway" not in router.get("/status/dns")


def test_server_keeps_answering_while_a_lost_ring_is_awaited() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], "--ipalloc-range6", "auto")
        container, server = testbed.attach(1).namespace, router.await_dns_address()
        router.stop()
        (router.directory / "weavedata.sqlite").write_bytes(b"damaged")
        router = testbed.start(1, [], "--ipalloc-range6", "auto")
        router.add_name("web.weave.local", "weave:extern", "192.0.2.1")
        assert router.await_dns_address() == server
        assert lookup(container, "web", server) == ["192.0.2.1"]


@pytest.mark.skipif(shutil.which("iptables") is None, reason="needs iptables")
@pytest.mark.parametrize("is_exposed", [True, False], ids=["exposed", "unexposed"])
def test_server_address_is_exposed_after_a_hand_back_if_weave_net_exposed_it(is_exposed: bool) -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [])
        router.await_ring()
        router.await_dns_address()
        router.stop()
        router.weave("hand-back", "--db-prefix", str(router.directory / "weave"))
        if is_exposed:
            for command in ("-N WEAVE", f"-A WEAVE -s {RANGE} ! -d {RANGE} -j MASQUERADE"):
                run(*inside(router.host.namespace, "iptables", "-t", "nat", *command.split()))
        assert bool(testbed.start(1, []).report()["Exposure"]["Addresses"]) == is_exposed


def test_dropped_ring_leaves_the_hosts_name_outside_the_range() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [])
        router.await_ring()
        router.await_dns_address()
        router.weave("expose", "192.168.7.1/24", "-h", "gateway")
        router.request_ok("DELETE", "/ring")
        assert router.list_allocations() == {"weave:expose": ["192.168.7.1/24"]}
        assert "gateway" in router.get("/status/dns")


def test_missing_address_is_explained_by_a_port_in_use() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        with socket_in(testbed.underlay.host(1).namespace, socket.SOCK_DGRAM) as rival:
            rival.bind(("0.0.0.0", SERVER_PORT))
            router = testbed.start(1, [])
            router.await_ring()
            wait_until("the reason", lambda: "already in use" in router.get("/dns-address"), 30)
        assert router.await_dns_address() == "10.32.0.1"


def test_server_listens_at_the_configured_ipv6_address_of_the_host_after_a_reboot():
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], "--ipalloc-range6", "auto")
        address = router.weave("expose").split()[1]
        router.stop()
        run_ip(router.host.namespace, "address flush dev weave")
        router = testbed.start(1, [], "--ipalloc-range6", "auto", "--dns-listen-address", f"[{address}]:53")
        assert router.await_dns_address() == address


@pytest.mark.parametrize("flags", ["--dns-listen-address 0.0.0.0:53", f"--no-dns --name {peer_name(7)}"])
def test_former_dns_address_is_yielded_although_no_server_manages_it(flags: str) -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        testbed.start_all(2)
        heir, router = testbed.routers[1], testbed.routers[2]
        router.await_ring()
        cidr = f"{router.await_dns_address()}/12"
        heir.await_ring()
        router.stop()
        wait_until("its ranges are taken over", lambda: heir.request("DELETE", "/peer/host2").status == 200, 30)
        heir.claim("other", cidr)
        router = testbed.start(2, [1], *flags.split())
        wait_until("it has left", lambda: cidr not in run("ip", "-n", router.host.namespace, "address"), 60)
        wait_until("its lease ends", lambda: not router.list_allocations(), 60)


def test_server_on_dockers_bridge_also_takes_its_former_address_once_the_port_is_free() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [])
        router.add_name("web.weave.local", "weave:extern", "192.0.2.1")
        container, server = testbed.attach(1).namespace, router.await_dns_address()
        router.stop()
        run_ip(router.host.namespace, "link add docker0 type bridge", "address add 172.17.0.1/16 dev docker0")
        with socket_in(router.host.namespace, socket.SOCK_DGRAM) as rival:
            rival.bind((server, SERVER_PORT))
            router = testbed.start(1, [], "--docker-bridge", "docker0")
            wait_until("the server fails", lambda: bool(router.report()["DNS"]["Error"]), 30)
        wait_until("the server listens", lambda: not router.report()["DNS"]["Error"], 30)
        assert lookup(container, "web", server) == ["192.0.2.1"]


def test_doctor_reports_an_upstream_server_in_a_subnet_that_is_not_exposed() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], "--dns-upstream", "[::1]:5353,10.32.0.9:5353")
        router.weave("dns-args")
        assert "upstream name server 10.32.0.9:5353" in router.weave("doctor", check=False)
        router.weave("expose")
        assert "upstream name server" not in router.weave("doctor", check=False)


@pytest.mark.parametrize(("before", "after"), [("4,6", "6"), ("6", "4,6")])
def test_running_container_keeps_its_server_when_the_families_change(before: str, after: str) -> None:
    flags = "--ipalloc-range6", "auto", "--ip-families"
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], *flags, before)
        router.add_name("web.weave.local", "weave:extern", "192.0.2.1")
        container, server = testbed.attach(1).namespace, router.await_dns_address()
        router.stop()
        assert testbed.start(1, [], *flags, after).await_dns_address() != server
        assert lookup(container, "web", server) == ["192.0.2.1"]
        assert not ping(container, server, count=1)


def test_dns_args_names_a_reachable_address_of_a_server_that_listens_on_all() -> None:
    with cluster(dns=True) as testbed:
        router = testbed.start(1, [])
        with pytest.raises(LabError, match="weave expose"):
            router.weave("dns-args")
        router.weave("expose", "10.32.0.9/12", "-h", "gateway")
        assert router.weave("dns-args").startswith("--dns=10.32.0.9 ")
        assert lookup(testbed.attach(1, "10.32.0.1/12").namespace, "gateway", "10.32.0.9") == ["10.32.0.9"]


def test_doctor_reports_a_silent_upstream_server_and_a_lost_listen_address() -> None:
    with cluster(dns=True) as testbed:
        namespace = testbed.underlay.host(1).namespace
        run_ip(namespace, "address add 192.0.2.1/32 dev lo")
        router = testbed.start(1, [], "--dns-listen-address", "192.0.2.1:53", "--dns-upstream", "127.0.0.1:5353")
        for label in "abc":
            router.weave("dns-lookup", f"{label}.example.")
        run_ip(namespace, "address del 192.0.2.1/32 dev lo")
        findings = router.weave("doctor", check=False)
        assert "127.0.0.1:5353 does not answer" in findings
        assert "listens on 192.0.2.1:53, but" in findings


@pytest.mark.parametrize(("families", "expected"), [("4,6", "10.32.0.9"), ("6", "fd12::a20:9")])
def test_server_on_all_addresses_names_one_in_the_subnet_and_family_of_containers(families: str, expected: str) -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        flags = "--dns-listen-address", "[::]:53", "--ipalloc-range6", "fd12::/64", "--ip-families", families
        router = testbed.start(1, [], *flags)
        router.weave("expose", "192.168.9.1/24", "10.32.0.9/12")
        assert router.await_dns_address() == expected
