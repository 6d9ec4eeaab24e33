"""Two hosts with systemd, Docker, Compose and ufw keep a service reachable by name through their everyday changes."""

import contextlib
import json
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from lab.net import Underlay
from lab.releases import LATEST_RELEASE
from lab.router import wait_until
from tests.matrix.machine import ROOT, Machine, find_missing_prerequisite, machine, renew_host
from tests.releases import require_release
from weave_py.hosts.docker.refusal import REFUSAL

pytestmark = pytest.mark.timeout(1500)

SOON = 120.0
COMPOSE = ("docker", "compose", "--file", "/srv/shop/compose.yaml")
# Each request resolves the name again, and prints one line.
CLIENT = """
services:
  client:
    extends: {file: compose.yaml, service: web}
    command:
      - sh
      - -c
      - for n in $$(seq 7500); do timeout 10 wget -qO- http://db:8080/hostname 2>&1 || echo failed; sleep 0.2; done
"""


class Shop:
    """examples/compose on two hosts: `server` runs the service db, which a container on `client` keeps requesting."""

    def __init__(self, server: Machine, client: Machine, server_address: str) -> None:
        self.server, self.client, self.server_address = server, client, server_address
        # Only the state knows this peer.
        client.weave("connect", server_address)
        server.run(*COMPOSE, "up", "--detach", "db", timeout=SOON)
        client.write("/srv/shop/client.yaml", CLIENT)
        client.run(*COMPOSE, "--file", "/srv/shop/client.yaml", "up", "--detach", "client", timeout=SOON)
        self._expected = server.run(*COMPOSE, "exec", "db", "cat", "/etc/hostname").strip()

    def list_responses(self) -> list[str]:
        return self.client.run("docker", "logs", "shop-client-1").splitlines()

    def await_service(self) -> int:
        """Wait until five new requests in a row have succeeded, and return the number of responses so far."""
        start = len(self.list_responses())
        wait_until("db answers by name", lambda: self.list_responses()[start:][-5:] == [self._expected] * 5, SOON)
        return len(self.list_responses())

    @contextlib.contextmanager
    def expect_no_failure(self) -> Iterator[None]:
        start = self.await_service()
        yield
        self.await_service()
        assert set(self.list_responses()[start:]) == {self._expected}


def set_up_host(host: Machine, build: Path) -> None:
    host.install(build=build)
    host.write("/srv/shop/compose.yaml", (ROOT / "examples/compose/compose.yaml").read_text())
    host.start_docker()
    host.run("systemctl", "enable", "--now", "weave-docker.socket", "weave", timeout=SOON)
    wait_until("the network weave", lambda: "weavemesh" in host.run("docker", "network", "ls"), SOON)
    host.run("docker", "run", "-d", "--name=other", "--restart=always", "--stop-signal=KILL", "busybox", "sleep", "1d")


@pytest.fixture
def shop() -> Iterator[Shop]:
    """Both hosts run the latest release."""
    if missing := find_missing_prerequisite():
        pytest.skip(missing)
    build, underlay = require_release(LATEST_RELEASE), Underlay(f"sys{os.getpid()}")
    with contextlib.ExitStack() as stack:
        stack.callback(underlay.remove)
        server = stack.enter_context(machine("server", partial(renew_host, underlay, 1)))
        client = stack.enter_context(machine("client", partial(renew_host, underlay, 2)))
        server.boot()
        client.boot()
        with ThreadPoolExecutor() as pool:
            list(pool.map(partial(set_up_host, build=build), (server, client)))
        yield Shop(server, client, underlay.host(1).address)


def upgrade(host: Machine) -> None:
    host.install("9.9.9")
    host.run("systemctl", "restart", "weave", timeout=SOON)
    assert host.weave("version") == "weave 9.9.9\n"


def enable_ufw(host: Machine) -> None:
    commands = "ufw allow 6783/tcp; ufw allow 6783:6784/udp; ufw --force enable; systemctl enable ufw"
    host.run("sh", "-ec", commands, timeout=SOON)


def reboot_without_router(host: Machine) -> None:
    """The boot ends, and Docker runs the container that does not need the mesh."""
    host.reboot()
    assert host.run("systemctl", "is-active", "docker", "weave", check=False).split() == ["active", "activating"]
    assert host.run("docker", "ps", "--format={{.Names}}") == "other\n"


def mistype_flag(host: Machine) -> None:
    host.write("/etc/default/weave", 'WEAVE_FLAGS="--con-limit 50"\n')
    reboot_without_router(host)
    assert "flag provided but not defined: --con-limit" in host.run("journalctl", "--boot", "--unit=weave")
    assert REFUSAL in host.run("sh", "-c", "docker run --rm --network weave busybox true 2>&1", check=False)
    # systemd tries again by itself.
    host.write("/etc/default/weave", 'WEAVE_FLAGS="--conn-limit 50"\n')


def lose_python_packages(host: Machine) -> None:
    """An upgrade of the distribution's Python has this effect."""
    host.run("mv", "/opt/weave/lib", "/opt/weave/previous")
    reboot_without_router(host)
    host.run("mv", "/opt/weave/previous", "/opt/weave/lib")


def restart_docker(host: Machine) -> None:
    host.run("systemctl", "restart", "docker", timeout=SOON)


Steps = list[Callable[[Machine], None]]


@pytest.mark.gate("short")
@pytest.mark.parametrize(
    ("on_server", "on_client"),
    [
        pytest.param([restart_docker, mistype_flag], [Machine.reboot], id="short"),
        pytest.param(
            [Machine.reboot, restart_docker, mistype_flag, lose_python_packages],
            [Machine.reboot, restart_docker, mistype_flag],
            id="whole",
        ),
    ],
)
def test_service_is_reachable_by_name_after_each_change(shop: Shop, on_server: Steps, on_client: Steps) -> None:
    server, client = shop.server, shop.client
    shop.await_service()
    # The client's own router is its name server, so its requests fail until that is back.
    upgrade(client)
    with shop.expect_no_failure():
        upgrade(server)
    with shop.expect_no_failure():
        enable_ufw(server)
        enable_ufw(client)
        server.run("systemctl", "restart", "weave", timeout=SOON)

    for host, steps in ((server, on_server), (client, on_client)):
        for step in steps:
            step(host)
            shop.await_service()

    assert client.weave("status", "targets") == f"{shop.server_address}\n"
    assert "shop-db-1" in server.run("script", "--quiet", "--command", "weave ps", os.devnull)
    assert "live-restore" in server.run("weave", "doctor", "--verbose", check=False)
    for host in (server, client):
        assert host.run("ufw", "status").startswith("Status: active")
        # The previous release has formed this mesh without a password.
        findings = json.loads(host.run("weave", "doctor", "--json", check=False))["Findings"]
        assert [finding["Code"] for finding in findings] == ["no-password"]
