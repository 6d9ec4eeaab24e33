"""A host that `weave init` or `weave join` has set up comes back from its key and configuration alone."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.console_sessions import Shell, await_success, open_hosts, run_ok
from tests.e2e.test_join import Hosts, await_ping, expect_refusal, invite

pytestmark = pytest.mark.timeout(600)

# As after a reboot, the bridge is gone too.
POWER_OFF = "weave stop; ip link delete weave"
LOSE_STATE = f"{POWER_OFF}; rm -r /var/lib/weave"
RESTORE_STATE = f"{LOSE_STATE}; cp -aT /var/lib/backup /var/lib/weave"
ALLOCATE = "ip netns add web 2>/dev/null; timeout 3 weave attach /run/netns/web"


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    with open_hosts("hub", "laptop", "third") as shells:
        yield tuple(shells.values())


def find_address(shell: Shell, name: str) -> str:
    await_ping(shell, name)
    return run_ok(shell, f"weave dns-lookup {name}")


def await_finding(shell: Shell, code: str) -> None:
    await_success(shell, f"weave doctor --json | grep {code}")


@pytest.mark.parametrize("loss", [LOSE_STATE, RESTORE_STATE], ids=["lost", "old"])
def test_hub_waits_for_the_ring_of_a_sleeping_member_and_gives_no_address_twice(hosts: Hosts, loss: str) -> None:
    hub, laptop, third = hosts
    run_ok(hub, "weave init && weave stop && cp -aT /var/lib/weave /var/lib/backup && weave launch")
    run_ok(laptop, invite(hub, "laptop"))
    invite(hub, "thief")
    hub.run("weave revoke thief")
    addresses = {name: find_address(hub, name) for name in ("hub", "laptop")}
    run_ok(laptop, POWER_OFF)

    assert "gets the ring from laptop:" in run_ok(hub, f"{loss}; weave init")
    assert hub.run(ALLOCATE)[0] != 0
    # A restart must not make the router trust what it has.
    run_ok(hub, "weave launch --replace")
    await_finding(hub, "ring-awaited")
    run_ok(third, f"{invite(hub, 'third')} >/run/join.log 2>&1 &")
    await_success(hub, "weave status connections | grep third")
    assert hub.run(ALLOCATE)[0] != 0 and "10." not in run_ok(third, "hostname -I")

    run_ok(laptop, "weave launch")
    run_ok(third, "wait $!")
    assert {name: find_address(third, name) for name in addresses} == addresses
    assert find_address(laptop, "third") not in addresses.values()
    assert "ring-awaited" not in hub.run("weave doctor --json")[1]
    run_ok(laptop, POWER_OFF)
    run_ok(third, POWER_OFF)
    run_ok(hub, "weave launch --replace && timeout 60 weave prime")


def test_removed_hub_takes_another_address_if_its_own_has_a_new_holder(hosts: Hosts) -> None:
    hub, laptop, _ = hosts
    run_ok(hub, "weave init")
    run_ok(laptop, invite(hub, "laptop"))
    run_ok(hub, POWER_OFF)
    await_success(laptop, "weave rmpeer --strict hub")
    run_ok(laptop, "ip netns add web && weave attach 10.32.0.1/13 /run/netns/web")
    run_ok(hub, "weave launch")
    await_success(laptop, "weave dns-lookup hub | grep -vx 10.32.0.1")
    await_ping(laptop, "hub")
    await_success(hub, "! weave doctor --json | grep -e range-disputed -e duplicate-address")


def test_restored_hub_gives_a_new_host_neither_the_seat_nor_the_address_of_a_sleeping_one() -> None:
    with open_hosts("hub", "stale", "first", "second") as shells:
        hub, stale, first, second = shells.values()
        run_ok(hub, "weave init")
        run_ok(stale, invite(hub, "stale"))
        join = run_ok(hub, "weave invite edge --uses 3").splitlines()[-1]
        run_ok(hub, "weave stop && cp -aT /var/lib/weave /var/lib/backup && weave launch")
        run_ok(stale, POWER_OFF)
        run_ok(first, join)
        address = find_address(hub, "edge-1")
        run_ok(first, POWER_OFF)

        run_ok(hub, f"{RESTORE_STATE}; weave launch")
        expect_refusal(hub, "weave invite edge --uses 3", "from a backup")
        run_ok(stale, "weave launch")
        run_ok(hub, "timeout 60 weave prime")
        expect_refusal(second, join, "was replaced")
        join = run_ok(hub, "weave invite edge --uses 3").splitlines()[-1]
        assert "This host is edge-4." in run_ok(second, join)
        assert find_address(hub, "edge-4") != address


def test_member_without_its_state_has_its_name_again_but_stays_hidden_on_request(hosts: Hosts) -> None:
    hub, laptop, _ = hosts
    run_ok(hub, "weave init")
    run_ok(laptop, invite(hub, "laptop"))
    address = find_address(hub, "laptop")
    for loss in (LOSE_STATE, "weave stop; rm -r /var/lib/weave"):
        run_ok(laptop, f"{loss}; weave launch")
        assert find_address(laptop, "laptop") == find_address(hub, "laptop") == address
    run_ok(laptop, "weave hide && weave launch --replace && weave prime")
    await_success(laptop, "weave dns-lookup hub | grep .")
    assert run_ok(laptop, "weave report -f '{{len .Exposure.Addresses}}'").strip() == "0"


def test_only_host_founds_a_ring_on_the_operators_command_or_after_a_reset(hosts: Hosts) -> None:
    hub, _, _ = hosts
    run_ok(hub, "weave init")
    damage = f"{POWER_OFF}; yes | head -c 9000 > /var/lib/weave/weavedata.sqlite"
    for loss, code in ((LOSE_STATE, "ring-awaited"), (damage, "state-lost")):
        run_ok(hub, f"{loss}; weave launch")
        await_finding(hub, code)
        assert "weave prime --force" in hub.run("weave doctor")[1]
        run_ok(hub, "weave prime --force")
        assert find_address(hub, "hub") == "10.32.0.1\n"
    invite(hub, "thief")
    hub.run("weave revoke thief")
    invite(hub, "laptop")
    assert "hub.weave.local (10.32.0.1)" in run_ok(hub, "weave reset && weave init")


def inject(directory: Path, source: str) -> str:
    """Return the prefix of a command that executes `source` first, as the programs that it starts do."""
    (directory / "sitecustomize.py").write_text(source)
    return f"PYTHONPATH={directory}:$PYTHONPATH PYTHONDONTWRITEBYTECODE=1"


KILL_BEFORE_CONFIGURATION = """
import os, sys
sys.addaudithook(lambda event, paths: event == "os.rename" and str(paths[1]) == "/etc/default/weave" and os._exit(9))
"""
KILL_BEFORE_PEER_NAME = """
import os
from weave_py.shared.store.store import Store
Store.set_peer_name = lambda *_: (os.kill(int(open("/run/join.pid").read()), 9), os._exit(9))
"""


def test_killed_or_starved_command_can_be_repeated(hosts: Hosts, tmp_path: Path) -> None:
    hub, laptop, third = hosts
    assert hub.run(f"{inject(tmp_path, KILL_BEFORE_CONFIGURATION)} weave init")[0] == 9
    assert "hub.weave.local (10.32.0.1)" in run_ok(hub, "test -e /etc/weave/mesh-password && weave init")

    line = invite(hub, "laptop")
    laptop.run(f"{inject(tmp_path, KILL_BEFORE_PEER_NAME)} {line} & echo $! > /run/join.pid; wait $!")
    run_ok(laptop, f"test -e /var/lib/weave/weavedata.sqlite && {line}")

    run_ok(third, "mount -o remount,size=100k /var/lib")
    expect_refusal(third, line := invite(hub, "third"), "100 KiB are free")
    run_ok(third, f"mount -o remount,size=8m /var/lib && {line}")
    run_ok(third, "! cat /dev/zero > /var/lib/ballast; weave reset --force && test ! -e /var/lib/weave")


def test_join_warns_of_a_clock_that_hides_the_name(hosts: Hosts, tmp_path: Path) -> None:
    hub, laptop, _ = hosts
    run_ok(hub, "weave init")
    prefix = inject(tmp_path, "import time\ntime.time = lambda now=time.time: now() - 1200\n")
    assert re.search(r"WARNING: the clock of .* is 1\d\d\d s", run_ok(laptop, f"{prefix} {invite(hub, 'laptop')}"))
