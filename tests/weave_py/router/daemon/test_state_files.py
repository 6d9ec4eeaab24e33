"""A reset removes the router's own files, and no others."""

import pytest

from weave_py.router.daemon.reset import remove_state_files

OURS = ("", "-wal", "-shm", ".passwords", ".removed", ".10.32.0.0-12.1", ".0a0000000001")
OURS += (".damaged-20260101T000000Z", ".damaged-20260101T000000Z.1-wal")
BACKUPS = (".damaged-copy", ".bak", ".bak-wal", "-backup", ".gz", ".1")
BACKUPS += (".2026-12-01", ".20261201", ".202612011530", ".261201153000.1")


@pytest.mark.parametrize("prefix", ["weave", "", "/weave", "[a]"])
def test_backups_beside_the_state_file_are_kept(tmp_path, prefix):
    state = f"{prefix.lstrip('/')}data.sqlite"
    for suffix in (*OURS, *BACKUPS):
        (tmp_path / f"{state}{suffix}").touch()
    assert len(remove_state_files(f"{tmp_path}/{prefix}")) == len(OURS)
    assert {path.name for path in tmp_path.iterdir()} == {state + suffix for suffix in BACKUPS}
