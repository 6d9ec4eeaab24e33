"""Runs the commands of docs/hosts/sites.md on the hosts that their prompts name, and compares the output."""

import contextlib
import json
from pathlib import Path

import pytest

from lab.net import run_ip
from lab.router import wait_until
from lab.wan.gateway import Nat
from lab.wan.testbed import create_wan
from tests.console_sessions import Shell, enter_namespace, follow_session, open_shell

pytestmark = pytest.mark.release

PAGE = Path(__file__).parents[1] / "docs/hosts/sites.md"


def is_well_without_laptop(shell: Shell) -> bool:
    nodes = json.loads(shell.run("weave status mesh --json")[1])["Nodes"]
    findings = json.loads(shell.run("weave doctor --json")[1])["Findings"]
    findings += [finding for node in nodes for finding in node["Findings"]]
    # Whether the kernel has ESP and whether there is a name server depends on the machine.
    faults = [finding for finding in findings if "ESP" not in finding["What"] and finding["Check"] != "dns"]
    # These hosts have no systemd-resolved.
    faults = [finding for finding in faults if finding["Code"] != "host-names-unresolved"]
    print(faults)
    return [node["NickName"] for node in nodes if node["State"] == "gone"] == ["laptop"] and not faults


@pytest.mark.gate("stops")
@pytest.mark.parametrize("absence", ["stops", "sleeps"])
def test_cloud_office_and_laptop_form_one_network_that_stays_well_without_the_laptop(absence) -> None:
    with create_wan() as wan, contextlib.ExitStack() as stack:
        wan.add_host("cloud")
        wan.add_lan_host("office2", wan.add_host("office1", Nat.PORT_PRESERVING))
        laptop = wan.add_host("laptop", Nat.PORT_CHANGING)
        shells = {
            host.name: stack.enter_context(open_shell(host.name, enter_namespace(host.namespace))) for host in wan.hosts
        }
        assert shells["office1"].run("ip netns add web") == (0, "")
        follow_session(PAGE.read_text(), shells)
        if absence == "stops":
            assert shells["laptop"].run("weave stop")[0] == 0
        else:
            run_ip(laptop.namespace, "link set eth0 down")
        wait_until("the laptop is gone, and no fault", lambda: is_well_without_laptop(shells["office1"]), 180, 1)
        office = shells["office1"]
        wait_until("its connections end", lambda: "Silent" not in json.loads(office.run("weave report")[1]), 180, 1)
        wait_until("there is still no fault", lambda: is_well_without_laptop(office), 180, 1)
