"""The systemd unit: readiness, watchdog, restart, update, reboot."""

from collections.abc import Iterator

import pytest

from lab.router import wait_until
from tests.matrix.machine import Machine, machine

SOON = 60.0
# It begins a ring by itself, though it is given a peer.
ALONE = 'WEAVE_FLAGS="--ipalloc-range 10.32.0.0/12 --ipalloc-init consensus=1"\n'


@pytest.fixture(scope="module")
def host() -> Iterator[Machine]:
    """A machine with the router as a service."""
    with machine() as made:
        made.install()
        (made.root / "etc/default/weave").write_text(f'PEERS="192.0.2.9"\nWEAVE_PASSWORD=secret\n{ALONE}')
        made.boot()
        made.run("systemctl", "enable", "--now", "weave", timeout=120)
        yield made


def property_of(host: Machine, name: str) -> str:
    return host.run("systemctl", "show", "weave", f"--property={name}", "--value").strip()


def main(host: Machine) -> str:
    return property_of(host, "MainPID")


def anew(host: Machine, former: str) -> None:
    """Another process runs, and has said that it is ready."""

    def ready() -> bool:
        return main(host) not in ("0", former) and property_of(host, "SubState") == "running"

    wait_until("a new router is ready", ready, SOON)
    assert "Service: router" in host.weave("status")


def test_it_starts_and_says_when_it_is_ready(host: Machine) -> None:
    assert property_of(host, "ActiveState") == "active"
    # Type=notify: systemctl came back when the router answered.
    assert "Service: router" in host.weave("status")
    assert host.weave("status", "targets") == "192.0.2.9\n"
    assert "secret" not in host.run("ps", "-eo", "args")
    assert not host.run("journalctl", "-u", "weave", "-p", "err", "-o", "cat", "-g", "Traceback|unable to", check=False)


def test_state_is_private(host: Machine) -> None:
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
    former = main(host)
    host.run("kill", "-KILL", former)
    host.run("ping", "-c1", "-W5", address)
    anew(host, former)
    assert "web" in host.weave("ps")
    host.run("ping", "-c1", "-W5", address)


def test_a_router_that_hangs_is_restarted(host: Machine) -> None:
    host.run("mkdir", "-p", "/run/systemd/system/weave.service.d")
    host.run("sh", "-c", "printf '[Service]\\nWatchdogSec=3\\n' > /run/systemd/system/weave.service.d/quick.conf")
    host.run("systemctl", "daemon-reload")
    host.run("systemctl", "restart", "weave", timeout=120)
    former = main(host)
    host.run("kill", "-STOP", former)
    anew(host, former)
    assert "watchdog" in host.run("journalctl", "-u", "weave", "-o", "cat", "-g", "(?i)watchdog").lower()
    host.run("rm", "-r", "/run/systemd/system/weave.service.d")
    host.run("systemctl", "daemon-reload")


def test_a_new_version_takes_over(host: Machine) -> None:
    """Containers talk on, also while no router runs."""
    host.install("9.9.9")
    former, address = main(host), "10.32.0.9"
    host.run("systemctl", "restart", "weave", timeout=120)
    anew(host, former)
    assert host.weave("version") == "weave 9.9.9\n"
    host.run("ping", "-c1", "-W5", address)


def test_it_survives_a_boot(host: Machine) -> None:
    host.shut_down()
    host.boot()
    wait_until("it runs", lambda: property_of(host, "SubState") == "running", SOON)
    assert "10.32.0.1/12" in host.run("ip", "-brief", "address", "show", "dev", "weave")
    assert host.weave("status", "targets") == "192.0.2.9\n"


def test_stop_and_a_flag_that_is_wrong(host: Machine) -> None:
    """`weave stop` ends the service; what systemd shows of a failed start names the reason."""
    host.weave("stop")
    assert property_of(host, "ActiveState") == "inactive"
    (host.root / "etc/default/weave").write_text('WEAVE_FLAGS="--iprnage=10.32.0.0/12"\n')
    host.run("systemctl", "start", "--no-block", "weave")
    said = "flag provided but not defined: --iprnage"
    wait_until("it is said", lambda: said in host.run("journalctl", "-u", "weave", "-o", "cat", "-n", "20"), SOON)
    host.run("systemctl", "stop", "weave")
