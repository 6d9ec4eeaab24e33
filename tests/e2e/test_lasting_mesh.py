"""Five rebootable hosts with the Debian package, at three sites, outlive their misfortunes in a seeded order.

The hub is public, and its backup is older than three of the members. The office's gateway forwards the mesh's ports to
office1, and the home's gateway forwards nothing. After each misfortune, an operator does only what the doctor advises.
Then all members must reach each other by name, and get addresses that nobody else has. WEAVE_TEST_SEEDS, such as
"4 5", chooses other orders.
"""

import contextlib
import json
import os
import re
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

from lab.net import run_ip
from lab.router import wait_until
from lab.wan.gateway import Nat
from lab.wan.network import SiteHost
from lab.wan.testbed import Wan, create_wan
from tests.e2e.test_first_mesh import shell, start_resolved
from tests.matrix.machine import ROOT, Machine, find_missing_prerequisite, machine
from tests.matrix.package import build_package, install_package

pytestmark = pytest.mark.timeout(2400)

SOON = 240.0
SEEDS = [int(seed) for seed in os.environ.get("WEAVE_TEST_SEEDS", "2 3").split()]
# The operator can change neither the kernel, which may lack ESP, nor the gateways, which prevent some direct links.
BEYOND_REPAIR = {"fastdp-unavailable", "relayed-without-udp", "relayed-across-nat"}
# The remedy for these is to unblock UDP, which comes last.
NEEDS_UDP = {"frames-over-tcp", "connection-pending", "link-dead"}


class Host(NamedTuple):
    name: str
    site: SiteHost
    machine: Machine

    def list_findings(self) -> list[dict[str, str]]:
        return json.loads(self.machine.weave("doctor", "--json", check=False))["Findings"] or []


def in_parallel[T](action: Callable[[Host], T], hosts: Iterable[Host]) -> list[T]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(action, hosts))


class Mesh:
    """The hosts, their misfortunes, and their operator."""

    def __init__(self, wan: Wan, stack: contextlib.ExitStack, backup: Path, rng: Random) -> None:
        self._wan, self._stack, self._backup, self._rng = wan, stack, backup, rng
        self._office = wan.add_host("office1", Nat.FULL_CONE)
        self._office.gateway.forward_tcp()
        self._office.gateway.reserve_forwarded_port()
        self._home = wan.add_host("home1", Nat.PORT_PRESERVING, lan_prefix="192.168.2")
        sites = [wan.add_host("hub"), self._office, wan.add_lan_host("office2", self._office), self._home]
        sites.append(wan.add_lan_host("home2", self._home))
        # The members that run.
        self.hosts = {site.name: self._add_machine(site) for site in sites}
        in_parallel(self._install, self.hosts.values())
        self._peer_names: dict[str, str] = {}
        # The addresses of dead and revoked hosts, and the hosts whose ranges the operator has taken over.
        self._dead_addresses: set[str] = set()
        self._removed: set[str] = set()
        # The addresses of each host's containers, which end with its next boot.
        self._containers: dict[str, list[str]] = {name: [] for name in self.hosts}
        self._revoked: Host | None = None
        # The hosts that ran when UDP was blocked, until the operator has dealt with that.
        self._running_at_block: list[str] = []
        self._is_udp_blocked = False

    def _add_machine(self, site: SiteHost) -> Host:
        created = self._stack.enter_context(machine(site.name, partial(self._wan.renew_host, site)))
        created.boot()
        return Host(site.name, site, created)

    def _install(self, host: Host) -> None:
        install_package(host.machine)
        start_resolved(host.machine)

    def set_up(self) -> None:
        hub = self.hosts["hub"].machine
        hub.weave("init")
        self._join(["office2"])
        back_up = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/backup.md").read_text(), re.DOTALL)[0]
        shell(hub, re.sub(r"weave launch.*instead: ", "", back_up))
        shell(hub, "tar -cf /srv/backup.tar -C / etc/weave etc/default/weave var/lib/weave.backup")
        shutil.copy(hub.root / "srv/backup.tar", self._backup)
        self._join(["office1", "home1", "home2"])
        for name, host in self.hosts.items():
            self._peer_names[name] = host.machine.weave("report", "-f", "{{.Router.Name}}").strip()

    def _join(self, names: Iterable[str]) -> None:
        lines = {name: self.hosts["hub"].machine.weave("invite", name) for name in names}
        in_parallel(lambda host: shell(host.machine, lines[host.name]), map(self.hosts.__getitem__, lines))

    # --- misfortunes ---

    def lose_hub(self) -> None:
        """All others then lose power, and must find each other without the operator."""
        self._power_off_hub()
        hosts = self._rng.sample(list(self.hosts.values()), len(self.hosts))
        for host in hosts:
            self._shut_down(host)
        for host in hosts:
            host.machine.boot()
        self._await_names()

    def restore_hub(self) -> None:
        """The new machine has another address. If the previous one still runs, it dies first."""
        self._power_off_hub()
        self._install(hub := self._add_machine(self._wan.add_host("hub")))
        shutil.copy(self._backup, hub.machine.root / "srv/backup.tar")
        shell(hub.machine, "tar -xf /srv/backup.tar -C /; cp -aT /var/lib/weave.backup /var/lib/weave")
        shell(hub.machine, "systemctl enable --now weave; weave confirm-move")
        self.hosts["hub"] = hub
        self._removed.discard("hub")
        self._attach_container(hub, may_wait=True)

    def lose_state(self) -> None:
        host = self.hosts[self._rng.choice(sorted(self.hosts))]
        print(f"{host.name} loses its state")
        self._shut_down(host)
        shutil.rmtree(host.machine.root / "var/lib/weave")
        host.machine.boot()

    def block_udp(self) -> None:
        self._home.gateway.block_udp()
        self._is_udp_blocked, self._running_at_block = True, list(self.hosts)

    def revoke_host(self) -> None:
        """Without a hub, the authority's backup serves on another host."""
        self._revoked = self.hosts.pop(self._rng.choice(["office2", "home2"]))
        if "hub" not in self.hosts:
            shutil.copy(self._backup, self.hosts["office1"].machine.root / "srv/backup.tar")
            shell(self.hosts["office1"].machine, "tar -xf /srv/backup.tar -C / etc/weave/authority")
        # An absent member cannot confirm, so only the effect is checked.
        operator = self.hosts.get("hub", self.hosts["office1"]).machine
        print(shell(operator, f"weave revoke {self._revoked.name}", check=False))
        self._containers[self._revoked.name].clear()
        self._dead_addresses.add(self._revoked.site.address)

    def unblock_udp(self) -> None:
        self._home.gateway.unblock_udp()
        self._is_udp_blocked = False

    def _power_off_hub(self) -> None:
        if hub := self.hosts.pop("hub", None):
            hub.machine.shut_down(orderly=False)
            run_ip(self._wan.renew_host(hub.site), "link set eth0 down")
            self._dead_addresses.add(hub.site.public)
            self._containers["hub"].clear()

    def _shut_down(self, host: Host) -> None:
        host.machine.shut_down()
        # Otherwise its kernel would go on forwarding.
        self._wan.renew_host(host.site)
        self._containers[host.name].clear()

    # --- the operator ---

    def follow_doctor(self) -> None:
        """Follow the remedies until no member has a finding, and all reach each other."""
        remaining: list[str] = []

        def follow_once() -> bool:
            hosts = list(self.hosts.values())
            remaining.clear()
            for host, findings in zip(hosts, in_parallel(Host.list_findings, hosts), strict=True):
                for finding in findings:
                    if finding["Code"] not in (BEYOND_REPAIR | NEEDS_UDP if self._is_udp_blocked else BEYOND_REPAIR):
                        remaining.append(f"{host.name}: {finding['Code']}: {finding['What']}; {finding['Remedy']}")
                        print(remaining[-1])
                        self._follow_remedy(host, finding["What"], finding["Remedy"])
            remaining.extend(() if remaining else self._list_unreached())
            return not remaining

        self._await(follow_once, remaining)
        self._running_at_block = []

    def _follow_remedy(self, host: Host, what: str, remedy: str) -> None:
        """Run the commands whose conditions hold. Fail at advice that would do harm."""
        assert "weave reset" not in remedy, remedy
        if "'weave rmpeer" in remedy:
            # A host that boots is missed rightly, but neither a revoked one nor one that has lost only UDP.
            innocent = [*self._running_at_block, *([self._revoked.name] if self._revoked else ())]
            assert not any(re.search(rf"\b{name}\b", what) for name in innocent), f"{host.name}: {what}"
        if "PEERS" in remedy:
            given = host.machine.weave("status", "targets").split()
            assert any(target.partition(":")[0] in what + remedy for target in given), f"{what}; {remedy}; {given}"
        if removal := re.search(r"'weave rmpeer ([0-9a-f:]{17})'", remedy):
            (name,) = (name for name, peer in self._peer_names.items() if peer == removal[1])
            assert name in what, f"the finding does not name {name}: {what}"
            if name not in self.hosts and name not in self._removed:
                self._removed.add(name)
                host.machine.weave("rmpeer", removal[1])
        other = self._find_reachable_address(host)
        if "'weave connect" in remedy:
            host.machine.weave("connect", other)
        if "'weave forget" in remedy:
            for address in filter((what + remedy).__contains__, self._dead_addresses):
                shell(host.machine, f"weave forget {address}; sed -i '/^PEERS/s/{address}/{other}/' /etc/default/weave")

    def _find_reachable_address(self, host: Host) -> str:
        """Return the address of another member that the network lets this host dial."""
        if host.site is not self._office:
            return self._office.address if host.site.public == self._office.public else self._office.public
        # With neither, office1 can only be dialled, and the operator has no better address than its own.
        return (self.hosts.get("hub") or self.hosts.get("office2") or host).site.address

    # --- checks ---

    def check_members(self) -> None:
        """Each member gets a new address, none is in use twice, and the revoked host reaches nobody."""
        in_parallel(self._attach_container, self.hosts.values())
        own = {name: shell(host.machine, f"weave dns-lookup {name}").split() for name, host in self.hosts.items()}
        assert all(len(addresses) == 1 for addresses in own.values()), own
        used = Counter(address for group in (*own.values(), *self._containers.values()) for address in group)
        assert max(used.values()) == 1, (own, self._containers)
        pings = "".join(f"ping -c 1 -w 60 {address}\n" for address in used)
        shell(self.hosts["home1"].machine, pings)
        if self._revoked is not None:
            probes = (f"ping -c 1 -W 2 {address} >/dev/null && echo {name} &" for name, (address,) in own.items())
            assert shell(self._revoked.machine, " ".join((*probes, "wait"))) == ""

    def _attach_container(self, host: Host, *, may_wait: bool = False) -> None:
        """With `may_wait`, the host need not grant an address. If it does, the usual checks apply."""
        name = f"c{os.urandom(4).hex()}"
        script = f"ip netns add {name}; timeout {5 if may_wait else 120} weave attach /run/netns/{name} 2>/dev/null"
        self._containers[host.name] += shell(host.machine, script, check=not may_wait).split()

    def _list_unreached(self) -> list[str]:
        def probe(host: Host) -> list[str]:
            lines = (f"ping -c 1 -w 3 {name}.weave.local >/dev/null 2>&1 || echo {name} &" for name in self.hosts)
            missed = shell(host.machine, " ".join(("resolvectl flush-caches;", *lines, "wait")))
            return [f"{host.name} does not reach {name}" for name in missed.split()]

        return [line for lines in in_parallel(probe, self.hosts.values()) for line in lines]

    def _await_names(self) -> None:
        unreached: list[str] = []

        def are_all_reached() -> bool:
            unreached[:] = self._list_unreached()
            return not unreached

        self._await(are_all_reached, unreached)

    def _await(self, holds: Callable[[], bool], reasons: list[str]) -> None:
        try:
            wait_until("the mesh is whole", holds, SOON, 3)
        except Exception as error:
            error.add_note("\n".join(reasons))
            for name, host in self.hosts.items():
                script = "weave status connections; weave status ipam; journalctl -b -u weave -o cat -n 40"
                error.add_note(f"--- {name}\n{shell(host.machine, script, check=False)}")
            raise


@pytest.fixture(params=SEEDS)
def rng(request: pytest.FixtureRequest) -> Random:
    return Random(request.param)


@pytest.fixture
def mesh(tmp_path: Path, rng: Random) -> Iterator[Mesh]:
    if missing := find_missing_prerequisite():
        pytest.skip(missing)
    build_package()
    with create_wan() as wan, contextlib.ExitStack() as stack:
        yield Mesh(wan, stack, tmp_path / "backup.tar", rng)


def test_mesh_outlives_its_misfortunes_in_any_order(mesh: Mesh, rng: Random) -> None:
    misfortunes = [mesh.lose_hub, mesh.restore_hub, mesh.lose_state, mesh.block_udp, mesh.revoke_host]
    rng.shuffle(misfortunes)
    for step in (mesh.set_up, *misfortunes, mesh.unblock_udp):
        print(f"=== {time.strftime('%X')} {step.__name__}", flush=True)
        step()
        mesh.follow_doctor()
        mesh.check_members()
