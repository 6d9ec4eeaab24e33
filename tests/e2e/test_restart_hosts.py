"""Three hosts with systemd, Docker and the Debian package restart their routers under 200 requests a second."""

import contextlib
import os
import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from lab.net import Underlay, load_factor
from lab.request_load import Endpoint, RequestLoad
from lab.router import wait_until
from tests.matrix.machine import Machine, find_missing_prerequisite, machine, renew_host
from tests.matrix.package import build_package, install_package

pytestmark = pytest.mark.timeout(1500)

SOON = 120.0
RESTARTS = 10
UNITS = ("weave-docker.socket", "weave")
Hosts = dict[Endpoint, Machine]


def set_up_host(host: Machine, number: int, first_address: str) -> Endpoint:
    host.boot()
    host.start_docker()
    install_package(host)
    peers = "" if number == 1 else first_address
    # Sleeve depends on its router for every frame. `test_restart_requests.py` has the cases with ESP.
    host.write("/etc/default/weave", f'PEERS="{peers}"\nWEAVE_PASSWORD=restarts\nWEAVE_FLAGS=--no-fastdp\n')
    host.run("systemctl", "enable", "--now", *UNITS, timeout=SOON)
    wait_until("the network weave", lambda: "weavemesh" in host.run("docker", "network", "ls"), SOON)
    flags = (f"--name=web{number}", "--network=weave", "--dns=172.17.0.1", "--stop-signal=KILL")
    host.run("docker", "run", "--detach", *flags, "busybox", "sleep", "1d", timeout=SOON)
    pid = host.run("docker", "inspect", "--format={{.State.Pid}}", f"web{number}").strip()
    # Queries pass Docker's resolver, as those of the container's own programs do.
    enter = ("nsenter", f"--net=/proc/{host.init}/root/proc/{pid}/ns/net")
    return Endpoint(enter, f"web{number}.weave.local", "127.0.0.11")


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    if missing := find_missing_prerequisite():
        pytest.skip(missing)
    build_package()
    underlay, numbers = Underlay(f"rst{os.getpid()}"), (1, 2, 3)
    with contextlib.ExitStack() as stack:
        stack.callback(underlay.remove)
        first_address, *_ = [underlay.host(number).address for number in numbers]
        machines = [stack.enter_context(machine(f"host{n}", partial(renew_host, underlay, n))) for n in numbers]
        yield {set_up_host(host, n, first_address): host for n, host in zip(numbers, machines, strict=True)}


def await_links(hosts: Hosts) -> None:
    def is_linked(host: Machine) -> bool:
        return len(re.findall("established +encrypted +sleeve", host.weave("status", "connections"))) == 2

    for host in hosts.values():
        wait_until("both links", partial(is_linked, host), SOON)


def assert_restarts_fail_no_request(hosts: Hosts, restart: Callable[[Machine], object]) -> None:
    """Restart every router ten times. The hosts take turns at restarting alone, and the two others restart at once."""

    def restart_and_check(host: Machine) -> None:
        previous = host.run("pgrep", "--full", "weaver ")
        restart(host)
        assert previous not in host.run("pgrep", "--full", "weaver ")

    await_links(hosts)
    machines = list(hosts.values())
    with RequestLoad(list(hosts), timeout=5 * load_factor()) as load, ThreadPoolExecutor() as pool:
        for _ in range(RESTARTS):
            machines.append(machines.pop(0))
            restart_and_check(machines[0])
            # A router has started before its links work. Until then, its requests would wait for the next restart too.
            await_links(hosts)
            list(pool.map(restart_and_check, machines[1:]))
            await_links(hosts)
    print(f"{load.sent} requests, the slowest in {load.longest_delay:.2f} s")
    assert load.sent > 1000 and not load.failures


def test_restarts_by_systemd_fail_no_request(hosts: Hosts) -> None:
    assert_restarts_fail_no_request(hosts, lambda host: host.run("systemctl", "restart", "weave", timeout=SOON))


def test_package_upgrades_fail_no_request(hosts: Hosts) -> None:
    assert_restarts_fail_no_request(
        hosts, lambda host: host.run("dpkg", "--install", "/srv/weave-py.deb", timeout=SOON)
    )


def test_replacements_fail_no_request(hosts: Hosts) -> None:
    for host in hosts.values():
        host.run("systemctl", "disable", "--now", *UNITS, timeout=SOON)
        host.weave("launch")
    assert_restarts_fail_no_request(hosts, lambda host: host.weave("launch", "--replace"))
