"""Exposed addresses survive crashes and reboots, and removed rules are restored."""

import asyncio
import json
import logging
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from ipaddress import IPv4Interface
from pathlib import Path

import pytest

from lab.router import wait_until
from tests.namespaces import namespace, run, within
from tests.vectors import ROOT
from tests.weave_py.router.bridge.views import addresses, ruleset
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.expose import add_address
from weave_py.router.bridge.exposure import Exposure
from weave_py.router.bridge.firewall.plan import FirewallPlan
from weave_py.router.bridge.firewall.underlay_bridges import find_underlay
from weave_py.router.bridge.host_model import HostModel
from weave_py.router.daemon.startup import import_host_addresses
from weave_py.shared.config.settings import Settings
from weave_py.shared.runtime.component import Detail
from weave_py.shared.runtime.errors import ExposeError
from weave_py.shared.runtime.timing import Timing
from weave_py.shared.store.store import Store

pytestmark = pytest.mark.release

START = 60.0
# The issue of a flushed host: its rules are back by then, in seconds.
RESTORED = 20.0


@dataclass(slots=True)
class Place:
    """A host with a router that can be killed and started again."""

    host: str
    directory: Path
    process: subprocess.Popen[bytes] | None = field(default=None)

    @property
    def log(self) -> str:
        return (self.directory / "log").read_text()

    def start(self, *flags: str) -> None:
        state = ["--db-prefix", str(self.directory / "weave"), "--socket", str(self.directory / "socket")]
        command = [
            "ip",
            "netns",
            "exec",
            self.host,
            sys.executable,
            "-P",
            "-m",
            "weave_py.programs.weaver",
            "--name",
            "::1",
        ]
        with (self.directory / "log").open("ab") as log:
            self.process = subprocess.Popen([*command, "--no-dns", *state, *flags], stderr=log)
        wait_until("the router answers", lambda: self.weave("status")[0] == 0, START)

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def weave(self, *words: str) -> tuple[int, str, str]:
        """(exit code, output, errors) of a command on the host."""
        env = {**os.environ, "WEAVE_HTTP_ADDR": str(self.directory / "socket")}
        command = ["ip", "netns", "exec", self.host, sys.executable, "-m", "weave_py.cli", *words]
        done = subprocess.run(command, capture_output=True, text=True, timeout=300, env=env, check=False)
        return done.returncode, done.stdout, done.stderr

    def exposed(self) -> dict[str, bool]:
        """The exposed addresses in the report, each with whether it has NAT."""
        report = json.loads(self.weave("report")[1])
        return {row["Address"]: row["Masquerade"] for row in report["Exposure"]["Addresses"]}


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Place]:
    with namespace() as host:
        made = Place(host, tmp_path)
        yield made
        made.kill()


def list_sorted_chains(place: Place) -> str:
    """nft lists chains and sets in the order of their creation, which means nothing."""
    return "\n".join(sorted(re.findall(r"^\t\S.*?^\t}", ruleset(place.host), re.MULTILINE | re.DOTALL)))


def test_exposed_address_survives_crash_and_reboot(place: Place) -> None:
    place.start()
    assert place.weave("expose", "10.32.0.1/12") == (0, "10.32.0.1\n", "")
    assert place.weave("expose", "192.168.200.1/24", "--without-masquerade") == (0, "192.168.200.1\n", "")
    both = {"10.32.0.1/12": True, "192.168.200.1/24": False}
    assert place.exposed() == both
    rules = list_sorted_chains(place)
    assert "ip saddr 10.32.0.0/12 ip daddr != 10.32.0.0/12" in rules
    assert not any("192.168.200" in rule and "masquerade" in rule for rule in rules.splitlines())
    place.kill()
    # A reboot takes the links and the rules.
    run("ip", "-n", place.host, "link", "del", "weave")
    run("ip", "netns", "exec", place.host, "nft", "flush", "ruleset")
    place.start()
    assert place.exposed() == both
    assert addresses(place.host, "weave") == set(both)
    assert list_sorted_chains(place) == rules
    assert place.weave("hide", "10.32.0.1/12", "192.168.200.1/24") == (0, "10.32.0.1 192.168.200.1\n", "")
    assert place.exposed() == {}
    assert addresses(place.host, "weave") == set()
    assert "masquerade" not in ruleset(place.host)


def test_address_exposed_by_weave_net_is_inherited(place: Place) -> None:
    within(place.host, lambda: ensure_bridge("weave", "00:00:00:00:00:01", 1400))
    within(place.host, lambda: add_address("weave", IPv4Interface("10.32.0.1/12")))
    place.start()
    assert place.exposed() == {"10.32.0.1/12": True}
    assert "masquerade" in ruleset(place.host)


def test_flushed_rules_are_restored(place: Place) -> None:
    place.start()
    place.weave("expose", "10.32.0.1/12")
    before = list_sorted_chains(place)
    assert "masquerade" in before
    run("ip", "netns", "exec", place.host, "nft", "flush", "ruleset")
    wait_until("the rules are back", lambda: list_sorted_chains(place) == before, RESTORED)
    message = "Reloading after iptables flush"
    assert message in (ROOT / "api/log.iptables-flush-recovery.txt").read_text()
    wait_until("it is logged", lambda: message in place.log, START)


def test_control_port_is_closed_to_other_hosts(place: Place) -> None:
    """Where the kernel routes 127.0.0.1 from outside, they reach what listens there, but not the control port."""

    def connects(port: int) -> bool:
        try:
            socket.create_connection(("127.0.0.1", port), 2).close()
        except OSError:
            return False
        return True

    place.start("--http-addr", "127.0.0.1:6784")
    with namespace() as neighbour:
        run("ip", "-n", place.host, "link", "add", "near", "type", "veth", "peer", "name", "far", "netns", neighbour)
        for name, link, address in ((place.host, "near", "192.168.7.1/24"), (neighbour, "far", "192.168.7.2/24")):
            run("ip", "-n", name, "addr", "add", address, "dev", link)
            run("ip", "-n", name, "link", "set", link, "up")
            run("ip", "netns", "exec", name, "sysctl", "-qw", f"net.ipv4.conf.{link}.route_localnet=1")
        run("ip", "-n", neighbour, "addr", "del", "127.0.0.1/8", "dev", "lo")
        run("ip", "-n", neighbour, "route", "add", "127.0.0.1", "via", "192.168.7.1", "src", "192.168.7.2")
        with within(place.host, lambda: socket.create_server(("127.0.0.1", 6785))):
            reached = [within(neighbour, lambda port=port: connects(port)) for port in (6785, 6784)]  # type: ignore[misc]
        assert reached == [True, False]
        assert within(place.host, lambda: connects(6784))


def test_docker_bridge_that_appears_later_gets_rules(place: Place) -> None:
    place.start("--docker-bridge", "docker0")
    assert "docker0" not in ruleset(place.host)
    run("ip", "-n", place.host, "link", "add", "docker0", "type", "bridge")
    run("ip", "-n", place.host, "addr", "add", "172.17.0.1/16", "dev", "docker0")
    wait_until("it is seen", lambda: 'iifname "docker0" oifname "weave" drop' in ruleset(place.host), RESTORED)
    mac = run("ip", "-n", place.host, "-o", "link", "show", "docker0").split("link/ether ")[1].split()[0]
    run("ip", "-n", place.host, "link", "add", "p", "address", "00:00:00:00:00:02", "type", "veth", "peer", "name", "q")
    run("ip", "-n", place.host, "link", "set", "p", "master", "docker0")
    assert mac in run("ip", "-n", place.host, "link", "show", "docker0")


def test_bridge_that_gets_the_uplink_is_opened_before_the_periodic_check(tmp_path, monkeypatch):
    monkeypatch.setattr("weave_py.router.bridge.exposure.TIMING", Timing(rules_check=0.0))

    async def move_uplink(store):
        model, find = HostModel(), partial(find_underlay, "weave", (), "")
        exposure = Exposure(
            FirewallPlan("weave", mesh_port=6783), model, store, logging.getLogger(), find_underlay=find
        )
        await exposure.load()
        checks = asyncio.create_task(exposure.run())
        try:
            await asyncio.sleep(0)
            run("ip", "-n", host, "link", "add", "br0", "up", "type", "bridge")
            run("ip", "-n", host, "link", "add", "eth0", "up", "master", "br0", "type", "veth")
            async with asyncio.timeout(RESTORED):
                while '"br0"' not in ruleset(host):
                    await asyncio.sleep(0.05)
        finally:
            checks.cancel()
            await model.stop()

    with namespace() as host, closing(Store(f"{tmp_path}/")) as store:
        within(host, lambda: asyncio.run(move_uplink(store)))


def test_dns_address_persists_without_being_exposed(tmp_path: Path) -> None:
    """It survives a restart, a loss of the state, and being exposed and hidden again."""

    async def life(steps: str) -> None:
        if "lose" in steps:
            for path in tmp_path.glob("weave*"):
                path.unlink()
        store = Store(str(tmp_path / "weave"))
        import_host_addresses(Settings(["--ipalloc-range=10.32.0.0/12"], {}), store, logging.getLogger("test"))
        exposure = Exposure(FirewallPlan("weave"), HostModel(), store, logging.getLogger("test"))
        await exposure.load()
        if "serve" in steps:
            await exposure.set_dns_address(IPv4Interface("10.32.0.9/12"))
            await exposure.set_dns_address(IPv4Interface("10.32.0.1/12"))
        if "expose" in steps:
            await exposure.expose("10.32.0.1/12", masquerade=True)
            assert "drop" not in ruleset(host)
            exposure.serves_dns_at = lambda ip: True
            stays = "10.32.0.1/12 stays on the bridge: names are served there"
            assert await exposure.hide("10.32.0.1/12") == stays
            with pytest.raises(ExposeError, match="is not exposed: names are served there") as raised:
                await exposure.hide("10.32.0.1/12")
            assert raised.value.status == 404
        assert exposure.report(Detail.FULL)["Exposure"]["NamesAddress"] == "10.32.0.1/12"
        assert exposure.report(Detail.FULL)["Exposure"]["Addresses"] == []
        assert addresses(host, "weave") == {"10.32.0.1/12"}
        assert "10.32.0.0/12 is not exposed" in ruleset(host)
        if "withdraw" in steps:
            await exposure.set_dns_address(None)
            assert exposure.report(Detail.FULL)["Exposure"]["NamesAddress"] == ""
            assert addresses(host, "weave") == set()
            assert "is not exposed" not in ruleset(host)
            await exposure.set_dns_address(IPv4Interface("10.32.0.1/12"))
        store.close()

    with namespace() as host:
        within(host, lambda: ensure_bridge("weave", "00:00:00:00:00:01", 1400))
        for steps in ("serve", "", "expose", "", "withdraw", "", "lose", ""):
            within(host, lambda steps=steps: asyncio.run(life(steps)))  # type: ignore[misc]


@pytest.mark.parametrize("cidr", ["10.32.0.1/12", "10.64.0.1/12"], ids=["changed NAT", "new address"])
def test_failed_expose_changes_nothing(tmp_path, cidr):
    async def expose_while_down():
        store = Store(str(tmp_path / "weave"))
        exposure = Exposure(FirewallPlan("weave"), HostModel(), store, logging.getLogger())
        await exposure.expose("10.32.0.1/12", masquerade=False)
        before = store.exposed(), ruleset(host), addresses(host, "weave")
        run("ip", "-n", host, "link", "set", "weave", "down")
        with pytest.raises(ExposeError, match="Network is down"):
            await exposure.expose(cidr, masquerade=True)
        assert (store.exposed(), ruleset(host), addresses(host, "weave")) == before
        store.close()

    with namespace() as host:
        within(host, lambda: ensure_bridge("weave", "00:00:00:00:00:01", 1400))
        within(host, lambda: asyncio.run(expose_while_down()))


@pytest.mark.parametrize(
    ("request_line", "status", "text"),
    [
        ("POST /expose/10.32.0.200/33", 400, "unable to parse ip addr: invalid CIDR address: 10.32.0.200/33"),
        (
            "POST /expose/10.40.0.200/12?skipNAT=maybe",
            400,
            'unable to parse skipNAT option: strconv.ParseBool: parsing "maybe": invalid syntax',
        ),
        ("POST /expose/10.32.0.200/", 404, "404 page not found"),
        ("DELETE /expose/x/12", 400, "unable to parse ip addr: invalid CIDR address: x/12"),
        ("DELETE /expose/10.32.0.200/12", 204, ""),
    ],
)
def test_bad_expose_request_gets_the_response_of_weave_net(
    place: Place, request_line: str, status: int, text: str
) -> None:
    place.start()
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
        sock.settimeout(START)
        sock.connect(str(place.directory / "socket"))
        sock.sendall(f"{request_line} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode())
        head, _, body = b"".join(iter(lambda: sock.recv(4096), b"")).decode().partition("\r\n\r\n")
    assert (head.split()[1], body) == (str(status), f"{text}\n" if text else "")
    assert place.exposed() == {}
