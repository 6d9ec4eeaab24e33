"""`weave setup-systemd` in a directory that stands for a host. tests/matrix/test_systemd.py runs it under systemd."""

import os
import shutil
import stat
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.disks import small_disk
from weave_py.cli import setup_systemd
from weave_py.cli.setup_systemd import install_files, remove_files
from weave_py.shared.config.settings import Settings, SettingsError
from weave_py.shared.console.client import CliError

PROGRAM = Path("/opt/pipx/venvs/weave-py/bin/weaver")
SERVICE, SETTINGS = "etc/systemd/system/weave.service", "etc/default/weave"


def install(root: Path, program: Path = PROGRAM) -> list[str]:
    return list(install_files(root, program))


def read_files(root: Path) -> dict[str, str]:
    return {str(path.relative_to(root)): path.read_text() for path in root.rglob("*") if path.is_file()}


def write_file(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def test_installation_is_idempotent_and_removal_leaves_no_file(tmp_path: Path) -> None:
    changes, files = install(tmp_path), read_files(tmp_path)
    assert sorted(changes) == sorted(f"wrote {tmp_path / name}" for name in files)
    assert {SERVICE, SETTINGS, "etc/systemd/system/weave-docker.socket", "usr/local/share/man/man1/weave.1"} < {*files}
    assert "setup-systemd" in files["usr/local/share/bash-completion/completions/weave"]
    assert f"\nExecStart={PROGRAM} --" in files[SERVICE]
    assert not [line for line in files[SETTINGS].splitlines() if line[:1] not in ("", "#")], "no example is dialled"
    assert install(tmp_path) == []
    assert len(list(remove_files(tmp_path))) == len(files)
    assert read_files(tmp_path) == {}
    assert list(remove_files(tmp_path)) == []


def test_package_replaces_the_files_of_a_wheel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(tmp_path)
    write_file(tmp_path / SERVICE, "edited")
    link = tmp_path / "etc/systemd/system/multi-user.target.wants/weave.service"
    link.parent.mkdir()
    link.symlink_to(tmp_path / SERVICE)
    monkeypatch.setattr(sys, "executable", "/usr/lib/weave-py/bin/python3")
    install(tmp_path)
    assert link.readlink() == Path("/usr/lib/systemd/system/weave.service")
    link.unlink()
    assert read_files(tmp_path).keys() == {SETTINGS, f"{SERVICE}.~1~"}
    assert install(tmp_path) == []


def test_service_is_installed_without_completion_if_usr_is_read_only(tmp_path: Path) -> None:
    with small_disk(tmp_path / "usr") as usr:
        subprocess.run(["mount", "-o", "remount,ro", usr], check=True)
        assert f"skipped {usr}/local/share/man/man1/weave.1: Read-only file system" in install(tmp_path)
        assert {SERVICE, SETTINGS} < read_files(tmp_path).keys()
        assert list(remove_files(tmp_path))
        assert read_files(tmp_path) == {}


def test_service_is_removed_although_usr_has_become_read_only(tmp_path: Path) -> None:
    with small_disk(tmp_path / "usr") as usr:
        install(tmp_path)
        subprocess.run(["mount", "-o", "remount,ro", usr], check=True)
        assert f"skipped {usr}/local/share/man/man1/weave.1: Read-only file system" in list(remove_files(tmp_path))
        assert {SERVICE, SETTINGS}.isdisjoint(read_files(tmp_path))


def test_only_the_environment_file_is_private_under_a_strict_umask(tmp_path: Path) -> None:
    previous = os.umask(0o077)
    try:
        install(tmp_path)
    finally:
        os.umask(previous)
    assert [path for path in tmp_path.rglob("*") if not path.stat().st_mode & stat.S_IROTH] == [tmp_path / SETTINGS]


@pytest.mark.parametrize("name", [SETTINGS, "etc/sysconfig/weave"])
def test_environment_file_of_the_user_is_kept_and_not_shadowed(tmp_path: Path, name: str) -> None:
    (tmp_path / "etc/sysconfig").mkdir(parents=True)
    write_file(tmp_path / name, "WEAVE_PASSWORD=secret\n")
    install(tmp_path)
    assert list(tmp_path.glob("etc/*/weave")) == [tmp_path / name]
    assert f"kept {tmp_path / name}: it has your settings" in list(remove_files(tmp_path))
    assert read_files(tmp_path) == {name: "WEAVE_PASSWORD=secret\n"}


def test_unchanged_unit_is_replaced_without_a_backup(tmp_path: Path) -> None:
    install(tmp_path, Path("/opt/weave/bin/weaver"))
    units = tmp_path / SERVICE, (tmp_path / SERVICE).with_name("weave-exit.service")
    assert install(tmp_path) == [f"wrote {unit}" for unit in units]


def test_foreign_and_edited_units_are_never_lost(tmp_path: Path) -> None:
    write_file(tmp_path / SERVICE, "# Weave Net's\n")
    assert list(remove_files(tmp_path)) == [f"kept {tmp_path / SERVICE}: this command did not write it"]
    assert f"kept your weave.service as {tmp_path / SERVICE}.~1~" in "".join(install(tmp_path))
    edited = (tmp_path / SERVICE).read_text().replace("RestartSec=2", "RestartSec=9")
    write_file(tmp_path / SERVICE, edited)
    list(remove_files(tmp_path))
    assert read_files(tmp_path) == {f"{SERVICE}.~1~": "# Weave Net's\n", f"{SERVICE}.~2~": edited}


def test_masked_unit_is_refused_before_any_change(tmp_path: Path) -> None:
    (tmp_path / SERVICE).parent.mkdir(parents=True)
    (tmp_path / SERVICE).symlink_to(os.devnull)
    with pytest.raises(CliError, match=r"systemctl unmask weave\.service"):
        install(tmp_path)
    assert read_files(tmp_path) == {}


@pytest.mark.parametrize("directory", ["/opt/it's", "/opt/$HOME", "/opt/a\nExecStartPre=b"])
def test_path_that_systemd_cannot_run_is_refused(tmp_path: Path, directory: str) -> None:
    with pytest.raises(CliError, match="without special characters"):
        install(tmp_path, Path(directory, "weaver"))


def test_installation_in_a_home_directory_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sysconfig, "get_path", lambda name: "/root/.local/pipx/venvs/weave-py/bin")
    with pytest.raises(CliError, match=r"since /root is hidden from it: .* PIPX_HOME=/opt/pipx"):
        setup_systemd.find_router()


@pytest.mark.release
@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="no systemd-analyze: apt-get install systemd")
@pytest.mark.parametrize("directory", ["bin", "my programs 100%n"])
def test_installed_units_pass_systemd_analyze(tmp_path: Path, directory: str) -> None:
    """It also checks that the programs exist."""
    for program in (tmp_path / directory / "weave", tmp_path / directory / "weaver"):
        write_file(program, "#!/bin/sh\n")
        program.chmod(0o755)
    install(tmp_path, program)
    command = ["systemd-analyze", "verify", "--man=no", *(tmp_path / SERVICE).parent.iterdir()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0 and "weave" not in done.stderr, done.stderr


def test_service_refuses_a_state_in_its_private_tmp(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (mounts := tmp_path / "mountinfo").write_text(
        "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n"
        "2 1 8:1 /var/tmp/systemd-private-0f-weave.service-Ab/tmp /var/tmp rw - ext4 /dev/sda1 rw\n"
        "3 2 8:1 /srv /var/tmp/bound rw - ext4 /dev/sda1 rw\n"
    )
    monkeypatch.setattr("weave_py.shared.systemd._MOUNTS", mounts)
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    (tmp_path / "link").symlink_to("/var/tmp")
    for prefix in ("/var/tmp/state/weave", f"{tmp_path}/link/"):
        with pytest.raises(SettingsError, match="deletes the service's /var/tmp"):
            Settings([f"--db-prefix={prefix}"])
    for prefix in ("/var/lib/weave/weave", "/var/tmp/bound/weave", "/var/tmp"):
        assert Settings([f"--db-prefix={prefix}"]).db_prefix == prefix
