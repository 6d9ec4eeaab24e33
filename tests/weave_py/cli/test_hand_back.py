"""`weave hand-back`."""

import contextlib
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.disks import fill, small_disk
from tests.namespaces import namespace, within
from tests.vectors import ROOT
from weave_py.cli import lifecycle, main
from weave_py.shared.store import weave_net
from weave_py.shared.store.store import Store

SAMPLE = ROOT / "api" / "boltdb-sample-host2.db"


def test_hand_back_writes_weave_nets_state_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    prefix = str(tmp_path / "weave")
    shutil.copy(SAMPLE, f"{prefix}data.db")
    Store(prefix).close()
    assert main.run(["hand-back", "--db-prefix", prefix]) == 0
    assert capsys.readouterr().out == f"{prefix}data.db\n"
    assert weave_net.read(f"{prefix}data.db") == weave_net.read(str(SAMPLE))


@pytest.mark.parametrize("state", ["enabled", "disabled"])
def test_stop_says_that_an_enabled_service_returns_at_the_next_boot(state, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(lifecycle, "run_systemctl", lambda *_, **__: state)
    monkeypatch.setattr(lifecycle, "uses_systemd", lambda: True)
    monkeypatch.setattr(lifecycle, "stop_router", lambda: None)
    monkeypatch.setattr(lifecycle, "find_db_prefix", lambda: f"{tmp_path}/weave")
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    assert main.run(["stop"]) == 0
    assert ("'systemctl disable weave-docker.socket weave.service'" in capsys.readouterr().err) == (state == "enabled")


@pytest.mark.root
@pytest.mark.parametrize(
    ("command", "configured", "changes"),
    [
        ("hand-back", "weave", ["stop", "disable"]),
        ("stop --hand-back", "weave", ["stop", "disable"]),
        ("hand-back", "other", []),
        ("hand-back --schema 1", "weave", []),
    ],
)
def test_hand_back_of_the_hosts_state_stops_and_disables_the_units(command, configured, changes, tmp_path, monkeypatch):
    shutil.copy(SAMPLE, tmp_path / "weavedata.db")
    systemctl = Mock(side_effect=lambda verb, *_, **__: {"is-enabled": "enabled", "is-active": "active"}.get(verb, ""))
    monkeypatch.setattr(lifecycle, "run_systemctl", systemctl)
    monkeypatch.setattr(lifecycle, "SYSTEMD_RUN_DIR", tmp_path)
    monkeypatch.setattr(lifecycle, "DEFAULT_RUN_DIRECTORY", lifecycle.get_run_directory())
    monkeypatch.setattr(lifecycle, "find_db_prefix", lambda: f"{tmp_path}/{configured}")
    monkeypatch.delenv("WEAVE_CONFIG", raising=False)
    with namespace() as place:
        assert within(place, lambda: main.run([*command.split(), f"--db-prefix={tmp_path}/weave"])) == 0
    units = ("weave-docker.socket", "weave.service")
    assert [call.args[0] for call in systemctl.mock_calls if call.args[1:] == units] == changes


def test_hand_back_with_schema_makes_a_backup_first(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    prefix = str(tmp_path / "weave")
    store = Store(prefix)
    store.set_direct_peers(["10.0.0.2"])
    store.add_name("db.weave.local.", "db", "10.32.0.2")
    store.close()
    assert main.run(["hand-back", f"--db-prefix={prefix}", "--schema", "1"]) == 0
    output, errors = capsys.readouterr()
    assert output == f"{prefix}data.sqlite\n" and errors.endswith(f" is kept as {prefix}data.sqlite.schema-2\n")
    shutil.copy(errors.split()[-1], tmp_path / "restoreddata.sqlite")
    with contextlib.closing(Store(f"{tmp_path}/restored")) as restored:
        assert restored.names() == [("db.weave.local.", "db", "10.32.0.2")]
    assert main.run(["hand-back", f"--db-prefix={prefix}", "--schema", "9"]) == 1
    assert capsys.readouterr().err == f"there is no schema 9: {prefix}data.sqlite has 2, the first is 1\n"


def test_hand_back_is_refused_while_a_router_runs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    prefix = str(tmp_path / "weave")
    store = Store(prefix)
    assert main.run(["hand-back", "--db-prefix", prefix]) == 1
    assert "is in use by another router (pid " in capsys.readouterr().err
    store.close()


@pytest.mark.parametrize("command", ["hand-back", "hand-back --schema=1", "stop --hand-back"])
def test_mistyped_prefix_is_refused_before_anything_changes(command, tmp_path, capsys, monkeypatch) -> None:
    monkeypatch.setattr(lifecycle, "check_stoppable", lambda: None)
    monkeypatch.setattr("weave_py.cli.hand_back._begin_host_rollback", lambda: pytest.fail("the host is changed"))
    assert main.run([*command.split(), f"--db-prefix={tmp_path}/waeve"]) == 1
    assert capsys.readouterr().err.startswith(f"found no state at {tmp_path}/waevedata.sqlite: ")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("arguments", [["FILE"], ["--schema", "one"]])
def test_invalid_arguments_print_the_usage(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["hand-back", *arguments]) == 1
    assert "Usage: weave hand-back [--db-prefix" in capsys.readouterr().err


def test_hand_back_uses_the_configured_prefix(tmp_path, monkeypatch, capsys):
    (tmp_path / "config").write_text(f"WEAVE_FLAGS=--db-prefix {tmp_path}/own")
    monkeypatch.setenv("WEAVE_CONFIG", str(tmp_path / "config"))
    monkeypatch.setenv("WEAVE_HTTP_ADDR", str(tmp_path / "no.sock"))
    assert main.run(["hand-back", "--schema=9"]) == 1
    assert f"{tmp_path}/owndata.sqlite" in capsys.readouterr().err


@pytest.mark.release
def test_full_disk_is_refused_before_the_router_stops(site):
    with small_disk(site.directory / "disk") as disk:
        prefix = f"--db-prefix={disk}/weave"
        assert site.launch(prefix)[0] == 0
        try:
            fill(disk / "ballast")
            code, _, errors = site.weave("stop", "--hand-back", prefix)
            assert code == 1 and "No space left" in errors
            assert site.weave("status")[0] == 0
            (disk / "ballast").unlink()
            assert site.weave("stop", "--hand-back", prefix)[0] == 0
            assert (disk / "weavedata.db").exists()
        finally:
            site.weave("stop")
