"""`weave reset` with a router that answers only some requests. Its effects on the host are mocked."""

from unittest.mock import Mock

import pytest

from tests.weave_py.cli.fake_router import FakeRouter, served
from weave_py.cli import reset
from weave_py.shared.console.client import CliError


def test_router_without_a_report_is_removed_with_a_warning(tmp_path, monkeypatch, capsys):
    router, host = FakeRouter(off={"report"}), Mock()
    for name in ("lifecycle", "find_bridge", "run_as_root", "_remove_state"):
        monkeypatch.setattr(reset, name, getattr(host, name))
    with served(router, tmp_path / "socket") as address:
        monkeypatch.setenv("WEAVE_HTTP_ADDR", address)
        assert reset.reset() == 0
    assert router.requests == ["DELETE /peer"]
    assert host.lifecycle.stop_router.called
    (warning,) = capsys.readouterr().err.splitlines()
    assert warning.startswith("unable to read the router's report") and warning.endswith("remove them by hand")


def test_forced_reset_stops_the_units_that_would_start_a_router(tmp_path, monkeypatch):
    host = Mock(**{"is_router_running.return_value": False, "lifecycle.is_unit_active.return_value": False})
    for name in ("lifecycle", "find_bridge", "run_as_root", "_remove_state", "is_router_running"):
        monkeypatch.setattr(reset, name, getattr(host, name))
    assert reset.reset(force=True, db_prefix=f"{tmp_path}/") == 0
    host.run_as_root.assert_any_call(host.lifecycle.stop_units)


def test_prefix_of_another_state_is_refused_before_anything_changes(tmp_path, monkeypatch):
    (state := tmp_path / "weavedata.sqlite").touch()
    host = Mock(**{"fetch_report.return_value": {"State": {"Path": str(state)}}})
    for name in ("lifecycle", "run_as_root", "_remove_state", "is_router_running", "fetch_report", "call_router"):
        monkeypatch.setattr(reset, name, getattr(host, name))
    with pytest.raises(CliError, match="leave out --db-prefix"):
        reset.reset(db_prefix=f"{tmp_path}/other")
    assert not host.call_router.called
    assert reset.reset(db_prefix=f"{tmp_path}/./weave") == 0


@pytest.mark.parametrize("name", ["default", "other"])
def test_only_the_default_state_directory_is_removed(name, tmp_path, monkeypatch):
    monkeypatch.setenv("WEAVE_RUN_DIR", str(tmp_path / "run"))
    monkeypatch.setattr(reset, "_STATE_DIRECTORY", tmp_path / "default")
    monkeypatch.setattr(reset, "_WEAVE_NET_STATE_FILES", ())
    (directory := tmp_path / name).mkdir()
    (directory / "weavedata.sqlite").touch()
    reset._remove_state(f"{directory}/weave")
    assert list(tmp_path.rglob("*")) == ([] if name == "default" else [directory])
