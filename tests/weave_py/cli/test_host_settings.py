"""A host keeps its settings: the configuration file, the differences between starts, and encryption."""

import contextlib
import json
import os
import re
import sqlite3
import subprocess
import sys

import pytest

from lab.releases import LATEST_RELEASE, list_build_variables
from lab.router import wait_until
from tests.namespaces import run
from tests.releases import require_release
from weave_py.cli.launch_flags import RouterCommand
from weave_py.cli.lifecycle import find_db_prefix

pytestmark = pytest.mark.release

OPEN = "open to unencrypted peers on a public address"


def read_status(site):
    router = json.loads(site.weave("report")[1])["Router"]
    return router["Encryption"], router["NickName"], site.weave("status", "targets")[1].split()


def list_setting_warnings(result):
    """The peers of these tests do not exist, which a successful launch also reports."""
    code, _, errors = result
    assert code == 0, errors
    return [line for line in errors.splitlines() if not line.startswith("WARNING: no connection to ")]


def test_launch_replace_and_the_unit_share_the_configuration(site):
    config = site.directory / "config"
    lines = ("WEAVE_PASSWORD='s3cret'", 'PEERS="192.0.2.9" # hub', "WEAVE_FLAGS=--ipalloc-range 10.50.0.0/16 \\")
    config.write_bytes("\r\n".join((*lines, "--nickname 'rack 3'")).encode("utf-8-sig"))
    for flags in ((), ("--replace",)):
        assert not list_setting_warnings(site.launch(*flags, WEAVE_CONFIG=str(config)))
        assert read_status(site) == (True, "rack 3", ["192.0.2.9"])
    site.weave("stop")
    weaver = [sys.executable, "-m", "weave_py.programs.weaver", "--host-config", "--http-addr=127.0.0.1:6784"]
    weaver += ["--name=::1", "--no-dns", f"--db-prefix={site.directory}/weave"]
    environment = {**os.environ, "WEAVE_CONFIG": str(config)}
    with subprocess.Popen(["ip", "netns", "exec", site.host, *weaver], env=environment) as router:
        try:
            wait_until("the router answers", lambda: site.weave("status")[0] == 0, 120)
            assert read_status(site) == (True, "rack 3", ["192.0.2.9"])
        finally:
            router.terminate()


def test_command_line_and_variables_override_the_configuration(tmp_path, monkeypatch):
    def compose(*arguments, **variables):
        return RouterCommand(arguments, {"WEAVE_CONFIG": str(tmp_path / "config"), **variables}, tmp_path).flags

    (tmp_path / "pw").write_text("s3cret\n")
    (tmp_path / "config").write_text(f"PEERS=a\nWEAVE_FLAGS=--mtu 1300 --password-file {tmp_path}/pw\n")
    assert [flags.mtu for flags in (compose(), compose(WEAVE_MTU="1310"))] == [1300, 1310]
    assert compose("--mtu=1320", WEAVE_MTU="1310").mtu == 1320
    assert [flags.operands for flags in (compose(), compose("b"), compose("--resume"))] == [["a"], ["b"], []]
    assert compose(WEAVE_PASSWORD="").password_file and not compose(WEAVE_PASSWORD="other").password_file
    monkeypatch.chdir(tmp_path)
    assert compose("--password-file", "pw").password_file == f"{tmp_path}/pw"
    assert os.path.samefile(f"/{compose('--password-file', f'{tmp_path}/pw'[1:]).password_file}", tmp_path / "pw")


def test_empty_variable_with_password_optional_overrides_the_configured_password(tmp_path):
    (tmp_path / "config").write_text("WEAVE_PASSWORD=s3cret\n")
    environment = {"WEAVE_CONFIG": str(tmp_path / "config"), "WEAVE_PASSWORD": ""}
    commands = [RouterCommand(flags, environment, tmp_path) for flags in ([], ["--password-optional"])]
    assert [command.environment["WEAVE_PASSWORD"] for command in commands] == ["s3cret", ""]


def test_encrypted_host_starts_unencrypted_only_with_a_flag(site):
    pid = int(site.launch(WEAVE_PASSWORD="s3cret")[1])
    code, _, errors = site.launch("--replace")
    assert code == 1 and "belongs to an encrypted mesh" in errors and "--password-optional" in errors
    assert int((site.directory / "run/weaver.pid").read_text()) == pid and read_status(site)[0]
    site.weave("stop")
    assert "belongs to an encrypted mesh" in site.launch("--resume")[2]
    assert "s3cret" not in (site.directory / "weavedata.sqlite.settings").read_text()
    code, _, errors = site.launch("--resume", "--password-optional")
    assert code == 0 and "encryption was on and is now off" in errors
    assert site.launch("--replace")[0] == 0


def test_launch_prints_every_setting_that_differs(site):
    assert not list_setting_warnings(
        site.launch("--export-routes", "200", "--port=6783", "192.0.2.9", WEAVE_PASSWORD="one")
    )
    assert list_setting_warnings(site.launch("--replace", "--no-discovery", "192.0.2.8", WEAVE_PASSWORD="two")) == [
        "WARNING: the password differs from that of the previous start.",
        "WARNING: --no-discovery was false and is now true.",
        "WARNING: --export-routes was 200 and is now not set.",
        "WARNING: the list of peers was 192.0.2.9 and is now 192.0.2.8.",
    ]


@pytest.mark.parametrize("flag", ["--replace", "--resume"])
def test_upgrade_knows_the_settings_of_an_earlier_release(site, flag):
    earlier = dict(assignment.split("=", 1) for assignment in list_build_variables(require_release(LATEST_RELEASE)))
    assert site.launch("--conn-limit=7", "--nickname=hub rack:3", WEAVE_PASSWORD="s3cret", **earlier)[0] == 0
    if flag == "--resume":
        site.weave("stop")
    assert "belongs to an encrypted mesh" in site.launch(flag)[2]
    code, _, errors = site.launch(flag, WEAVE_PASSWORD="s3cret")
    assert code == 0 and "WARNING: --conn-limit was 7 and is now 1024.\n" in errors
    assert "--detect-docker" not in errors
    site.weave("stop")
    assert site.launch("--resume", WEAVE_PASSWORD="s3cret", **earlier)[0] == 0


def test_router_whose_state_lacks_its_release_is_not_replaced(site):
    pid = site.launch()[1]
    with contextlib.closing(sqlite3.connect(site.directory / "weavedata.sqlite")) as state, state:
        state.execute("DELETE FROM facts WHERE name IN ('release', 'mesh mtu')")
    code, _, errors = site.launch("--replace")
    assert code == 1 and errors.endswith("upgrade to 0.4.0 first, or reboot\n") and errors.count("\n") == 1
    assert int((site.directory / "run/weaver.pid").read_text()) == int(pid) and read_status(site)[0]


def test_password_that_was_set_during_a_rollback_is_kept(site):
    earlier = dict(assignment.split("=", 1) for assignment in list_build_variables(require_release(LATEST_RELEASE)))
    assert site.launch()[0] == 0
    site.weave("stop")
    assert site.launch(WEAVE_PASSWORD="s3cret", **earlier)[0] == 0
    assert "belongs to an encrypted mesh" in site.launch("--replace")[2]
    assert site.launch("--replace", "--password-optional", WEAVE_PASSWORD="s3cret")[0] == 0
    assert site.launch("--replace")[0] == 0


def test_doctor_warns_of_an_unencrypted_router_on_a_public_address(site):
    def is_reported():
        return OPEN in site.weave("doctor")[1]

    run("ip", "-n", site.host, "addr", "add", "192.168.1.2/32", "dev", "lo")
    assert site.launch("--password-optional")[0] == 0 and not is_reported()
    run("ip", "-n", site.host, "addr", "add", "198.51.100.2/32", "dev", "lo")
    assert is_reported()
    assert site.launch("--replace", "--password-optional", "--host=192.168.1.2")[0] == 0 and not is_reported()
    assert site.launch("--replace")[0] == 0 and not is_reported()
    assert site.launch("--replace", "--password-optional", WEAVE_PASSWORD="s3cret")[0] == 0 and is_reported()
    assert site.launch("--replace", WEAVE_PASSWORD="s3cret")[0] == 0 and not is_reported()


def test_password_file_is_found_in_the_current_directory(site, tmp_path, monkeypatch):
    (tmp_path / "pw").write_text("s3cret")
    monkeypatch.chdir(tmp_path)
    assert site.launch("--password-file", "pw")[::2] == (0, "") and read_status(site)[0]


def test_configured_log_and_state_are_used(site, tmp_path, monkeypatch):
    (tmp_path / "config").write_text(f"WEAVE_FLAGS=--db-prefix {tmp_path}/weave --log-file {tmp_path}/own.log")
    monkeypatch.setenv("WEAVE_CONFIG", str(tmp_path / "config"))
    assert site.launch(WEAVE_LOG_DIR="")[0] == 0 and (tmp_path / "own.log").read_text()
    site.weave("stop")
    monkeypatch.setenv("WEAVE_HTTP_ADDR", str(tmp_path / "run/weaver.sock"))
    assert find_db_prefix() == f"{tmp_path}/weave"


def test_address_stays_exposed_although_the_first_launch_failed(site):
    run("ip", "-n", site.host, "link", "add", "weave", "type", "bridge")
    run("ip", "-n", site.host, "address", "add", "10.32.0.9/12", "dev", "weave")
    assert "cannot assign requested address" in site.launch("--host=192.0.2.200")[2]
    assert site.launch()[0] == 0
    assert json.loads(site.weave("report")[1])["Exposure"]["Found"] == ["10.32.0.9/12"]


@pytest.mark.parametrize("password", ["", "s3cret"])
@pytest.mark.parametrize("flags", [["--replace"], []])
def test_launch_names_what_was_set_during_a_rollback(site, flags, password):
    earlier = dict(assignment.split("=", 1) for assignment in list_build_variables(require_release(LATEST_RELEASE)))
    assert site.launch(WEAVE_PASSWORD=password, WEAVE_PASSWORD_OPTIONAL="" if password else "1")[0] == 0
    site.weave("stop")
    assert site.launch("--conn-limit=7", "127.0.0.8", WEAVE_PASSWORD=password * 2, **earlier)[0] == 0
    if not flags:
        site.weave("stop")
    expected = ["the password differs from that of the previous start"] if password else []
    expected += ["--conn-limit was 7 and is now 1024", "the list of peers was 127.0.0.8 and is now 127.0.0.9"]
    errors = site.launch(*flags, "127.0.0.9", WEAVE_PASSWORD=password)[2]
    assert errors.splitlines() == [f"WARNING: {line}." for line in expected]
    logged = re.findall("Changed since the previous start: (.*)", (site.directory / "log/weaver.log").read_text())
    assert logged[-len(expected) :] == expected


def test_failed_launch_leaves_the_previous_start_known(site):
    assert site.launch(WEAVE_PASSWORD="s3cret")[0] == 0
    site.weave("stop")
    assert "exited during its start" in site.launch("--weave-bridge=lo", WEAVE_PASSWORD="s3cret")[2]
    assert site.launch(WEAVE_PASSWORD="s3cret")[::2] == (0, "")


def test_replace_with_another_state_leaves_the_running_router_alone(site):
    pid = int(site.launch(WEAVE_PASSWORD="s3cret")[1])
    code, _, errors = site.launch("--replace", f"--db-prefix={site.directory}/other")
    pid_file = site.directory / "run/weaver.pid"
    recorded = int(pid_file.read_text())
    # The fixture must be able to stop the router in any case.
    pid_file.write_text(str(pid))
    assert (code, recorded) == (1, pid) and "--db-prefix" in errors
    assert not list(site.directory.glob("other*"))


def test_value_that_is_ambiguous_in_the_log_is_no_difference(site):
    for _ in range(3):
        assert site.launch("--nickname=hub port:3")[::2] == (0, "")
        site.weave("stop")


@pytest.mark.parametrize("keeps_peers", [False, True])
def test_upgrade_names_the_peers_that_it_drops(site, keeps_peers):
    earlier = dict(assignment.split("=", 1) for assignment in list_build_variables(require_release(LATEST_RELEASE)))
    peers = ("127.0.0.9:9", "127.0.0.8")
    assert site.launch(*peers, **earlier)[0] == 0
    site.weave("stop")
    warnings = [] if keeps_peers else ["WARNING: the list of peers was 127.0.0.8 127.0.0.9:9 and is now empty."]
    assert list_setting_warnings(site.launch(*(peers if keeps_peers else ()))) == warnings


@pytest.mark.parametrize("assignment", ["WEAVE_RUN_DIR=/run/other", "HAIRPIN_MODE=false"])
def test_configured_variable_of_other_commands_causes_a_warning(tmp_path, capsys, assignment):
    (tmp_path / "config").write_text(assignment)
    RouterCommand([], {"WEAVE_CONFIG": str(tmp_path / "config")}, tmp_path)
    assert f"{assignment.partition('=')[0]} has no effect in" in capsys.readouterr().err
