"""With a real engine: who has an address after `weave detach`, after a stop, and in a shared network namespace."""

from functools import partial

import pytest

from lab.net import LabError
from lab.router import wait_until
from tests.weave_py.hosts.docker.docker_host import docker_hosts
from tests.weave_py.hosts.docker.scenarios import resolve_name, start

pytestmark = [pytest.mark.release, pytest.mark.timeout(500), pytest.mark.usefixtures("real_engine")]
SOON = 60.0


def test_detach_lasts_until_the_container_starts_again():
    with docker_hosts(1, "wo") as (host,):
        start(host)
        host.container("gone", "-e", "WEAVE_CIDR=10.32.0.7/12", network="bridge")
        host.container("half", "-e", "WEAVE_CIDR=10.32.0.8/12 10.32.0.9/12", network="bridge")
        wait_until("both are attached", lambda: resolve_name(host, "gone") and resolve_name(host, "half"), SOON)
        host.weave("detach", "gone")
        host.weave("detach", "10.32.0.9/12", "half")
        host.kill_router()
        host.docker("rename", "half", "renamed")
        host.container("late", "-e", "WEAVE_CIDR=", network="bridge")
        host.launch("--ipalloc-init=consensus=1")
        wait_until("the resync", lambda: resolve_name(host, "late") and resolve_name(host, "renamed"), SOON)
        assert resolve_name(host, "renamed") == "10.32.0.8"
        assert "ethwe" not in host.docker("exec", "gone", "ip", "link")
        host.docker("restart", "-t", "0", "gone")
        wait_until("it is attached again", lambda: resolve_name(host, "gone") == "10.32.0.7", SOON)


def test_neither_dns_nor_another_container_takes_a_static_address_after_a_reboot():
    with docker_hosts(1, "wo") as (host,):
        start(host)
        host.container("db", "--ip", "10.32.0.1")
        host.docker("stop", "-t", "0", "db")
        host.lose_power()
        host.launch("--ipalloc-init=consensus=1")
        host.start_engine()
        host.container("dynamic")
        host.docker("start", "db")
        assert host.address("db") == "10.32.0.1"

        # Without the engine, other containers still get a DNS server.
        host.lose_power()
        host.launch("--ipalloc-init=consensus=1")
        assert host.weave("dns-args").startswith("--dns=10.32.0.")


def test_sidecar_with_a_lower_pid_does_not_replace_its_container():
    with docker_hosts(1, "wo") as (host,):
        start(host)
        # This counter belongs to the host's own PID namespace.
        host.run("sh", "-c", "echo 20000 > /proc/sys/kernel/ns_last_pid")
        host.container("web")
        listed = host.weave("ps", "web")
        host.run("sh", "-c", "echo 10000 > /proc/sys/kernel/ns_last_pid")
        host.docker("run", "-d", "--network", "container:web", "busybox")
        assert host.weave("ps", "web") == listed


def test_sidecar_that_outlives_its_container_causes_no_duplicate_address():
    with docker_hosts(1, "wo") as (host,):
        start(host)
        host.container("manual", network="bridge")
        kept = host.weave("attach", "manual")
        host.container("marked", "-e", "WEAVE_CIDR=", network="bridge")
        wait_until("it is attached", lambda: resolve_name(host, "marked"), SOON)
        for name in ("manual", "marked"):
            host.docker("run", "-d", "--name", f"{name}-sidecar", "--network", f"container:{name}", "busybox")

        host.docker("restart", "-t", "0", "marked")
        wait_until("it is attached again", lambda: "ethwe" in host.docker("exec", "marked", "ip", "link"), SOON)
        assert "ethwe" not in host.docker("exec", "marked-sidecar", "ip", "link")

        host.docker("rm", "-f", "manual")
        assert host.container("next") != kept


def test_static_address_on_another_drivers_network_is_given_once():
    with docker_hosts(1, "wo") as (host,):
        start(host)
        host.docker(
            "network",
            "create",
            "-d",
            "bridge",
            "--ipam-driver=weavemesh",
            "--subnet=10.40.0.0/24",
            "--gateway=10.40.0.1",
            "lan",
        )
        host.container("one", "--ip", "10.40.0.9", network="lan")
        with pytest.raises(LabError, match="in use on this host"):
            host.container("two", "--ip", "10.40.0.9", network="lan")
        host.docker("rm", "-f", "one")
        host.docker("start", "two")


def test_static_address_and_name_last_through_the_life_cycle():
    with docker_hosts(1, "wo") as (host,):
        address, launch = "10.32.0.9", partial(host.launch, "--ipalloc-init=consensus=1")

        def await_name(name, expected=address):
            wait_until(f"{name} is {expected!r}", lambda: resolve_name(host, name) == expected, SOON)

        start(host)
        host.container("former", "-e", f"WEAVE_CIDR={address}/12", network="bridge")
        await_name("former")
        host.docker("stop", "-t", "0", "former")
        wait_until("its port is gone", lambda: "vethwepl" not in host.run("ip", "link"), SOON)
        host.container("db", "--ip", address, "--restart", "always")
        host.docker("pause", "db")
        with pytest.raises(LabError, match="in use on this host"):
            host.container("second", "--ip", address)
        host.docker("rename", "db", "store")
        await_name("store")
        host.docker("unpause", "store")
        host.docker("network", "disconnect", "weave", "store")
        await_name("store", "")
        host.docker("network", "connect", "--ip", address, "weave", "store")
        await_name("store")
        for steps in (
            (host.stop_engine, host.start_engine),
            (host.lose_power, launch, host.start_engine),
            (host.lose_power, host.start_engine, launch),
        ):
            for step in steps:
                step()
            wait_until("it runs again", lambda: host.address("store") == address, SOON)
            await_name("store")
        host.docker("rm", "-f", "store")
        host.docker("start", "second")
        await_name("second")
        assert not any(resolve_name(host, name) for name in ("former", "db", "store"))


def test_container_that_restarts_on_failure_is_started_once_the_plugin_is_back():
    with docker_hosts(1, "wo") as (host,):
        start(host)
        host.container("job", "--restart", "on-failure")
        host.lose_power()
        host.start_engine()
        assert host.docker("inspect", "-f", "{{.State.Status}}", "job") == "exited"
        host.launch("--ipalloc-init=consensus=1")
        wait_until("it runs again", lambda: resolve_name(host, "job"), SOON)
