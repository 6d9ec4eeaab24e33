"""A Docker host is upgraded from the latest release, and rolled back, while its containers run."""

import json
import sys
from pathlib import Path

import pytest

from lab.releases import LATEST_RELEASE, LATEST_VERSION, list_build_variables
from lab.router import Router, peer_name, wait_until
from tests.releases import require_release
from tests.weave_py.hosts.docker.docker_host import DockerHost, docker_hosts
from tests.weave_py.hosts.docker.scenarios import MESH, pings
from weave_py import __version__

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("real_engine")]
GATEWAY = "10.40.0.1"
TIMEOUT_S = 60


def launch_build(host: DockerHost, build: Path | None, *options: str) -> None:
    flags = ("--no-fastdp", "--name", peer_name(1), "--db-prefix", host.state, "--ipalloc-init=consensus=1")
    command = (sys.executable, "-m", "weave_py.cli", "launch", *options, *flags)
    host.run("env", *list_build_variables(build), *command, "--docker-api", "/run/docker/docker.sock")


def await_names(router: Router, addresses: dict[str, str]) -> None:
    def list_names() -> dict[str, str]:
        return dict(line.split()[:2] for line in router.get("/status/dns").splitlines())

    wait_until(f"the names are {addresses}", lambda: list_names() == addresses, TIMEOUT_S)


def replace_container(host: DockerHost, router: Router, addresses: dict[str, str], old: str, new: str) -> None:
    """Start a container in the network that the earlier release created, and remove one of the previous router."""
    address = host.container(new, network="own")
    assert address not in (GATEWAY, "", *addresses.values())
    assert pings(host, new, addresses[old])
    assert "224.0.0.0/4" in host.docker("exec", new, "ip", "route"), "the network's option is lost"
    host.docker("rm", "-f", old)
    released = f"{addresses.pop(old)}/24"
    addresses[new] = address
    wait_until("the address is free", lambda: released not in json.dumps(router.list_allocations()), TIMEOUT_S)
    await_names(router, addresses)


def test_upgrade_and_rollback_keep_networks_leases_and_names() -> None:
    earlier = require_release(LATEST_RELEASE)
    with docker_hosts(1, "wu") as (host,):
        router = Router(host.host, host.directory)
        launch_build(host, earlier)
        host.start_engine()
        wait_until("the network weave", lambda: "weavemesh" in host.docker("network", "ls"), TIMEOUT_S)
        options = ("--subnet=10.40.0.0/24", f"--gateway={GATEWAY}", "--opt=works.weave.multicast=true")
        host.docker("network", "create", *MESH, *options, "own")
        addresses = {"web": host.container("web"), "first": host.container("first", network="own")}
        await_names(router, addresses)
        leases = router.list_allocations()
        assert sum(ident.startswith("docker:") for ident in leases) == 2 and f"weave:gateway:{GATEWAY}" in leases
        assert router.report()["Version"] == LATEST_VERSION

        launch_build(host, None, "--replace")
        await_names(router, addresses)
        assert (router.report()["Version"], router.list_allocations()) == (__version__, leases)
        replace_container(host, router, addresses, "first", "second")

        leases = router.list_allocations()
        host.weave("stop")
        launch_build(host, earlier)
        await_names(router, addresses)
        assert (router.report()["Version"], router.list_allocations()) == (LATEST_VERSION, leases)
        replace_container(host, router, addresses, "second", "third")


@pytest.mark.timeout(500)
def test_upgrade_gives_a_static_address_to_no_other_container() -> None:
    with docker_hosts(1, "wu") as (host,):
        launch_build(host, require_release(LATEST_RELEASE))
        host.start_engine()
        wait_until("the network weave", lambda: "weavemesh" in host.docker("network", "ls"), TIMEOUT_S)
        host.container("web")
        static = host.container("db", "--ip", "10.33.0.9")
        launch_build(host, None, "--replace")
        for name in ("web", "db"):
            host.docker("stop", "-t", "0", name)
        host.docker("start", "web", "db")
        assert host.address("db") == static
