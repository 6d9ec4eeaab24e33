"""Taking over from Weave Net: its rules are removed when ours are in force, and its state file is locked."""

import asyncio
import fcntl
import logging
import socket
import threading
from ipaddress import IPv4Interface
from pathlib import Path

import pytest

from linux.errors import HostError
from linux.nft.ruleset import Transaction
from tests.namespaces import namespace, run, within
from tests.vectors import ROOT
from tests.weave_py.router.bridge.iptables import iptables, restore, works
from weave_py.router.bridge.device import ensure_bridge, join_bridges
from weave_py.router.bridge.firewall.plan import FirewallPlan
from weave_py.router.bridge.firewall.rules import Firewall
from weave_py.router.bridge.foreign_rules.weave_net import list_weave_net_chains
from weave_py.router.bridge.ports.discovery import AttachedContainer
from weave_py.router.containers.stale_state import list_lease_mismatches
from weave_py.router.daemon import takeover
from weave_py.router.daemon.takeover import OldRulesCleanup, await_port, lock_weave_net_state
from weave_py.shared.store.schema import OwnedCidrs

LOG = logging.getLogger("test")
CAPTURE = ROOT / "api/iptables.kube-expect-npc-no-masq-local.txt"
UNENCRYPTED = ("!", "-p", "esp", "-m", "policy", "--dir", "out", "--pol", "none", "-m", "mark", "--mark")


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(takeover, "TIMING", takeover.TIMING._replace(cleanup_deferral=0, old_rules_retry=0.02))


@pytest.mark.parametrize("program", ["iptables-nft", "iptables-legacy"])
def test_old_rules_are_removed_once_ours_are_in_force(program: str, caplog: pytest.LogCaptureFixture) -> None:
    """That includes the rules for IPsec, and waits for the table of network policy."""
    caplog.set_level(logging.INFO)

    async def take_over() -> None:
        task = asyncio.create_task(OldRulesCleanup("weave", True, LOG).run())
        await asyncio.sleep(0.3)
        assert not task.done(), "our rules are not there"
        Firewall(FirewallPlan("weave", exposed={IPv4Interface("10.32.0.1/12"): True}, expect_npc=True)).apply()
        await asyncio.sleep(0.3)
        assert not task.done(), "those of network policy are not there"
        with Transaction("weave_npc") as change:
            change.ensure_table()
        await asyncio.wait_for(task, 120)

    with namespace() as host:
        works(host, program)
        lines = [line for line in CAPTURE.read_text().splitlines() if "--match-set" not in line]
        restore(host, program, "\n".join(lines).replace("\\'", "'") + "\n")
        iptables(host, program, "-N", "WEAVE-IPSEC-IN")
        iptables(host, program, "-A", "OUTPUT", *UNENCRYPTED, "0x20000/0x20000", "-j", "DROP")
        iptables(host, program, "-A", "OUTPUT", *UNENCRYPTED, "0x8/0x8", "-j", "LOG")
        within(host, lambda: ensure_bridge("weave", "0a:00:00:00:00:01", 1376))
        assert "filter WEAVE-NPC-EGRESS" in within(host, list_weave_net_chains)
        within(host, lambda: asyncio.run(take_over()))
        assert within(host, list_weave_net_chains) == []
        forward = iptables(host, program, "-S", "FORWARD").splitlines()[1:]
        assert len(forward) == 3 and all('--comment "weave: ' in line for line in forward)
        assert len(iptables(host, program, "-S", "OUTPUT").splitlines()) == 2
    assert "Removed Weave Net's packet rules: chain ip" in caplog.text or "(legacy)" in caplog.text


def test_joined_bridge_keeps_its_rule_when_old_rules_are_removed() -> None:
    """The rule for Docker's containers on our bridge is written again."""
    with namespace() as host:
        works(host, "iptables")
        iptables(host, "iptables", "-t", "nat", "-N", "WEAVE")
        iptables(host, "iptables", "-t", "nat", "-A", "POSTROUTING", "-o", "weave", "-j", "ACCEPT")
        run("ip", "-n", host, "link", "add", "docker0", "type", "bridge")
        within(host, lambda: ensure_bridge("weave", "0a:00:00:00:00:01", 1376))
        within(host, lambda: join_bridges("weave", "docker0"))
        within(host, Firewall(FirewallPlan("weave")).apply)
        within(host, lambda: asyncio.run(asyncio.wait_for(clean_up_with_our_rules(), 120)))
        assert iptables(host, "iptables", "-t", "nat", "-S").splitlines()[-1] == "-A POSTROUTING -o weave -j ACCEPT"
        assert within(host, list_weave_net_chains) == []


async def clean_up_with_our_rules() -> None:
    Firewall(FirewallPlan("weave", exposed={IPv4Interface("10.32.0.1/12"): True})).apply()
    await OldRulesCleanup("weave", False, LOG).run()


def test_lease_mismatches_are_found_by_address() -> None:
    """A scan and the runtime have different names for a container."""

    def attached(ident: str, *cidrs: str) -> AttachedContainer:
        return AttachedContainer(ident, "vethwepl1", "/run/netns/x", None, "eth0", "", cidrs)

    owned = {"1a2b3c": OwnedCidrs(True, ("10.32.0.1/12",)), "gone": OwnedCidrs(True, ("10.32.0.9/12",))}
    seen = [attached("netns:1", "10.32.0.1/12", "fd00::1/64"), attached("netns:2", "10.32.0.7/12")]
    assert list_lease_mismatches(owned, seen) == [
        "10.32.0.7 is in use here by netns:2, but had no holder",
        "10.32.0.9 belongs to gone, which is not on this host",
    ]


def test_state_lock_waits_for_a_running_weave_net_router(tmp_path: Path) -> None:
    path = tmp_path / "weave-netdata.db"
    with lock_weave_net_state(str(path), LOG):
        pass
    path.write_bytes(b"x")
    with path.open("rb") as old:
        fcntl.flock(old, fcntl.LOCK_EX)
        with (
            pytest.raises(HostError, match="a Weave Net router still holds"),
            lock_weave_net_state(str(path), LOG, 0.1),
        ):
            pass
        threading.Timer(0.5, lambda: fcntl.flock(old, fcntl.LOCK_UN)).start()
        with lock_weave_net_state(str(path), LOG), path.open("rb") as other, pytest.raises(BlockingIOError):
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_start_waits_for_the_port_of_an_exiting_router() -> None:
    """An exiting router releases its state first, so a fast successor finds the port in use."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as held:
        held.bind(("127.0.0.1", 0))
        port = held.getsockname()[1]
        freed = threading.Timer(0.1, held.close)
        freed.start()
        await_port("127.0.0.1", port)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as ours:
            ours.bind(("127.0.0.1", port))
        freed.join()
