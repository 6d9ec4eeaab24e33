"""Only the owner can open the files of the state, and every rename of one is written to the disk."""

import errno
import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from linux.files import write_atomically
from weave_py.policy.admitted import AdmittedPods
from weave_py.shared.store.passwords import PasswordFile
from weave_py.shared.store.store import Store


@pytest.fixture(autouse=True)
def permissive_umask() -> Iterator[None]:
    before = os.umask(0)
    yield
    os.umask(before)


def modes(directory: Path) -> dict[str, int]:
    return {path.name: path.stat().st_mode & 0o777 for path in directory.iterdir()}


def create_all_files(prefix: str) -> Store:
    """Create a damaged database, its successor, a copy, the passwords, and two files for Weave Net."""
    Store(prefix).close()
    Path(f"{prefix}data.sqlite").write_bytes(b"damaged")
    store = Store(prefix)
    store.clear_lost()
    store.file.copy("copy")
    PasswordFile(store.path, [b"old"]).keep([b"new"])
    store.hand_back()
    store.hand_back()
    return store


def test_new_files_are_private(tmp_path: Path) -> None:
    with closing(create_all_files(f"{tmp_path}/state/")):
        file_modes = modes(tmp_path / "state")
    assert {"data.sqlite-wal", "data.sqlite-shm", "data.sqlite.copy", "data.db.before", "data.lock"} < set(file_modes)
    assert set(file_modes.values()) == {0o600}
    assert modes(tmp_path) == {"state": 0o700}


def test_files_of_earlier_releases_become_private(tmp_path: Path) -> None:
    prefix = f"{tmp_path}/we[a]ve"
    create_all_files(prefix).close()
    # An open connection keeps the log and its index in place, as a crash does.
    with closing(sqlite3.connect(f"{prefix}data.sqlite")) as reader:
        reader.execute("SELECT * FROM facts").fetchall()
        for path in tmp_path.iterdir():
            path.chmod(0o664)
        with closing(Store(prefix)):
            assert set(modes(tmp_path).values()) == {0o600}


def test_database_behind_a_symbolic_link_becomes_private(tmp_path: Path) -> None:
    Store(f"{tmp_path}/disk/").close()
    (tmp_path / "disk/data.sqlite").chmod(0o644)
    (tmp_path / "data.sqlite").symlink_to("disk/data.sqlite")
    with closing(Store(f"{tmp_path}/")):
        assert set(modes(tmp_path / "disk").values()) == {0o600}


def test_other_files_and_targets_of_other_links_keep_their_mode(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    (tmp_path / "other").touch(0o644)
    (tmp_path / "weavedata.sqlite.link").symlink_to("other")
    Store(f"{tmp_path}/weave").close()
    assert modes(tmp_path)["other"] == 0o644
    assert tmp_path.stat().st_mode & 0o777 == 0o755


def test_mode_that_cannot_be_changed_is_reported_and_the_store_opens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: str, mode: int) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    (tmp_path / "data.sqlite.copy").touch(0o644)
    monkeypatch.setattr(os, "chmod", refuse)
    with closing(Store(f"{tmp_path}/")) as store:
        assert store.file.unprotected == [f"{tmp_path}/data.sqlite.copy (operation not permitted)"]


def test_file_of_admitted_pods_is_private(tmp_path: Path) -> None:
    (tmp_path / "admitted.new").touch(0o644)
    admitted = AdmittedPods(tmp_path / "admitted.json")
    admitted.changed = True
    admitted.save()
    assert modes(tmp_path) == {"admitted.json": 0o600}


def test_every_rename_is_followed_by_fsync_of_the_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    fsync, rename = os.fsync, os.rename

    def record_fsync(descriptor: int) -> None:
        fsync(descriptor)
        calls.append(os.readlink(f"/proc/self/fd/{descriptor}"))

    def record_rename(old: str, new: str) -> None:
        rename(old, new)
        calls.append("rename")

    monkeypatch.setattr(os, "fsync", record_fsync)
    monkeypatch.setattr(os, "rename", record_rename)
    monkeypatch.setattr(os, "replace", record_rename)
    create_all_files(f"{tmp_path}/").close()
    write_atomically(tmp_path / "public", b"content", 0o644)
    following = [calls[index + 1] for index, call in enumerate(calls) if call == "rename"]
    assert len(following) >= 7
    assert set(following) == {str(tmp_path)}
    assert modes(tmp_path)["public"] == 0o644
