"""A real engine that starts after the command of the systemd unit: names work, and the mesh's ports are closed."""

import shlex
import sys

import pytest

from lab.router import RANGE, peer_name, wait_until
from tests.weave_py.hosts.docker.docker_host import DockerHost, docker_hosts
from tests.weave_py.programs.test_unit_command import read_unit_flags

pytestmark = [pytest.mark.release, pytest.mark.timeout(500), pytest.mark.usefixtures("real_engine")]
SOON = 60.0


def start_unit(host: DockerHost, *peers: str) -> None:
    flags = ["--name", peer_name(host.host.number), "--db-prefix", host.state, "--no-fastdp"]
    flags += ["--docker-api", "/run/docker/docker.sock", "--metrics-addr", "0.0.0.0:7000"]
    flags += ["--ipalloc-range", RANGE, "--ipalloc-init", "consensus=2", "--password=secret"]
    command = shlex.join([sys.executable, "-m", "weave_py.programs.weaver", *read_unit_flags(), *flags, *peers])
    host.run("sh", "-c", f"setsid -f {command} </dev/null >{host.directory}/weaver.log 2>&1")
    wait_until("the router answers", lambda: "router" in host.weave("status", check=False), SOON)


def connects(host: DockerHost, container: str, address: str, port: int) -> bool:
    script = f"nc -w 1 {address} {port} -e true && echo connected"
    return "connected" in host.docker("exec", container, "sh", "-c", script, check=False)


def resolves(host: DockerHost, container: str, server: str) -> bool:
    return "192.0.2.7" in host.docker("exec", container, "nslookup", "-type=a", "db.weave.local", server, check=False)


def test_engine_starts_after_the_unit_and_changes_its_bridge() -> None:
    with docker_hosts(2, "wu") as (one, two):
        start_unit(one, two.host.address)
        start_unit(two, one.host.address)
        two.weave("dns-add", "192.0.2.7", "-h", "db.weave.local")
        one.start_engine()
        wait_until("the network weave", lambda: "weavemesh" in one.docker("network", "ls"), SOON)
        one.docker("network", "create", "-o", "com.docker.network.bridge.name=shop", "own")
        for network in ("bridge", "weave", "own"):
            one.docker("run", "-d", "--name", f"on-{network}", "--network", network, "busybox")
            wait_until("names of the mesh", lambda: resolves(one, f"on-{network}", "172.17.0.1"), SOON)  # noqa: B023
            for address in (one.host.address, two.host.address):
                assert connects(one, f"on-{network}", address, 7000)
                assert not connects(one, f"on-{network}", address, 6783)

        one.docker("rm", "-f", "on-bridge", "on-weave", "on-own")
        one.stop_engine()
        one.engine_settings.write_text('{"bip": "172.26.0.1/16"}')
        one.start_engine()
        one.docker("run", "-d", "--name", "later", "busybox")
        wait_until("names at the new address", lambda: resolves(one, "later", "172.26.0.1"), SOON)
        assert "172.26.0.1" in one.weave("dns-args")
        assert not connects(one, "later", "172.26.0.1", 6783)
