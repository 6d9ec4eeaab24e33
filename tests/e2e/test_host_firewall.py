"""An exposed host obeys its operator's rules, and routes into the mesh only for the named networks."""

import asyncio
import logging
import socket
from contextlib import closing
from ipaddress import IPv4Interface

import pytest

from lab.net import inside, run
from lab.router import RANGE, wait_until
from tests.clusters import cluster
from tests.namespaces import namespace, within
from tests.weave_py.hosts.docker.stand_in import running, until
from tests.weave_py.router.bridge.iptables import LEGACY, NATIVE, iptables, works
from weave_py.router.bridge import exposure
from weave_py.router.bridge.firewall.plan import FirewallPlan
from weave_py.router.bridge.firewall.rules import has_rules
from weave_py.router.bridge.host_model import HostModel
from weave_py.router.bridge.ports.attach import attach
from weave_py.router.bridge.problems.firewall import find_dropping_forward_chains
from weave_py.router.daemon.core import plan_rules
from weave_py.shared.config.settings import Settings
from weave_py.shared.runtime import reconciler
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.store.store import Store

GATEWAY, MACHINE, CONTAINER = "192.168.1.1", "192.168.1.9", "10.32.0.9"
REFUSED = "of other machines or Docker networks into the mesh"


class Laptop:
    """A host with a container, and a machine in its LAN that has a route to the mesh through it."""

    def __init__(self, testbed, container, machine):
        self.testbed, self.container, self.machine = testbed, container, machine
        self.host = testbed.underlay.host(1).namespace
        run(*inside(self.host, "sysctl", "-qw", "net.ipv4.ip_forward=1"))
        run("ip", "-n", self.host, "link", "add", "lan", "type", "veth", "peer", "name", "eth0", "netns", machine)
        for place, link, address in ((self.host, "lan", GATEWAY), (machine, "eth0", MACHINE)):
            run("ip", "-n", place, "addr", "add", f"{address}/24", "dev", link)
            run("ip", "-n", place, "link", "set", link, "up")
        run("ip", "-n", machine, "route", "add", RANGE, "via", GATEWAY)

    def start(self, *flags, password=None):
        is_first = 1 not in self.testbed.routers
        if not is_first:
            self.router.stop()
        self.router = self.testbed.start(1, [], *flags, password=password)
        if is_first:
            address = self.router.weave("expose").strip()
            within(self.host, lambda: attach(self.container, [IPv4Interface(f"{CONTAINER}/12")]))
            run("ip", "-n", self.container, "route", "add", "default", "via", address)

    def await_refusal(self):
        def is_refused():
            assert not pings(self.machine, CONTAINER)
            return self.router.report()["Exposure"]["NotRouted"]

        wait_until("a packet is refused", is_refused, 60)


def pings(source, target):
    return " 1 received" in run(*inside(source, "ping", "-c1", "-W0.3", target), check=False)


def await_ping(source, target):
    wait_until(f"{target} answers", lambda: pings(source, target), 60)


@pytest.fixture
def laptop():
    with cluster(ipam=RANGE) as testbed, namespace() as container, namespace() as machine:
        yield Laptop(testbed, container, machine)


@pytest.mark.gate
def test_encrypted_mesh_is_open_only_to_the_named_networks(laptop):
    laptop.start(password="s3cret")
    await_ping(laptop.container, MACHINE)
    assert REFUSED not in laptop.router.weave("doctor", check=False)
    laptop.await_refusal()
    findings = laptop.router.weave("doctor", check=False)
    assert REFUSED in findings and "--route-from NETWORK" in findings
    laptop.start("--route-from=192.168.2.0/24", password="s3cret")
    laptop.await_refusal()
    laptop.start("--route-from=192.168.1.0/24", password="s3cret")
    await_ping(laptop.machine, CONTAINER)
    assert REFUSED not in laptop.router.weave("doctor", check=False)


def test_flow_ends_when_its_network_is_no_longer_named(laptop):
    def open_socket(place):
        return within(place, lambda: socket.socket(type=socket.SOCK_DGRAM))

    def is_refused():
        client.sendto(b"request", (CONTAINER, 7))
        return laptop.router.report()["Exposure"]["NotRouted"]

    laptop.start("--route-from=192.168.1.0/24", password="s3cret")
    await_ping(laptop.machine, CONTAINER)
    with open_socket(laptop.container) as server, open_socket(laptop.machine) as client:
        server.settimeout(60), client.settimeout(60)
        server.bind((CONTAINER, 7))
        assert not is_refused()
        server.sendto(*server.recvfrom(16))
        assert client.recv(16) == b"request"
        laptop.start(password="s3cret")
        wait_until("the flow is refused", is_refused, 20)


def test_active_ftp_of_a_container_works_without_masquerading(laptop):
    laptop.start(password="s3cret")
    laptop.router.weave("hide")
    address = laptop.router.weave("expose", "--without-masquerade").strip()
    run("ip", "-n", laptop.container, "route", "replace", "default", "via", address)
    helper = 'ct helper ftp { type "ftp" protocol tcp; }'
    chain = 'chain assign { type filter hook prerouting priority 0; tcp dport 21 ct helper set "ftp"; }'
    run(*inside(laptop.host, "nft", f"table ip mine {{ {helper}; {chain}; }}"))
    with (
        within(laptop.machine, lambda: socket.create_server(("", 21))) as control,
        within(laptop.container, lambda: socket.create_server(("", 20 * 256))) as data,
        within(laptop.container, lambda: socket.create_connection((MACHINE, 21), timeout=60)) as client,
        control.accept()[0] as server,
    ):
        server.settimeout(60), data.settimeout(60)
        for command in (b"USER a\r\n", b"PORT 10,32,0,9,20,0\r\n"):
            client.send(command)
            assert server.recv(64) == command
        with within(laptop.machine, lambda: socket.create_connection((CONTAINER, 20 * 256), timeout=60)):
            data.accept()[0].close()


def test_forwarded_port_reaches_an_encrypted_mesh(laptop):
    laptop.start(password="s3cret")
    chain = "chain ports { type nat hook prerouting priority dstnat; tcp dport 80 dnat to " + CONTAINER + "; }"
    run(*inside(laptop.host, "nft", "-f", "-"), stdin=f"table ip mine {{\n{chain}\n}}")
    with closing(within(laptop.container, lambda: socket.create_server(("", 80)))):
        within(laptop.machine, lambda: socket.create_connection((GATEWAY, 80), timeout=60)).close()
    assert laptop.router.report()["Exposure"]["NotRouted"] == 0


def test_doctor_opens_a_native_chain_only_if_it_blocks_and_keeps_its_rules_in_force(laptop):
    def list_findings():
        return within(laptop.host, lambda: list(find_dropping_forward_chains(CheckedHost(report={}))))

    forbidden = "192.168.1.10"
    run("ip", "-n", laptop.machine, "addr", "add", f"{forbidden}/24", "dev", "eth0")
    laptop.start()
    await_ping(laptop.container, forbidden)
    for policy, ending, fixable in (
        ("drop", "counter", [True]),
        ("drop", "log", [True]),
        ("drop", "iifname weave counter", [True]),
        ("drop", "reject; iifname weave accept", [False]),
        ("accept", "counter drop", [False]),
        ("drop", f"ip saddr {RANGE} accept", []),
        ("drop", 'iifname "weav*" accept', []),
        ("drop", "iif weave accept", []),
        ("drop", "iif weave oif lan accept", []),
        ("drop", "iifname @trusted accept", []),
    ):
        rules = f"policy {policy}; ip daddr {forbidden} drop; ct state established accept; {ending}"
        chain = f"chain through {{ type filter hook forward priority 0; {rules}; }}"
        trusted = "set trusted { type ifname; elements = { weave }; }"
        run(*inside(laptop.host, "nft", f"table inet mine {{ {trusted}; {chain}; }}"))
        findings = list_findings()
        assert [finding.fix is not None for finding in findings] == fixable, ending
        for finding in findings:
            run(*inside(laptop.host, "sh", "-c", finding.remedy.rpartition(", with ")[2]))
        await_ping(laptop.container, MACHINE)
        assert not pings(laptop.container, forbidden) and not list_findings(), ending
        run(*inside(laptop.host, "nft", "flush table inet mine; add table inet mine { flags dormant; }"))
        assert not list_findings()
        run(*inside(laptop.host, "nft", "delete table inet mine"))


def test_lan_behind_a_bridge_is_refused_unlike_local_containers(laptop):
    commands = ("addr flush lan", "link add br0 up type bridge", "link set lan master br0")
    run("ip", "-n", laptop.host, "-batch", "-", stdin="\n".join((*commands, f"addr add {GATEWAY}/24 dev br0")))
    laptop.start("--peer-bridges=br0", password="s3cret")
    laptop.await_refusal()
    laptop.start(password="s3cret")
    await_ping(laptop.machine, CONTAINER)


@pytest.mark.parametrize("is_node", [False, True])
def test_only_exported_routes_are_consent_for_every_machine(is_node):
    def plan_sources(*flags):
        return plan_rules(Settings([f"--ipalloc-range={RANGE}", "--no-dns", *flags], {}), is_node=is_node).route_from

    assert plan_sources("--password=p") == plan_sources("--password-optional") == ()
    assert plan_sources("--password=p", "--export-routes=200") is None
    assert len(plan_sources("--password=p", "--export-routes=200", "--route-from=192.168.1.0/24")) == 1


@pytest.mark.parametrize("program", [NATIVE, LEGACY])
def test_rule_of_the_operator_applies_whoever_wrote_last(laptop, program):
    def list_rules():
        return iptables(laptop.host, program, "-S", "FORWARD").splitlines()

    works(laptop.host, program)
    for rule in ("-P FORWARD DROP", "-N DOCKER-USER", "-A FORWARD -j DOCKER-USER", "-A DOCKER-USER -i lan -j DROP"):
        iptables(laptop.host, program, *rule.split())
    laptop.start("--route-from=192.168.1.0/24", password="s3cret")
    await_ping(laptop.host, CONTAINER), await_ping(laptop.host, MACHINE)
    assert not pings(laptop.machine, CONTAINER)
    iptables(laptop.host, program, "-F", "DOCKER-USER")
    await_ping(laptop.machine, CONTAINER)
    iptables(laptop.host, program, "-A", "FORWARD", "-s", MACHINE, "-j", "DROP")
    wait_until("our rules are last again", lambda: "weave: " in list_rules()[-1], 60)
    assert not pings(laptop.machine, CONTAINER)


def test_flushed_rules_of_an_encrypted_mesh_return_before_the_periodic_check(tmp_path, monkeypatch):
    async def flush_rules():
        plan = FirewallPlan("weave", mesh_port=6783, route_from=())
        component = exposure.Exposure(plan, HostModel(), store, logging.getLogger("test"))
        await component.load()
        async with running(component.run()):
            await asyncio.sleep(0)
            run(*inside(host, "nft", "flush", "ruleset"))
            await until(has_rules)

    monkeypatch.setattr(reconciler, "until_aligned_tick", lambda interval, now: 3600)
    with namespace() as host, closing(Store(f"{tmp_path}/weave")) as store:
        run("ip", "-n", host, "link", "add", "weave", "type", "bridge")
        within(host, lambda: asyncio.run(flush_rules()))


def test_address_of_another_program_does_not_open_an_encrypted_mesh(laptop):
    laptop.start(password="s3cret")
    address = laptop.router.weave("hide").strip()
    run("ip", "-n", laptop.host, "address", "add", f"{address}/12", "dev", "weave")
    wait_until("the mesh is closed", lambda: not pings(laptop.machine, CONTAINER), 60)
    laptop.start(password="s3cret")
    laptop.await_refusal()
    await_ping(laptop.container, MACHINE)


def test_encrypted_mesh_is_closed_before_the_router_sees_a_way_into_it(laptop):
    laptop.start(password="s3cret")
    address = laptop.router.weave("hide").strip()
    laptop.router.stop()
    run("ip", "-n", laptop.host, "address", "add", f"{address}/12", "dev", "weave")
    await_ping(laptop.host, CONTAINER), await_ping(laptop.host, MACHINE)
    assert not pings(laptop.machine, CONTAINER)
