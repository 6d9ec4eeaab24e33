"""`attach`, `detach`, `expose` and `hide` keep each address leased: in random sequences, with faults, and in races.

The commands run in this process, against a real router. Each of their requests is a point at which one can fail.
"""

import contextlib
import json
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_interface

import pytest

from lab.router import RANGE, Router, wait_until
from linux.netlink.links import list_addresses, list_links
from tests.clusters import cluster
from tests.namespaces import namespace, run, within
from tests.weave_py.router.cni.plugin import Plugin
from weave_py.router.bridge.ports import attach as veth
from weave_py.router.bridge.ports import discovery
from weave_py.router.bridge.ports.owners import EXPOSED
from weave_py.router.containers import commands
from weave_py.shared.console import client
from weave_py.shared.console.client import CliError
from weave_py.shared.http.client import encode_request
from weave_py.shared.ipam.inet6 import Families

pytestmark = pytest.mark.release

FAMILIES = Families.parse("fd12::/64 4,6")
REFUSED = "net:172.30.0.0/24"
OUTSIDE = "192.168.7.1/24"
OPERANDS = ("net:default", "net:10.33.0.0/24", "10.32.0.9/12", "10.32.0.9/24", "fd12::a20:9/108", OUTSIDE)
Pairs = set[tuple[str, str]]


@dataclass
class Host:
    """A router and its holders. `on_request` gets the method and path before a command sends them."""

    router: Router
    holders: tuple[str, ...]
    on_request: Callable[[str, str], None] = lambda method, path: None

    def add(self, holder: str, *operands: str) -> bool:
        return self._run(commands.expose if holder == EXPOSED else commands.attach, holder, operands)

    def remove(self, holder: str, *operands: str) -> bool:
        return self._run(commands.hide if holder == EXPOSED else commands.detach, holder, operands)

    def _run(self, command: Callable[..., int], holder: str, operands: tuple[str, ...]) -> bool:
        with contextlib.suppress(CliError):
            return within(self.router.host.namespace, lambda: command(*operands, *{holder} - {EXPOSED})) == 0
        return False

    def list_leased(self) -> Pairs:
        rows = [row for row in json.loads(self.router.get("/ip"))["owned"] or () if row["containerid"] in self.holders]
        return {(row["containerid"], cidr.partition("/")[0]) for row in rows for cidr in row["addrs"]}

    def list_used(self) -> Pairs:
        def read(holder: str) -> list[str]:
            names = ("weave",) if holder == EXPOSED else ("ethwe", "eth0")
            links = (link for link in list_links() if link.name in names)
            return [cidr for link in links for cidr in list_addresses(link.index)]

        return {
            (holder, str(FAMILIES.ring_address(ip_interface(cidr).ip)))
            for holder in self.holders
            for cidr in within(self.router.host.namespace if holder == EXPOSED else holder, partial(read, holder))
        }

    def fail_requests(self, chance: random.Random, rate: float) -> None:
        def fail(method: str, path: str) -> None:
            if chance.random() < rate:
                raise OSError("injected fault")

        self.on_request = fail


@pytest.fixture(scope="module")
def router() -> Iterator[Router]:
    with cluster(ipam=RANGE) as made:
        socket = str(made.directory / "h1/weaver.sock")
        yield made.start(1, [], "--ipalloc-range6", str(FAMILIES.prefix), "--socket", socket)


@pytest.fixture
def host(router: Router, monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    def intercept(method, path, *rest):
        made.on_request(method, path)
        return encode_request(method, path, *rest)

    with namespace() as one, namespace() as other:
        made = Host(router, (EXPOSED, one, other))
        monkeypatch.setattr(client, "encode_request", intercept)
        yield made
        monkeypatch.undo()
        exposed = [row["Address"] for row in router.report()["Exposure"]["Addresses"]]
        made.remove(EXPOSED, *exposed, "net:default", OUTSIDE)
        assert made.remove(one) and made.remove(other)
        assert made.list_leased() == set(), "what failed commands have left can be released"


@pytest.mark.parametrize("seed", range(3))
def test_random_commands_keep_each_address_leased_and_leak_only_after_a_fault(host: Host, seed: int) -> None:
    chance, history = random.Random(seed), []
    unused: Pairs = set()
    for _ in range(50):
        command, holder = chance.choice((host.add, host.add, host.remove)), chance.choice(host.holders)
        operands, fault_rate = chance.sample(OPERANDS, chance.randrange(4)), chance.choice((0, 0, 0.15))
        operands += chance.choice(([], [], [REFUSED]))
        host.fail_requests(random.Random(chance.random()), fault_rate)
        history.append((command.__name__, holder, operands, fault_rate, command(holder, *operands)))
        used, leased = host.list_used(), host.list_leased()
        assert used <= leased, history
        assert fault_rate or leased - used <= unused, history
        unused = leased - used
    assert {succeeded for *_, succeeded in history} == {True, False}


@pytest.mark.parametrize("number", [0, 1], ids=["host", "container"])
def test_failed_command_keeps_a_lease_outside_the_default_subnet(host: Host, number: int) -> None:
    holder = host.holders[number]
    assert host.add(holder, OUTSIDE) and not host.add(holder, OUTSIDE, REFUSED)
    assert host.list_leased() == host.list_used() != set()


def test_detach_keeps_the_lease_of_an_address_that_moved_to_another_interface(host: Host) -> None:
    container = host.holders[1]
    assert host.add(container, OUTSIDE)
    run("ip", "-n", container, "link", "add", "br0", "type", "bridge")
    run("ip", "-n", container, "address", "add", OUTSIDE, "dev", "br0")
    assert host.remove(container) and host.list_leased()
    run("ip", "-n", container, "link", "del", "br0")


@pytest.mark.parametrize("number", [0, 1], ids=["host", "container"])
def test_address_that_is_added_during_its_release_stays_leased(host: Host, number: int) -> None:
    holder = host.holders[number]

    def add_before_release(method: str, path: str) -> None:
        if method == "DELETE" and path.startswith("/endpoints/"):
            assert host.add(holder, OUTSIDE)

    assert host.add(holder, OUTSIDE)
    host.on_request = add_before_release
    assert host.remove(holder, OUTSIDE)
    assert host.list_leased() == host.list_used() != set()


@pytest.mark.parametrize("route", ["endpoints", "ip"])
def test_address_that_is_released_during_its_attach_is_not_used_without_a_lease(
    host: Host, route: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A command's release waits for the attach. The API's frees at once, so the attach fails."""
    container, attach = host.holders[1], veth.attach

    def attach_after_release(*arguments, **options):
        host.router.request_ok("DELETE", f"/{route}/{container}/10.32.0.9")
        return attach(*arguments, **options)

    monkeypatch.setattr(veth, "attach", attach_after_release)
    assert host.add(container, "10.32.0.9/12") == (route == "endpoints")
    assert host.list_leased() == host.list_used()


def test_each_of_two_overlapping_subnets_removes_the_address_that_it_has_added(host: Host) -> None:
    for holder in host.holders:
        assert host.add(holder, "net:10.33.0.0/24") and host.add(holder, "net:default")
        assert host.remove(holder, "net:default") and host.remove(holder, "net:10.33.0.0/24")
    assert host.list_used() == host.list_leased() == set()


def test_cni_neither_takes_nor_frees_the_address_of_attach(host: Host) -> None:
    container, directory = host.holders[1], host.router.directory
    plugin = Plugin(directory, directory / "weaver.sock", directory / "cni")
    assert host.add(EXPOSED) and host.add(container)
    attached = host.list_leased()
    assert plugin.add(container, container) == plugin.add(container, container)
    assert host.list_leased() == host.list_used() > attached
    # The second DEL finds neither a port nor a namespace.
    for place in (container, ""):
        plugin.delete(container, place)
        wait_until("the release is complete", lambda: not any(plugin.spool.iterdir()), 60)
        assert host.list_leased() == host.list_used() == attached
    refused = plugin.call("ADD", container, container, arguments=f"IP={dict(attached)[container]}")
    assert "is already on ethwe" in refused.text and host.list_leased() == attached


@pytest.mark.parametrize("subnets", [("net:10.33.0.0/24", "net:default"), ("10.33.0.7/12", "10.33.0.7/24")])
@pytest.mark.parametrize("detached", [0, 1])
def test_container_in_nested_subnets_reaches_the_same_in_both_families(
    host: Host, subnets: tuple[str, str], detached: int
) -> None:
    _, container, other = host.holders
    assert host.add(other, "10.32.0.9/12") and all(host.add(container, subnet) for subnet in subnets)
    run("ip", "netns", "exec", container, "ping", "-c", "1", "-w", "30", "fd12::a20:9")
    assert host.remove(container, subnets[detached])
    ipv4, ipv6 = map(ip_interface, veth.list_addresses(container))
    assert ipv6 == FAMILIES.derive_ipv6(ipv4)


def test_unusable_address_is_refused_and_leaves_no_lease(host: Host) -> None:
    reasons = {
        "10.47.255.255/12": "is a broadcast address",
        "255.255.255.255/32": "is a broadcast address",
        "10.32.0.0/12": "is a network address",
        "224.0.0.5/24": "is a multicast address",
        "127.0.0.2/8": "is a loopback address",
        "0.0.0.0/8": "is the unspecified address",
        "net:fd12::/64": "give an IPv4 subnet",
    }
    for operand, reason in reasons.items():
        with pytest.raises(CliError, match=reason):
            within(host.router.host.namespace, partial(commands.attach, operand, host.holders[1]))
    assert host.list_leased() == host.list_used() == set()
    assert host.add(host.holders[1], "10.32.0.255/12", "10.32.1.1/31", "10.32.2.1/32")


def test_repeated_attach_and_detach_enter_no_other_container(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    _, container, other = host.holders
    assert host.add(container) and host.add(other)
    entered: list[object] = []
    monkeypatch.setattr(discovery, "_read_veth_peers", lambda ports: entered.extend(ports) or ())
    assert host.add(container) and host.remove(container) and not entered
