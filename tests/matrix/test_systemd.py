"""The unit that `weave setup-systemd` installs: readiness, watchdog, restart, update, reboot, removal."""

import shutil
from collections.abc import Iterator

import pytest

from lab.router import wait_until
from tests.matrix.machine import Machine, machine
from tests.weave_py.hosts.docker.docker_host import unpacked

SOON = 60.0
# The router creates a ring by itself, although it is given a peer.
ALONE = 'WEAVE_FLAGS="--ipalloc-range 10.32.0.0/12 --ipalloc-init consensus=1"\n'


@pytest.fixture(scope="module")
def host() -> Iterator[Machine]:
    """A machine with the router as a service."""
    with machine() as instance:
        instance.install()
        (instance.root / "etc/default/weave").write_text(f'PEERS="192.0.2.9"\nWEAVE_PASSWORD=secret\n{ALONE}')
        instance.boot()
        instance.run("systemctl", "enable", "--now", "weave", timeout=120)
        yield instance


def property_of(host: Machine, name: str) -> str:
    return host.run("systemctl", "show", "weave", f"--property={name}", "--value").strip()


def main_pid(host: Machine) -> str:
    return property_of(host, "MainPID")


def await_new_router(host: Machine, previous_pid: str) -> None:
    """Wait until a new router process has notified systemd that it is ready."""

    def ready() -> bool:
        return main_pid(host) not in ("0", previous_pid) and property_of(host, "SubState") == "running"

    wait_until("a new router is ready", ready, SOON)
    assert "Service: router" in host.weave("status")


def test_service_is_active_once_the_router_answers(host: Machine) -> None:
    assert property_of(host, "ActiveState") == "active"
    # Type=notify: systemctl came back when the router answered.
    assert "Service: router" in host.weave("status")
    assert host.weave("status", "targets") == "192.0.2.9\n"
    assert "secret" not in host.run("ps", "-eo", "args")
    assert not host.run("journalctl", "-u", "weave", "-p", "err", "-o", "cat", "-g", "Traceback|unable to", check=False)


def test_installed_units_pass_systemd_analyze(host: Machine) -> None:
    assert host.run("sh", "-c", "systemd-analyze verify --man=no weave.service weave-docker.socket 2>&1") == ""


def test_state_directory_is_private(host: Machine) -> None:
    assert host.run("stat", "-c", "%a", "/var/lib/weave", "/var/lib/weave/weavedata.sqlite").split() == ["700", "600"]


def test_names_are_served_on_dockers_bridge_when_it_appears(host: Machine) -> None:
    host.run("ip", "link", "add", "docker0", "up", "type", "bridge")
    host.run("ip", "address", "add", "172.17.0.1/16", "dev", "docker0")
    host.weave("dns-add", "192.0.2.7", "-h", "db.weave.local")
    query = ("dig", "+short", "+time=1", "@172.17.0.1", "db.weave.local")
    wait_until("names are served", lambda: host.run(*query, check=False) == "192.0.2.7\n", SOON)
    assert "172.17.0.1" in host.weave("dns-args")


def test_a_killed_router_is_restarted_and_containers_stay(host: Machine) -> None:
    host.run("ip", "netns", "add", "web")
    address = host.weave("attach", "10.32.0.9/12", "web").strip()
    host.weave("expose", "10.32.0.1/12")
    previous_pid = main_pid(host)
    host.run("kill", "-KILL", previous_pid)
    host.run("ping", "-c1", "-W5", address)
    await_new_router(host, previous_pid)
    assert "web" in host.weave("ps")
    host.run("ping", "-c1", "-W5", address)


def test_a_router_that_hangs_is_restarted(host: Machine) -> None:
    host.run("mkdir", "-p", "/run/systemd/system/weave.service.d")
    host.run("sh", "-c", "printf '[Service]\\nWatchdogSec=3\\n' > /run/systemd/system/weave.service.d/quick.conf")
    host.run("systemctl", "daemon-reload")
    host.run("systemctl", "restart", "weave", timeout=120)
    previous_pid = main_pid(host)
    host.run("kill", "-STOP", previous_pid)
    await_new_router(host, previous_pid)
    assert "watchdog" in host.run("journalctl", "-u", "weave", "-o", "cat", "-g", "(?i)watchdog").lower()
    host.run("rm", "-r", "/run/systemd/system/weave.service.d")
    host.run("systemctl", "daemon-reload")


def test_restart_runs_the_updated_version(host: Machine) -> None:
    """Containers are still reachable afterwards."""
    host.install("9.9.9")
    previous_pid, address = main_pid(host), "10.32.0.9"
    host.run("systemctl", "restart", "weave", timeout=120)
    await_new_router(host, previous_pid)
    assert host.weave("version") == "weave 9.9.9\n"
    host.run("ping", "-c1", "-W5", address)


def test_service_and_state_survive_a_reboot(host: Machine) -> None:
    host.shut_down()
    host.boot()
    wait_until("it runs", lambda: property_of(host, "SubState") == "running", SOON)
    assert "10.32.0.1/12" in host.run("ip", "-brief", "address", "show", "dev", "weave")
    assert host.weave("status", "targets") == "192.0.2.9\n"


def test_stop_ends_the_service_and_a_bad_flag_is_logged(host: Machine) -> None:
    """`weave stop` ends the service; what systemd shows of a failed start names the reason."""
    host.weave("stop")
    assert property_of(host, "ActiveState") == "inactive"
    (host.root / "etc/default/weave").write_text('WEAVE_FLAGS="--iprnage=10.32.0.0/12"\n')
    host.run("systemctl", "start", "--no-block", "weave")
    message = "flag provided but not defined: --iprnage"
    wait_until(
        "the error is in the journal",
        lambda: message in host.run("journalctl", "-u", "weave", "-o", "cat", "-n", "20"),
        SOON,
    )
    host.run("systemctl", "stop", "weave")


def test_failed_service_leaves_the_files_of_a_launched_router(host: Machine) -> None:
    (host.root / "etc/default/weave").write_text(f"WEAVE_PASSWORD=secret\n{ALONE}")
    host.weave("stop")
    # The variables of a test run would hide the configuration.
    host.run("env", "-i", "PATH=/usr/sbin:/usr/bin", "/opt/weave/bin/weave", "launch")
    host.run("systemctl", "reset-failed")
    host.run("sh", "-c", "systemctl start --no-block weave; sleep 0.1; systemctl stop weave")
    assert {"weaver.pid", "weaver.sock"} <= set(host.run("ls", "/run/weave").split())
    host.weave("stop")


def test_removal_stops_the_service_and_keeps_the_settings(host: Machine) -> None:
    (host.root / "etc/default/weave").write_text(f"WEAVE_PASSWORD=secret\n{ALONE}")
    host.run("systemctl", "reset-failed")
    host.run("systemctl", "enable", "--now", "weave-docker.socket", "weave", timeout=120)
    host.weave("setup-systemd", "--remove")
    assert (property_of(host, "LoadState"), property_of(host, "ActiveState")) == ("not-found", "inactive")
    assert host.run("find", "/etc", "/usr/local", "-name", "*weave*") == "/etc/default/weave\n"
    assert "weave" not in host.run("systemctl", "list-sockets")
    host.weave("setup-systemd", "--remove")


def test_router_does_not_start_a_stopped_engine() -> None:
    with machine() as instance:
        instance.install()
        engine, units = unpacked("docker.io"), instance.root / "etc/systemd/system"
        for program in (engine / "usr/sbin/dockerd", *filter(None, map(shutil.which, ("containerd", "runc")))):
            shutil.copy(program, instance.root / "usr/bin")
        (units / "docker.socket").write_text("[Socket]\nListenStream=/run/docker.sock\n")
        command = "/usr/bin/dockerd -H fd:// --storage-driver vfs --iptables=false"
        (units / "docker.service").write_text(f"[Service]\nType=notify\nExecStart={command}\n")
        (instance.root / "etc/default/weave").write_text(ALONE)
        instance.boot()
        instance.run("systemctl", "start", "docker.socket", "docker", timeout=120)
        instance.run("systemctl", "start", "weave", timeout=120)

        def count_lines(text: str) -> int:
            return instance.run("journalctl", "-u", "weave", "-o", "cat").count(text)

        wait_until("the router watches the engine", lambda: count_lines("Watching Docker") == 1, SOON)
        instance.run("systemctl", "stop", "docker")
        wait_until("a reconnection", lambda: count_lines("is stopped") or count_lines("Watching Docker") > 1, SOON)
        assert instance.run("systemctl", "is-active", "docker", check=False) == "inactive\n"
        instance.run("systemctl", "start", "docker", timeout=120)
        wait_until("the router watches the next engine", lambda: count_lines("Watching Docker") == 2, SOON)
