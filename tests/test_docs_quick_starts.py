"""Follows README's quick starts and the tutorials in docs/hosts, and compares the output that they show."""

import contextlib
import re
from pathlib import Path

import pytest

from tests.console_sessions import follow_session, open_hosts, open_shell, run_ok, set_lan_address
from tests.weave_py.hosts.docker.docker_host import docker_hosts, missing

ROOT = Path(__file__).parents[1]


def read_quick_start(heading: str) -> str:
    return (ROOT / "README.md").read_text().partition(f"\n### {heading}\n")[2].partition("\n#")[0]


@pytest.mark.gate
def test_quick_start_for_hosts_works_as_written() -> None:
    """These hosts have neither sshd nor systemd-resolved; tests/e2e/test_first_mesh.py has both."""
    session = read_quick_start("Hosts").replace("ssh hub", 'ping -c 1 "$(weave dns-lookup hub)"')
    with open_hosts("hub", "laptop") as shells:
        follow_session(session, shells)


@pytest.mark.gate
def test_quick_start_for_docker_works_as_written() -> None:
    if missing():
        pytest.skip(missing())
    with docker_hosts(2, "wq") as hosts, contextlib.ExitStack() as stack:
        shells = {}
        for number, host in enumerate(hosts, 1):
            name = ("hub", "laptop")[number - 1]
            host.start_engine()
            shell = stack.enter_context(open_shell(name, host.wrap_command("unshare", "--uts")))
            assert shell.run('ln -s "${DOCKER_HOST#unix://}" /run/docker.sock') == (0, "")
            set_lan_address(shell, number)
            shells[name] = shell
        setup = read_quick_start("Hosts").partition("laptop# ssh")[0] + "```"
        follow_session(setup + read_quick_start("Docker"), shells)


def test_quick_start_for_kubernetes_has_the_commands_that_run_on_a_cluster() -> None:
    """tests/kubernetes/test_pages.py follows docs/kubernetes/install.md."""
    commands = re.findall(r"(?m)^    (?:podman|helm|kubectl|    --set) .*$", read_quick_start("Kubernetes"))
    assert len(commands) == 4
    assert set(commands) <= set((ROOT / "docs/kubernetes/install.md").read_text().splitlines())


@pytest.mark.release
def test_tutorial_works_as_written() -> None:
    with open_hosts("host1", "host2", "host3") as shells:
        follow_session((ROOT / "docs/hosts/tutorial.md").read_text(), shells)


@pytest.mark.release
def test_contractor_reaches_one_service_and_nothing_else() -> None:
    invitation, _, end = (ROOT / "docs/hosts/contractor.md").read_text().partition("## End")
    with open_hosts("hub", "laptop") as shells:
        hub, laptop = shells.values()
        follow_session(invitation, shells)
        address = run_ok(hub, "weave expose").strip()
        run_ok(hub, f"curl -sSm 3 {address}:9090")
        follow_session(end, {"hub": hub})
        assert laptop.run(f"curl -sSm 3 {address}:8080")[0]
