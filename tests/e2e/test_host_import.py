"""The host's addresses after a loss of the state, an upgrade, and a takeover of its ranges."""

import os
import re

import pytest

from lab.net import LabError, inside, run, run_ip
from lab.releases import LATEST_RELEASE
from lab.router import RANGE, peer_name, wait_until
from tests.clusters import cluster, mesh_links
from tests.releases import require_release
from tests.weave_py.router.bridge.views import addresses

KERNEL = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
DELAY_RESTORATION = """
import time
from weave_py.router.bridge.exposure import Exposure
restore = Exposure._restore_addresses
Exposure._restore_addresses = lambda self: time.sleep(2) or restore(self)
"""


def test_deleted_state_is_reported_and_adds_no_nat():
    with cluster(ipam=RANGE) as testbed:
        router = testbed.start(1, [])
        router.weave("expose", "--without-masquerade")
        router.weave("expose", "192.168.200.1/24")
        before = router.report()["Exposure"]["Addresses"]
        assert "deleted or replaced" not in router.weave("doctor", check=False)
        for path in router.directory.glob("weavedata.*"):
            path.unlink()
        assert "deleted or replaced" in router.weave("doctor", check=False)
        for _ in range(2):
            router.stop()
            router = testbed.start(1, [])
            assert router.report()["Exposure"]["Addresses"] == before
            run(*inside(router.host.namespace, "nft", "flush", "ruleset"))


@pytest.mark.parametrize("ring", ["unknown", "taken over", "reallocated"])
@pytest.mark.parametrize("host", ["renamed", "rebooted", "intact"])
def test_returning_host_yields_only_an_address_that_has_another_holder(host, ring):
    with cluster(ipam=RANGE, dns=True) as testbed:
        testbed.start_all(2)
        testbed.await_links(mesh_links(2))
        heir, router = testbed.routers[1], testbed.routers[2]
        cidr = f"{router.weave('expose', '-h', 'gateway').strip()}/12"
        router.await_dns_address()
        router.stop()
        wait_until("its ranges are taken over", lambda: heir.request("DELETE", "/peer/host2").status == 200, 30)
        if ring == "reallocated":
            heir.claim("other", cidr)
        elif ring == "unknown":
            heir.stop()
        if host == "rebooted":
            run_ip(router.host.namespace, "address flush dev weave")
        router = testbed.start(2, [1], *(("--name", peer_name(7)) if host == "renamed" else ()))
        if ring == "taken over":
            wait_until("it has the address back", lambda: "host2" in heir.get("/status/ipam"), 60)
        if ring != "reallocated":
            router.await_dns_address()
            assert router.report()["Exposure"]["Addresses"] == [{"Address": cidr, "Masquerade": True}]
            return
        if host == "intact":
            wait_until("the remedy", lambda: f"'weave hide {cidr}'" in router.weave("doctor", check=False), 60)
            router.weave("hide", cidr)
        wait_until("the address is removed", lambda: cidr not in addresses(router.host.namespace, "weave"), 60)
        wait_until("the dispute ends", lambda: not router.report()["IPAM"]["Disputes"], 60)
        assert "gateway" not in router.get("/status/dns")
        assert f"{router.weave('expose').strip()}/12" != cidr


def test_commands_report_what_they_have_not_done():
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [])
        assert router.weave("dns-args").startswith("--dns=10.32.0.1 ")
        for command, error in (
            ("expose 224.0.0.5/24", "a multicast address"),
            ("expose 10.33.0.255/24", "a broadcast address"),
            ("expose -h a..weave.local", "not a DNS name"),
            ("dns-add 192.0.2.1 -h www.example.com", "outside the mesh's domain"),
        ):
            with pytest.raises(LabError, match=error):
                router.weave(*command.split())
        assert router.weave("hide", "10.32.0.9/12") == "\n"
        assert router.list_allocations() == {"weave:expose": ["10.32.0.1/12"]}
        assert not router.report()["Exposure"]["Addresses"]


@pytest.mark.parametrize("host", ["rebooted", "intact"])
def test_addresses_without_leases_are_claimed_however_late_they_are_restored(host, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(DELAY_RESTORATION)
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [])
        router.claim("weave:expose", "10.32.0.9/12")
        server = router.await_dns_address()
        router.weave("expose", "10.33.0.1/24")
        leases = router.list_allocations()
        router.stop()
        if host == "rebooted":
            run_ip(router.host.namespace, "address flush dev weave")
        router = testbed.start(1, [], "--name", peer_name(7), build=tmp_path)
        router.await_ring()
        assert (router.await_dns_address(), router.list_allocations()) == (server, leases)


def test_server_keeps_its_address_among_several_after_a_loss_of_the_state():
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [])
        router.await_ring()
        server = router.await_dns_address()
        router.weave("expose", "10.32.0.50/12")
        router.stop()
        # After a reboot, the exposed address is the bridge's first.
        run_ip(router.host.namespace, "address flush dev weave")
        testbed.start(1, []).stop()
        for path in router.directory.glob("weavedata.*"):
            path.unlink()
        router = testbed.start(1, [])
        assert router.await_dns_address() == server
        assert router.report()["Exposure"]["Addresses"] == [{"Address": "10.32.0.50/12", "Masquerade": True}]


@pytest.mark.parametrize("has_rules", [True, False])
def test_host_does_not_take_a_floating_address_that_a_start_has_found(has_rules):
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [])
        router.stop()
        for path in router.directory.glob("weavedata.*"):
            path.unlink()
        run_ip(router.host.namespace, "address flush dev weave", "address add 10.32.0.99/12 dev weave")
        run(*inside(router.host.namespace, "nft", "flush", "ruleset"))
        if has_rules:
            run(*inside(router.host.namespace, "iptables-nft", "-t", "nat", "-N", "WEAVE"))
        router = testbed.start(1, [])
        assert router.await_dns_address() == "10.32.0.1"
        assert router.weave("expose").split() == ["10.32.0.1"]
        run_ip(router.host.namespace, "address del 10.32.0.99/12 dev weave")
        wait_until("its lease ends", lambda: router.list_allocations() == {"weave:expose": ["10.32.0.1/12"]}, 60)
        assert addresses(router.host.namespace, "weave") == {"10.32.0.1/12"}


def test_floating_address_that_weave_net_has_claimed_leaves_with_its_lease():
    with cluster(ipam=RANGE) as testbed:
        router = testbed.start(1, [])
        namespace, floating = router.host.namespace, router.allocate("weave:expose")
        router.stop()
        router.weave("hand-back", "--db-prefix", str(router.directory / "weave"))
        run(*inside(namespace, "iptables-nft", "-t", "nat", "-N", "WEAVE"))
        run_ip(namespace, f"address add {floating} dev weave")
        router = testbed.start(1, [])
        own = f"{router.weave('expose').strip()}/12"
        assert own != floating
        run(*inside(namespace, "sysctl", "net.ipv4.conf.weave.promote_secondaries=1"))
        run_ip(namespace, f"address del {floating} dev weave")
        wait_until("its lease ends", lambda: router.list_allocations() == {"weave:expose": [own]}, 60)
        assert addresses(namespace, "weave") == {own}


def test_found_address_with_another_local_holder_stays_unless_a_container_has_it():
    with cluster(ipam=RANGE) as testbed:
        router = testbed.start(1, [])
        reserved, used = router.allocate("gateway"), f"{testbed.attach(1).address}/12"
        router.stop()
        router.weave("hand-back", "--db-prefix", str(router.directory / "weave"))
        run_ip(router.host.namespace, *(f"address add {cidr} dev weave" for cidr in (reserved, used)))
        router = testbed.start(1, [])
        wait_until("the duplicate is removed", lambda: f"Took {used}" in router.log, 60)
        assert addresses(router.host.namespace, "weave") == {reserved}


def test_backup_restores_no_host_address_that_an_ipv6_only_container_has():
    flags, cidr = ("--ipalloc-range6", "auto", "--ip-families", "6"), "10.33.0.1/24"
    with cluster(ipam=RANGE) as testbed:
        router = testbed.start(1, [], *flags)
        router.weave("expose", cidr)
        router.stop()
        state = router.directory / "weavedata.sqlite"
        backup = state.read_bytes()
        router = testbed.start(1, [], *flags)
        router.weave("hide", cidr)
        container = testbed.attach(1, cidr).namespace
        router.stop()
        state.write_bytes(backup)
        assert testbed.start(1, [], *flags).list_allocations() == {container: [cidr]}


@pytest.mark.parametrize("router_state", ["running", "stopped"])
def test_floating_address_leaves_with_its_lease_and_its_ipv6_address(router_state):
    flags = "--ipalloc-range6", "fd00:1::/64"
    with cluster(ipam=RANGE) as testbed:
        namespace = testbed.underlay.host(1).namespace
        run_ip(namespace, "link add weave type bridge", "address add 10.32.0.99/12 dev weave")
        router = testbed.start(1, [], *flags)
        wait_until("it has IPv6", lambda: "fd00:1::a20:63/108" in addresses(namespace, "weave"), 60)
        if router_state == "stopped":
            router.stop()
        run_ip(namespace, "address del 10.32.0.99/12 dev weave")
        if router_state == "stopped":
            router = testbed.start(1, [], *flags)
        assert router.weave("expose").split() == ["10.32.0.1", "fd00:1::a20:1"]
        wait_until("it has left", lambda: addresses(namespace, "weave") == {"10.32.0.1/12", "fd00:1::a20:1/108"}, 60)
        assert router.list_allocations() == {"weave:expose": ["10.32.0.1/12"]}


def test_floating_address_leaves_and_returns_after_a_rollback():
    previous, floating = require_release(LATEST_RELEASE), "10.32.0.99/12"
    with cluster(ipam=RANGE) as testbed:
        namespace = testbed.underlay.host(1).namespace

        def is_leased():
            return any(floating in cidrs for cidrs in testbed.routers[1].list_allocations().values())

        testbed.start(1, []).weave("expose")
        run_ip(namespace, f"address add {floating} dev weave")
        for build in (None, previous, None):
            testbed.routers[1].stop()
            testbed.start(1, [], build=build)
            wait_until("it is leased", is_leased, 30)
        run_ip(namespace, f"address del {floating} dev weave")
        wait_until("its lease ends", lambda: not is_leased(), 40)
        run_ip(namespace, f"address replace {floating} dev weave")
        wait_until("it is leased again", is_leased, 30)


def test_founder_without_its_state_waits_for_the_ring_of_the_peers_that_dial_it():
    with cluster(ipam=RANGE) as testbed:
        founder = testbed.start(1, [])
        founder.weave("expose")
        other = testbed.start(2, [1])
        other.claim("web", "10.32.0.2/12")
        other.stop()
        founder.stop()
        for path in founder.directory.glob("weavedata.*"):
            path.unlink()
        other, founder = testbed.start(2, []), testbed.start(1, [])
        assert not founder.report()["IPAM"]["Entries"]
        other.request_ok("POST", f"/connect?peer={founder.host.address}")
        assert founder.allocate("db") == "10.32.0.3/12"


def test_corrected_range_exposes_the_host_again():
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [])
        router.weave("expose", "10.32.0.7/12", "--without-masquerade", "-h", "gateway")
        for universe, expected in (("10.64.0.0/16", set()), (RANGE, {"10.32.0.7/12"})):
            router.stop()
            testbed.ipam = universe
            router = testbed.start(1, [])
            assert addresses(router.host.namespace, "weave") == expected
            router.await_ring()
        assert router.report()["Exposure"]["Addresses"] == [{"Address": "10.32.0.7/12", "Masquerade": False}]
        assert "gateway" in router.get("/status/dns")


def test_migration_with_a_mistyped_range_keeps_what_weave_net_exposed():
    with cluster(ipam=RANGE) as testbed:
        router = testbed.start(1, [])
        namespace = router.host.namespace
        # Like Weave Net's `expose`, this leaves a lease and an address, but no record.
        cidr = router.allocate("weave:expose")
        router.stop()
        router.weave("hand-back", "--db-prefix", f"{router.directory}/weave")
        run(*inside(namespace, "nft", "flush", "ruleset"))
        for address in (cidr, "10.32.0.99/12"):
            run_ip(namespace, f"address add {address} dev weave")
        testbed.start(1, [], "--ipalloc-range", "10.64.0.0/16").stop()
        assert not addresses(namespace, "weave")
        testbed.start(1, [])
        assert addresses(namespace, "weave") == {cidr}, "the other one may have floated to another host"


@pytest.mark.parametrize("mistake", [("--ipalloc-range", "10.64.0.0/12"), ("--name", "0a:00:00:00:00:09")])
def test_founder_returns_to_its_ring_after_a_mistyped_flag(mistake: tuple[str, str]):
    with cluster(ipam=RANGE, dns=True) as testbed:
        founder, other = testbed.start(1, []), testbed.start(2, [1])
        other.allocate("web")
        container = testbed.attach(1)
        founder.add_name("database.weave.local", container.namespace, container.address)
        other.request_ok("POST", f"/forget?peer={founder.host.address}")
        for flags in (mistake, ()):
            founder.stop()
            founder = testbed.start(1, [], *flags)
        if mistake[0] == "--ipalloc-range":
            assert founder.report()["IPAM"]["Paxos"]["Patience"] > 2
        other.request_ok("POST", f"/connect?peer={founder.host.address}")
        founder.await_ring()
        assert len({entry["Peer"] for entry in founder.report()["IPAM"]["Entries"]}) == 2
        assert "database" in founder.get("/status/dns")


@pytest.mark.parametrize("mistake", ["10.64.0.0/12", "10.0.0.0/8"])
def test_dns_server_has_its_address_again_after_a_mistyped_range(mistake: str):
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [])
        router.allocate("ended")
        server = router.await_dns_address()
        for flags in (("--ipalloc-range", mistake, "--ipalloc-init", "observer"), ()):
            router.stop()
            router = testbed.start(1, [], *flags)
        assert [cidr for cidr in addresses(router.host.namespace, "weave") if ":" not in cidr] == [f"{server}/12"]
        assert router.await_dns_address() == server
