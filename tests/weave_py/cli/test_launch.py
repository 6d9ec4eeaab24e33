"""`weave launch`, `stop` and `reset` with a real router in a namespace, and with systemd."""

import fcntl
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

from lab.net import NETNS
from lab.router import RANGE, wait_until
from linux.netns import run_in_namespace
from tests.clusters import cluster
from tests.namespaces import namespace, run
from tests.weave_py.cli.launch_site import Site
from tests.weave_py.router.bridge.iptables import NATIVE, iptables, works
from tests.weave_py.router.bridge.views import links, ruleset
from weave_py.cli import doctor, launch, lifecycle, main, replacement
from weave_py.router.daemon.problems.tasks import find_dead_router
from weave_py.shared.console.client import CliError

pytestmark = pytest.mark.release


@pytest.mark.parametrize("uid", [0, 1000])
def test_denied_write_advises_root_only_to_other_users(uid: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    text = str(launch._explain_write_error(PermissionError(13, "Permission denied", "/run/weave")))
    assert text.startswith("unable to write /run/weave: Permission denied")
    assert text.endswith("as root") == (uid != 0)


@pytest.mark.parametrize("command", ["stop", "reset --force --db-prefix {}/weave"])
def test_doctor_reports_a_killed_router_until_it_is_stopped(site: Site, command: str) -> None:
    def is_reported():
        return "ended without 'weave stop'" in site.weave("doctor", "--db-prefix", str(site.directory / "weave"))[1]

    pid = int(site.launch()[1])
    assert not is_reported()
    os.kill(pid, signal.SIGKILL)
    wait_until("the doctor reports the router", is_reported, 60)
    assert site.weave(*(word.format(site.directory) for word in command.split()))[0] == 0
    assert not is_reported()


def test_launch_stop_and_reset(site: Site) -> None:
    before = ruleset(site.host)
    code, output, errors = site.launch("--password", "hunter2x", "192.0.2.9")
    assert code == 0 and errors.startswith("WARNING: no connection to 192.0.2.9:6783: ") and errors.count("\n") == 1
    command = Path(f"/proc/{output.strip()}/cmdline").read_text()
    assert "hunter2x" not in command
    assert "--ipalloc-range\x0010.32.0.0/12" in command
    assert site.launch() == (3, "", "weave is already running; you can stop it with 'weave stop'.\n")
    assert site.weave("stop") == (0, "", "")
    assert site.weave("stop") == (0, "", "Weave is not running (ignore on Kubernetes).\n")
    assert "weave" in links(site.host)
    assert site.weave("reset")[0] == 1
    assert site.launch("--resume", WEAVE_PASSWORD="hunter2x")[0] == 0
    assert site.weave("status", "targets") == (0, "192.0.2.9\n", "")
    assert site.weave("reset") == (0, "", "")
    assert set(links(site.host)) == {"lo"}
    assert ruleset(site.host) == before
    assert not list(site.directory.glob("weavedata*"))
    assert not (site.directory / "run").exists()
    assert site.weave("reset", "--force", "--db-prefix", str(site.directory / "weave")) == (0, "", "")


def test_overlapping_route_refuses_the_default_range_and_warns_for_a_given_one(site: Site) -> None:
    run("ip", "-n", site.host, "route", "add", "10.0.0.0/8", "dev", "lo")
    remedy = (
        "choose another range on all hosts, as in --ipalloc-range=172.30.0.0/16, "
        "or, if nobody needs the route: ip route del 10.0.0.0/8 dev lo\n"
    )
    message = (
        "Network 10.32.0.0/12 overlaps with existing route 10.0.0.0/8 on host\n"
        "ERROR: Default --ipalloc-range 10.32.0.0/12 overlaps with existing route on host.\n"
        f"Remedy: {remedy}"
    )
    assert site.launch() == (1, "", message)
    code, _, errors = site.launch("--ipalloc-range=10.32.0.0/12", "--ipalloc-default-subnet", "10.33.0.0/16")
    assert code == 0
    assert errors == (
        f"WARNING: Network 10.32.0.0/12 overlaps with existing route 10.0.0.0/8 on host\nUnless this is meant: {remedy}"
        f"WARNING: Network 10.33.0.0/16 overlaps with existing route 10.0.0.0/8 on host\nUnless this is meant: {remedy}"
    )


def test_launch_serves_dns_on_dockers_bridge(site: Site) -> None:
    """The flags of Weave Net's proxy are accepted, with a message that names its replacement."""
    run("ip", "-n", site.host, "link", "add", "docker0", "type", "bridge")
    run("ip", "-n", site.host, "addr", "add", "172.17.0.1/16", "dev", "docker0")
    code, _, errors = site.launch("--proxy", "--no-dns=false")
    assert code == 0
    assert errors.count("\n") == 1 and "use 'docker run --network weave'" in errors
    assert "172.17.0.1:335" in run("ip", "netns", "exec", site.host, "ss", "-Hlun")
    assert 'iifname "docker0" oifname "weave" drop' in run("ip", "netns", "exec", site.host, "nft", "list", "ruleset")


@pytest.mark.parametrize(
    ("flag", "message"),
    [
        ("--mtu=abc", "--mtu: expected a number or 'auto', got 'abc'\n"),
        ("--fwmark=4294967296", "--fwmark: expected a number of 32 bits, such as 87 or 0x57, got '4294967296'\n"),
        ("--log-level=x", 'not a valid logrus Level: "x"\n--log-level takes debug, info, warning or error.\n'),
        ("--port=x", "--port: expected a whole number, got 'x'\nSee 'weave launch --help'.\n"),
        ("--iprnage=x", "unknown flag --iprnage\nDid you mean '--ipalloc-range'?\nSee 'weave launch --help'.\n"),
        ("--iprange=10.32.0.1/12", "invalid subnet - bits after network prefix are not all zero: 10.32.0.1/12\n"),
        ("--password-file=/nonexistent", "unable to read --password-file /nonexistent: No such file or directory\n"),
        ("192.168.1.0/24", "'192.168.1.0/24' is a network or a URL, not a peer: give HOST or HOST:PORT\n"),
        ("http://hub:6783", "'http://hub:6783' is a network or a URL, not a peer: give HOST or HOST:PORT\n"),
    ],
)
def test_invalid_flag_is_refused_before_a_router_starts(site: Site, flag: str, message: str) -> None:
    assert site.launch("--no-restart", flag) == (1, "", f"weave launch: {message}")
    assert not list(site.directory.iterdir())


@pytest.mark.parametrize(
    ("variables", "flag", "message"),
    [
        ({"WEAVE_PORT": "x"}, "--no-dns", "weave launch: WEAVE_PORT: expected a whole number, got 'x'"),
        ({"WEAVE_MTU": "x"}, "--no-dns", "weave launch: WEAVE_MTU: expected a number or 'auto', got 'x'"),
        ({"WEAVE_MTU": "1300"}, "--mtu=x, got '1300'", "weave launch: --mtu: expected a number"),
        ({"WEAVE_PORT": "7783"}, "--port=0", "weave launch: --port: expected a port from 1"),
        ({"WEAVE_NO_FASTDP": "false"}, "--port=0", "WARNING: WEAVE_NO_FASTDP=false turns fastdp off"),
    ],
)
def test_launch_names_the_variable_that_is_wrong(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    variables: dict[str, str],
    flag: str,
    message: str,
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(launch, "_lock_run_dir", lambda: pytest.fail("the flags were accepted"))
    assert main.run(["launch", flag]) == 1
    assert capsys.readouterr().err.startswith(message)


def test_reset_changes_nothing_if_it_would_not_stop_the_router_that_answers(site: Site) -> None:
    assert site.launch()[0] == site.weave("prime")[0] == 0
    with cluster(ipam=RANGE) as made:
        address = str(made.directory / "h1/weaver.sock")
        made.start(1, [], "--socket", address)
        for name, value in (("WEAVE_PORT", "x"), ("WEAVE_HTTP_ADDR", address)):
            for command in (["reset"], ["stop", "--hand-back"]):
                code, _, errors = site.weave(*command, **{name: value})
                assert code == 1 and errors.startswith(name)
    assert site.weave("expose")[0] == 0
    assert site.weave("reset", WEAVE_HTTP_ADDR="127.0.0.1:6784") == (0, "", "")


def test_stop_refuses_an_invalid_port(site: Site) -> None:
    assert site.weave("stop", WEAVE_PORT="x") == (1, "", "WEAVE_PORT: expected a port number, got 'x'\n")


@pytest.mark.parametrize(("name", "flag"), [("WEAVE_MTU", "--mtu"), ("WEAVE_FLOW_CACHE", "--flow-cache")])
def test_router_warns_of_a_variable_that_only_launch_reads(name: str, flag: str) -> None:
    variables = ("env", f"{name}=auto", "WEAVE_PORT=7783")
    weaver = (sys.executable, "-m", "weave_py.programs.weaver", "--print-peer-name", "--name=::1", "--port=7783")
    (line,) = subprocess.run([*variables, *weaver], capture_output=True, text=True, check=True).stderr.splitlines()
    assert line.endswith(f"{name} has no effect, since only 'weave launch' reads it: use {flag}")


def test_password_from_a_pipe_is_left_for_the_router(site: Site) -> None:
    pipe = site.directory / "passwords"
    os.mkfifo(pipe)
    with subprocess.Popen(["sh", "-c", 'echo secret > "$0"', pipe]) as writer:
        try:
            assert site.launch("--password-file", str(pipe))[0] == 0
        finally:
            writer.kill()
    assert "Encryption: enabled" in site.weave("status")[1]


def test_router_that_exits_during_its_start_is_reported(site: Site) -> None:
    code, output, errors = site.launch("--password-optional", "1.2.3.4:x-y")
    assert (code, output) == (1, "")
    assert errors.startswith('the router exited during its start: invalid peer name "1.2.3.4:x-y"')


def test_router_stays_stoppable_after_a_failed_replacement(site: Site) -> None:
    pid = int(site.launch()[1])
    code, _, errors = site.launch("--replace", "--mtuu", "9000")
    assert (code, "Did you mean '--mtu'?" in errors) == (1, True)
    assert "--metrics-addr: address '9100' is not host:port" in site.launch("--replace", "--metrics-addr", "9100")[2]
    for flag, port in (("--host", ""), ("--status-addr", ":6782"), ("--dns-listen-address", ":53")):
        code, _, errors = site.launch("--replace", "--no-dns=false", flag, f"192.0.2.77{port}")
        assert code == 1 and f"{flag}: unable to listen on 192.0.2.77" in errors
    assert lifecycle.is_alive(pid)
    assert site.weave("stop") == (0, "", "")
    assert not lifecycle.is_alive(pid)


def test_replacement_that_would_fail_is_refused_before_the_router_stops(site: Site) -> None:
    def occupy() -> list[socket.socket]:
        udp, unix = socket.socket(type=socket.SOCK_DGRAM), socket.socket(socket.AF_UNIX)
        udp.bind(("", 7100))
        unix.bind(f"{site.directory}/taken")
        unix.listen()
        datagram = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        datagram.bind(f"{site.directory}/datagram")
        return [udp, unix, datagram, socket.create_server(("", 7000)), socket.create_server(("127.0.0.2", 6782))]

    refusals = {
        "--port=7000": "tcp port 7000 is in use",
        "--port=7100": "udp port 7100 is in use",
        "--metrics-addr=127.0.0.1:7000": "tcp port 7000 is in use",
        "--status-addr=:6782": "tcp port 6782 is in use",
        "--no-dns=false --dns-listen-address=:7100": "udp port 7100 is in use",
        "--status-addr=127.0.0.1:6783": "--port and --status-addr both use",
        f"--socket={site.directory}/taken": "another program",
        f"--socket={site.directory}/datagram": "another program",
        f"--socket={site.directory}": "not a socket",
        f"--socket=/{'x' * 110}": "longer than",
        "--socket=/dev/null/socket": "not a writable directory",
        f"--status-addr={site.directory}/run/weaver.sock": "two flags",
        "--weave-bridge=lo": "not a bridge",
        "192.0.2.1:x-y": "invalid peer name",
    }
    pid, sockets = int(site.launch()[1]), run_in_namespace(str(NETNS / site.host), occupy)
    try:
        for flags, reason in refusals.items():
            code, _, errors = site.launch("--replace", *flags.split())
            assert code == 1 and reason in errors and errors.count("\n") == 1 and lifecycle.is_alive(pid), errors
        # The running router's ports are free for any purpose.
        assert site.launch("--replace", "--port=7200", "--metrics-addr=:6783")[0] == 0
        assert site.launch("--replace", "--port=7201")[0] == 0
    finally:
        for sock in sockets:
            sock.close()


def test_simultaneous_launches_leave_one_stoppable_router(site: Site) -> None:
    with ThreadPoolExecutor(2) as threads:
        winner, loser = sorted(threads.map(lambda _: site.launch(), range(2)))
    assert (winner[0], loser[0]) == (0, 3)
    assert site.weave("stop") == (0, "", "")
    assert not lifecycle.is_alive(int(winner[1]))


def test_replacement_reports_lost_settings_and_a_stopped_router(site: Site) -> None:
    assert site.launch("--ipalloc-range", "10.50.0.0/16", WEAVE_PASSWORD="a long enough password")[0] == 0
    code, _, errors = site.launch("--replace", "--password-optional")
    assert code == 0 and "encryption was on and is now off" in errors and "--ipalloc-range" not in errors
    # Only the attempt shows that procfs takes no socket.
    code, _, errors = site.launch("--replace", "--status-addr", "/proc/self/fd/status.sock")
    assert code == 1 and "The previous router has stopped" in errors and "***" not in errors
    # The retained VXLAN device holds UDP port 6784.
    assert "is in use" not in site.weave("doctor", "--db-prefix", str(site.directory / "weave"))[1]


_FIRST_THREAD_ENDS_FIRST = """
import ctypes, fcntl, os, signal, sys, threading
lock = open(sys.argv[1], "w")
fcntl.flock(lock, fcntl.LOCK_EX)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print(flush=True)
signal.sigwait([signal.SIGTERM])
threading.Timer(0.5, os._exit, [0]).start()
ctypes.CDLL(None).pthread_exit(None)
"""


def test_stop_waits_for_the_last_thread(tmp_path, monkeypatch):
    """Otherwise `weave stop --hand-back` and the next `weave launch` would find the state locked."""
    monkeypatch.setenv("WEAVE_RUN_DIR", str(tmp_path))
    path = tmp_path / "lock"
    with subprocess.Popen([sys.executable, "-c", _FIRST_THREAD_ENDS_FIRST, path], stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        lifecycle._terminate_process(process.pid)
        assert process.poll() == 0
        with path.open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)


@pytest.mark.parametrize("state", ["active", "activating"])
def test_router_of_systemd_is_stopped_through_systemctl(
    state: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A stub replaces systemctl."""
    stub, calls = tmp_path / "systemctl", tmp_path / "calls"
    stub.write_text(f'#!/bin/sh\necho "$*" >> {calls}\ncase $1 in is-active) echo {state};; esac\n')
    stub.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("WEAVE_RUN_DIR", str(tmp_path / "run"))
    monkeypatch.setattr(lifecycle, "DEFAULT_RUN_DIRECTORY", str(tmp_path / "run"))
    monkeypatch.setattr(lifecycle, "SYSTEMD_RUN_DIR", tmp_path)
    monkeypatch.setattr(lifecycle, "is_router_running", lambda: state == "active")
    lifecycle.stop_router()
    assert calls.read_text().splitlines()[-1] == "stop weave-docker.socket weave.service"
    stub.write_text("#!/bin/sh\necho 'no such unit' >&2\ncase $1 in stop) exit 5;; *) echo active;; esac\n")
    with pytest.raises(CliError, match=r"^systemctl stop .*: no such unit$"):
        lifecycle.stop_router()
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize(
    ("state", "run_dir", "fails"),
    [
        ("activating SubState=auto-restart NRestarts=0", "", True),
        ("activating SubState=start NRestarts=2", "", True),
        ("activating SubState=start NRestarts=2", "other", False),
        ("activating SubState=start NRestarts=0", "", False),
        ("inactive SubState=dead NRestarts=2", "", False),
    ],
)
def test_failing_service_is_reported_and_stops_before_a_launched_router(
    state: str, run_dir: str, fails: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WEAVE_RUN_DIR", str(tmp_path / run_dir))
    monkeypatch.setenv("WEAVE_HTTP_ADDR", str(tmp_path / "socket"))
    monkeypatch.setattr(lifecycle, "DEFAULT_RUN_DIRECTORY", str(tmp_path))
    monkeypatch.setattr(lifecycle, "SYSTEMD_RUN_DIR", tmp_path)
    monkeypatch.setattr(lifecycle, "run_systemctl", lambda *arguments: f"ActiveState={state}")
    run_checks, host = Mock(return_value=doctor.examine.CheckResult((), {})), Mock()
    monkeypatch.setattr(doctor.examine, "run_checks", run_checks)
    doctor.diagnose(db_prefix=f"{tmp_path}/")
    assert run_checks.call_args.args[0].router_died == fails
    assert all("systemctl" in finding.remedy for finding in find_dead_router(run_checks.call_args.args[0]))

    monkeypatch.setattr("linux.netlink.conntrack.delete_udp_entries", Mock())
    for name in ("read_router_pid", "stop_units", "_terminate_process"):
        monkeypatch.setattr(lifecycle, name, getattr(host, name))
    lifecycle.stop_router()
    assert [call[0] for call in host.mock_calls[1:]] == [*["stop_units"] * fails, "_terminate_process"]


@pytest.mark.parametrize(("answers", "holder", "stops"), [(False, "7", False), (True, "8", False), (True, "7", True)])
def test_other_run_directory_stops_the_service_only_if_that_answers(
    answers: bool, holder: str, stops: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "data.lock").write_text(holder)
    systemctl = Mock(side_effect=lambda verb, *arguments, check=True: "7" if verb == "show" else "active")
    monkeypatch.setenv("WEAVE_RUN_DIR", str(tmp_path))
    monkeypatch.setattr(lifecycle, "SYSTEMD_RUN_DIR", tmp_path)
    monkeypatch.setattr(lifecycle, "run_systemctl", systemctl)
    monkeypatch.setattr(lifecycle, "is_router_running", lambda: answers)
    monkeypatch.setattr(lifecycle, "find_db_prefix", lambda: f"{tmp_path}/")
    assert lifecycle.stop_units() == stops == (systemctl.call_args.args[0] == "stop")


def test_empty_run_directory_counts_as_unset(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WEAVE_RUN_DIR", "")
    assert lifecycle.get_run_directory() == "/run/weave"


def test_router_of_systemd_is_not_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """systemd would start it again, and the two would compete."""
    monkeypatch.setenv("WEAVE_RUN_DIR", str(tmp_path))
    monkeypatch.setattr(lifecycle, "SYSTEMD_RUN_DIR", tmp_path)
    monkeypatch.setattr(lifecycle, "run_systemctl", lambda *arguments, check: "active")
    with (tmp_path / "data.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(CliError, match="systemctl restart weave"):
            replacement._check_replaceable(f"{tmp_path}/", "")


def test_unresolvable_peer_is_a_failed_target_and_a_finding(site: Site) -> None:
    assert site.launch("--password-optional", "nosuch.invalid")[0] == 0
    assert site.weave("status", "targets") == (0, "nosuch.invalid\n", "")
    wait_until("it is tried", lambda: "lookup nosuch.invalid: " in site.weave("status", "connections")[1], 30)
    assert "failed" in site.weave("status", "connections")[1]
    assert "no connection to nosuch.invalid: lookup nosuch.invalid: " in site.weave("doctor")[1]
    assert site.weave("connect", "192.0.2.1,192.0.2.2")[2] == (
        "'192.0.2.1,192.0.2.2' is not one peer: separate peers with spaces: 192.0.2.1 192.0.2.2\n"
    )
    assert site.weave("forget", "nosuch.invalid")[0] == 0
    assert site.weave("status", "targets") == (0, "", "")


def test_waiting_attach_prints_the_reason(site: Site) -> None:
    """It does so without a terminal too, as in a systemd unit or in CI."""
    assert site.launch("--password-optional", "--ipalloc-init", "consensus=3", "192.0.2.9")[0] == 0
    with namespace() as container:
        command = ["ip", "netns", "exec", site.host, sys.executable, "-m", "weave_py.cli", "attach", container]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as waiting:
            assert waiting.stderr is not None
            assert waiting.stderr.readline().startswith("waiting for an address: no ring yet: ")
            waiting.kill()


def test_launch_warns_of_a_rule_that_cuts_off_containers(site: Site) -> None:
    works(site.host, NATIVE)
    iptables(site.host, NATIVE, "-A", "FORWARD", "-j", "DROP")
    for flags in ((), ("--replace",)):
        status, _, errors = site.launch(*flags)
        assert status == 0 and "WARNING: rule 1 of iptables's FORWARD chain drops all new connections" in errors
        assert "iptables -P FORWARD DROP && iptables -D FORWARD 1" in errors


def test_forced_reset_keeps_the_state_of_a_router_that_does_not_answer(site: Site) -> None:
    (state := site.directory / "weavedata.sqlite").touch()
    with (site.directory / "weavedata.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        result = site.weave("reset", "--force", "--db-prefix", str(site.directory / "weave"))
    assert result == (1, "", f"a router uses {state}, but does not answer: stop it first\n")
    assert state.exists()


@pytest.mark.parametrize("port", ["0", "65535", "99999"])
def test_doctor_refuses_a_port_that_no_router_can_have(port: str, site: Site) -> None:
    refusal = f"weave doctor: --port: expected a port from 1 to 65534, got '{port}'\n"
    assert site.weave("doctor", "--port", port) == (1, "", refusal)
