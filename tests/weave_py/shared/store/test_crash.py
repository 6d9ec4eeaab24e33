"""The store survives a crash at any moment, and a full disk.

A crash is SIGKILL to a child process, which reports each completed commit through a pipe. A full disk is a small tmpfs
in a private mount namespace.
"""

import contextlib
import os
import random
import signal
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from lab.net import load_factor
from tests.disks import fill, small_disk
from tests.effort import effort
from tests.weave_py.shared.store.changes import change, check, store_exposure
from weave_py.shared.store import weave_net
from weave_py.shared.store.store import Store, StoredExposure, StoreError
from weave_py.shared.store.weave_net import WeaveNetState

KILLS = effort(200, 60)


def write_until_killed(prefix: str, begun: int, named: int, answers: int) -> None:
    """Commit addresses in one thread, names and exposure in another, and report each commit, until killed."""
    store = Store(prefix)
    os.write(answers, b"open 0\n")

    def addresses() -> None:
        count = begun
        while True:
            count += 1
            store.commit_addresses(*change(count))
            os.write(answers, b"ring %d\n" % count)

    threading.Thread(target=addresses, daemon=True).start()
    number = named
    while True:
        number += 1
        store.add_name(f"host{number}.weave.local.", str(number), "10.32.0.1")
        os.write(answers, b"name %d\n" % number)


def fork_worker(work: Callable[[int], None]) -> tuple[int, int]:
    """Fork a process that works with the write end of a pipe; returns its pid and the read end."""
    reading, writing = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            os.close(reading)
            work(writing)
        finally:
            os._exit(1)
    os.close(writing)
    return pid, reading


@pytest.mark.release
def test_sigkill_at_any_moment_loses_no_commit(tmp_path: Path) -> None:
    prefix = str(tmp_path / "weave")
    rng = random.Random(20)
    count, named, changes, opened = 0, 0, 0, 0
    for _ in range(KILLS):
        pid, reading = fork_worker(partial(write_until_killed, prefix, count, named))
        time.sleep(rng.uniform(0, 0.08 * load_factor()))
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        with open(reading, "rb") as pipe:
            answered = {
                kind: int(number) for kind, number in (line.split() for line in pipe.read().decode().splitlines())
            }
        opened += answered.pop("open", 1)
        store = Store(prefix)
        before, count = count, check(store, answered)
        named = len(store.names())
        changes += count - before
        store.close()
    # Most processes were killed while they were under load.
    assert KILLS - opened > KILLS / 2 and changes > KILLS


def exit_at_call(monkeypatch: pytest.MonkeyPatch, name: str, call: int) -> None:
    """Make this process exit at the n-th call of a function of `os`."""
    real, left = getattr(os, name), [call]

    def deadly(*arguments: object, **options: object) -> object:
        left[0] -= 1
        if left[0] < 0:
            os._exit(77)
        return real(*arguments, **options)

    monkeypatch.setattr(os, name, deadly)


@pytest.mark.release
@pytest.mark.parametrize("name", ["rename", "fsync", "unlink"])
def test_crash_while_moving_a_damaged_file_still_records_the_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """Wherever the crash happens, the next start must not look like a first start."""
    died = 0
    for call in range(6):
        prefix = str(tmp_path / str(call) / "weave")
        store = Store(prefix)
        store.commit_addresses(*change(1))
        path, log = Path(f"{prefix}data.sqlite"), Path(f"{prefix}data.sqlite-wal")
        committed = log.read_bytes()
        store.close()
        path.write_bytes(b"damaged")
        log.write_bytes(committed[:-1])
        weave_net.write(f"{prefix}data.db", WeaveNetState(ring=None, direct_peers=("older",)))

        def work(answers: int, prefix: str = prefix, call: int = call) -> None:
            exit_at_call(monkeypatch, name, call)
            Store(prefix)
            os._exit(0)

        pid, reading = fork_worker(work)
        os.close(reading)
        died += os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 77
        store = Store(prefix)
        assert store.lost is not None and ".damaged-" in store.lost
        assert (store.ring(), store.direct_peers(), store.imported) == (None, [], None)
        (saved_log,) = path.parent.glob("*.damaged-*-wal")
        assert saved_log.read_bytes() == committed[:-1]
        store.close()
        # The record of the loss survives further starts.
        store = Store(prefix)
        assert store.lost is not None
        store.clear_lost()
        store.close()
        store = Store(prefix)
        assert store.lost is None
        store.close()
    assert died or name == "unlink"


@pytest.mark.release
@pytest.mark.parametrize("name", ["rename", "fsync", "unlink", "link"])
def test_crash_during_hand_back_keeps_the_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """Whichever of the two files is used afterwards has the same state."""
    for call in range(4):
        prefix = str(tmp_path / str(call) / "weave")
        os.makedirs(tmp_path / str(call))
        weave_net.write(f"{prefix}data.db", WeaveNetState(direct_peers=("first",)))
        store = Store(prefix)
        assert store.imported == f"{prefix}data.db"
        store.set_direct_peers(["second"])
        store.close()

        def work(answers: int, prefix: str = prefix, call: int = call) -> None:
            store = Store(prefix)
            exit_at_call(monkeypatch, name, call)
            store.hand_back()
            os._exit(0)

        pid, reading = fork_worker(work)
        os.close(reading)
        os.waitpid(pid, 0)
        assert weave_net.read(f"{prefix}data.db").direct_peers in (("first",), ("second",))
        store = Store(prefix)
        assert store.direct_peers() == ["second"]
        store.close()


FULL = """
    import os, sys
    from pathlib import Path
    from tests.weave_py.shared.store.changes import change, check
    from weave_py.shared.store.store import Store, StoreError

    prefix = sys.argv[1] + "/weave"
    store = Store(prefix)
    count = 0
    for _ in range(10):
        count += 1
        store.commit_addresses(*change(count))
    ballast = Path(sys.argv[1] + "/ballast")
    refused = []
    for round in range(3):
        with ballast.open("wb", buffering=0) as file:
            try:
                while True:
                    file.write(bytes(4096))
            except OSError:
                pass
        answered = count
        try:
            for _ in range(5000):
                count += 1
                store.commit_addresses(*change(count))
                answered = count
        except StoreError as error:
            refused.append(str(error))
        count = answered
        # Every write fails with an error; the existing state stays readable and complete.
        assert check(store, {"ring": count}) == count
        if round == 1:
            store.close()
            store = Store(prefix)
            assert check(store, {"ring": count}) == count
        ballast.unlink(missing_ok=True)
        count += 1
        store.commit_addresses(*change(count))
        assert check(store, {"ring": count}) == count
    # After a power cut there is a log and no index of it.
    import shutil
    os.mkdir(sys.argv[1] + "/cut")
    for suffix in ("data.sqlite", "data.sqlite-wal"):
        shutil.copy(prefix + suffix, sys.argv[1] + "/cut/weave" + suffix)
    with ballast.open("wb", buffering=0) as file:
        try:
            while True:
                file.write(bytes(4096))
        except OSError:
            pass
    again = Store(sys.argv[1] + "/cut/weave")
    assert check(again, {"ring": count}) == count
    assert again.file.query_unlocked("SELECT 1 FROM facts")
    ballast.unlink()
    again.commit_addresses(*change(count + 1))
    again.close()
    assert check(Store(sys.argv[1] + "/cut/weave"), {"ring": count + 1}) == count + 1
    print("\\n".join(refused))
"""


@pytest.mark.release
def test_full_disk_fails_writes_and_keeps_the_state(tmp_path: Path) -> None:
    script = f'mount -t tmpfs -o size=12m none {tmp_path} && exec {sys.executable} -c "$0" {tmp_path}'
    done = subprocess.run(
        ["unshare", "-m", "sh", "-c", script, textwrap.dedent(FULL)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    lines = done.stdout.splitlines()
    assert len(lines) == 3
    for line in lines:
        assert line.startswith(f"unable to write {tmp_path}/weavedata.sqlite: no space left on the disk"), line
        assert "nothing was changed" not in line, "a change of names takes effect all the same"


@pytest.mark.root
def test_broken_log_is_detected_on_a_full_disk(tmp_path):
    with contextlib.closing(Store(f"{tmp_path}/weave")) as store, small_disk(tmp_path / "small") as disk:
        for count in range(1, 10):
            store.commit_addresses(*change(count))
        log = bytearray((tmp_path / "weavedata.sqlite-wal").read_bytes())
        log[len(log) // 2] ^= 1
        (disk / "weavedata.sqlite-wal").write_bytes(log)
        (disk / "weavedata.sqlite").write_bytes((tmp_path / "weavedata.sqlite").read_bytes())
        fill(disk / "ballast")
        with pytest.raises(StoreError, match="no space left on the disk"):
            Store(f"{disk}/weave")
        (disk / "ballast").unlink()
        with contextlib.closing(Store(f"{disk}/weave")) as successor:
            assert successor.lost is not None and successor.ring() is None


def test_unwritable_file_is_reported(tmp_path: Path) -> None:
    prefix = f"{tmp_path}/weave"
    store = Store(prefix)
    store_exposure(store, "10.32.0.1/12", True)
    store.close()
    script = (
        f'mount --bind {tmp_path} {tmp_path} && mount -o remount,ro,bind {tmp_path} && exec {sys.executable} -c "$0"'
    )
    code = f"from weave_py.shared.store.store import Store; Store({prefix!r})"
    done = subprocess.run(["unshare", "-m", "sh", "-c", script, code], capture_output=True, text=True, check=False)
    assert done.stderr.splitlines()[-1].endswith(f"unable to open {prefix}data.sqlite: read-only file system")
    store = Store(prefix)
    assert store.exposed() == [StoredExposure("10.32.0.1/12", True)]
    store.close()
    with pytest.raises(StoreError):
        store.names()


@pytest.mark.root
def test_backup_that_fails_on_a_full_disk_leaves_no_file(tmp_path: Path) -> None:
    with small_disk(tmp_path / "small") as disk, contextlib.closing(Store(f"{disk}/weave")) as store:
        fill(disk / "ballast")
        with pytest.raises(StoreError, match="no space left"):
            store.forget_addresses("removed")
        assert not list(disk.glob("*.removed*"))
