"""Any damaged byte of the state file is found, and the file is set aside."""

import random
import shutil
import sqlite3
from collections import Counter
from pathlib import Path

import pytest

from mesh.base.names import PeerName
from tests.effort import effort
from tests.weave_py.shared.store.changes import change, check, store_exposure
from weave_py.shared.store import weave_net
from weave_py.shared.store.schema import OwnedCidrs
from weave_py.shared.store.store import Store, StoreError
from weave_py.shared.store.weave_net import WeaveNetState

TRIES = effort(300, 60)


def fill_store(prefix: str) -> tuple[object, ...]:
    """Fill a store with every kind of state; returns its content."""
    store = Store(prefix)
    store.set_peer_name(PeerName(0x0123_4567_89AB))
    store.set_direct_peers(["10.0.0.2"])
    store.commit_addresses(
        b"ring" * 3000, {f"container-{n}": OwnedCidrs(n % 2 == 0, (f"10.32.0.{n}/12",)) for n in range(100)}
    )
    for number in range(20):
        store.add_name(f"host{number}.weave.local.", "weave:extern", f"10.32.1.{number}")
    store_exposure(store, "10.32.0.1/12", True)
    held = content(store)
    store.close()
    return held


def content(store: Store) -> tuple[object, ...]:
    """The content of a store, except the list of peers, in which a wrong entry does no harm."""
    return store.peer_name(), store.ring(), store.owned(), store.names(), store.exposed()


def find_damaged_file(path: Path) -> Path:
    """The path to which a damaged file was moved."""
    (aside,) = (sibling for sibling in path.parent.glob(f"{path.name}.damaged-*") if not sibling.name.endswith("-wal"))
    return aside


@pytest.mark.parametrize(
    "spoil",
    [
        lambda path: path.write_bytes(b""),
        lambda path: path.write_bytes(b"not a database, not even nearly" * 100),
        lambda path: path.write_bytes(path.read_bytes()[:5000]),
        lambda path: path.write_bytes(path.read_bytes()[:4096]),
        lambda path: path.write_bytes(bytes(path.stat().st_size)),
    ],
    ids=["empty", "something else", "cut short", "one page", "zeros"],
)
def test_damaged_file_is_moved_aside(tmp_path: Path, spoil: object) -> None:
    prefix = str(tmp_path / "weave")
    fill_store(prefix)
    path = Path(f"{prefix}data.sqlite")
    assert callable(spoil)
    spoil(path)
    damaged = path.read_bytes()
    weave_net.write(f"{prefix}data.db", WeaveNetState(direct_peers=("what Weave Net once knew",)))
    store = Store(prefix)
    aside = find_damaged_file(path)
    assert aside.read_bytes() == damaged
    assert store.lost is not None and store.lost.startswith(f"{path} was damaged (")
    assert store.lost.endswith(f") and is now {aside}")
    assert content(store) == (None, None, {}, [], []) and store.direct_peers() == []
    store.commit_addresses(b"learned again", {})
    lost = store.lost
    store.close()

    store = Store(prefix)
    assert (store.lost, store.ring()) == (lost, b"learned again")
    with pytest.raises(StoreError, match=r"there is no state to hand back: .*damaged"):
        store.hand_back()
    store.clear_lost()
    assert store.lost is None
    store.close()
    store = Store(prefix)
    assert store.lost is None
    store.close()


def test_wal_is_moved_aside_with_its_damaged_file(tmp_path: Path) -> None:
    """Commits in the log that were not checkpointed yet may be all that can be recovered."""
    prefix = str(tmp_path / "weave")
    store = Store(prefix)
    store.commit_addresses(b"ring" * 3000, {})
    log = Path(f"{prefix}data.sqlite-wal").read_bytes()
    copy = tmp_path / "copy"
    copy.mkdir()
    (copy / "weavedata.sqlite").write_bytes(b"damaged")
    (copy / "weavedata.sqlite-wal").write_bytes(log)
    store.close()
    store = Store(str(copy / "weave"))
    (aside,) = copy.glob("weavedata.sqlite.damaged-*-wal")
    assert aside.read_bytes() == log
    assert store.lost is not None and store.ring() is None
    store.close()


def test_wal_without_its_database_is_moved_aside(tmp_path: Path) -> None:
    log = tmp_path / "weavedata.sqlite-wal"
    log.write_bytes(b"somebody removed the file alone")
    store = Store(str(tmp_path / "weave"))
    assert store.lost is not None and ".damaged-" in store.lost
    store.close()
    (aside,) = tmp_path.glob("weavedata.sqlite.damaged-*-wal")
    assert aside.read_bytes() == b"somebody removed the file alone"


def test_bit_flip_in_the_database_is_detected_or_harmless(tmp_path: Path) -> None:
    """Either the stored state is unchanged, or the damage is reported: wrong state is never used."""
    original = tmp_path / "original"
    held = fill_store(str(original / "weave"))
    rng = random.Random(4)
    size = (original / "weavedata.sqlite").stat().st_size
    # The first hundred bytes matter most; the others are chosen at random.
    offsets = [*range(100), *(rng.randrange(size) for _ in range(TRIES))]
    unchanged = lost = 0
    refused: list[str] = []
    for number, offset in enumerate(offsets):
        here = tmp_path / str(number)
        shutil.copytree(original, here)
        path = here / "weavedata.sqlite"
        bad = bytearray(path.read_bytes())
        bad[offset] ^= 1 << rng.randrange(8)
        path.write_bytes(bad)
        try:
            store = Store(str(here / "weave"))
        except StoreError as error:
            refused.append(str(error))
            assert path.read_bytes() == bad
            continue
        if store.lost is None:
            assert content(store) == held, f"byte {offset} is wrong and believed"
            unchanged += 1
        else:
            assert find_damaged_file(path).read_bytes() == bad
            lost += 1
        store.close()
        shutil.rmtree(here)
    assert lost > TRIES / 2 and unchanged
    # A later schema, or a format that only a later SQLite writes.
    assert all("data.sqlite" in line and "\n" not in line for line in refused)


def test_bit_flip_in_the_wal_is_detected_unless_in_the_last_commit(tmp_path: Path) -> None:
    """Only the last transaction may be lost without a report, because it might not have been acknowledged."""
    commits = 8
    original = tmp_path / "original"
    store = Store(str(tmp_path / "weave"))
    for count in range(1, commits + 1):
        store.commit_addresses(*change(count))
    original.mkdir()
    for suffix in ("data.sqlite", "data.sqlite-wal"):
        shutil.copy(f"{tmp_path}/weave{suffix}", f"{original}/weave{suffix}")
    store.close()
    size = (original / "weavedata.sqlite-wal").stat().st_size
    rng = random.Random(7)
    outcomes: Counter[str] = Counter()
    for offset in (*range(32), *(rng.randrange(size) for _ in range(TRIES))):
        here = tmp_path / str(offset)
        shutil.copytree(original, here, dirs_exist_ok=True)
        log = here / "weavedata.sqlite-wal"
        bad = bytearray(log.read_bytes())
        bad[offset] ^= 1 << rng.randrange(8)
        log.write_bytes(bad)
        store = Store(str(here / "weave"))
        if store.lost is None:
            outcomes[f"{check(store, {}) - commits}"] += 1
        else:
            assert log.with_name(f"{find_damaged_file(here / 'weavedata.sqlite').name}-wal").read_bytes() == bad
            outcomes["lost"] += 1
        store.close()
        shutil.rmtree(here)
    assert set(outcomes) <= {"0", "-1", "lost"}, outcomes
    assert outcomes["lost"] > TRIES / 2


def test_value_changed_with_a_tool_fails_its_checksum(tmp_path: Path) -> None:
    prefix = str(tmp_path / "weave")
    fill_store(prefix)
    with sqlite3.connect(f"{prefix}data.sqlite") as connection:
        connection.execute("UPDATE owned SET cidrs = '10.32.0.99/12' WHERE ident = 'container-7'")
    connection.close()
    store = Store(prefix)
    assert store.lost is not None and "a row of owned does not have its sum" in store.lost
    store.close()


def test_damage_to_an_open_store_is_reported(tmp_path: Path) -> None:
    """The ring is larger than SQLite's cache, so it must be read from the damaged file."""
    prefix = str(tmp_path / "weave")
    store = Store(prefix)
    store.commit_addresses(bytes(8 << 20), {})
    store.close()
    store = Store(prefix)
    path = Path(f"{prefix}data.sqlite")
    with path.open("r+b") as file:
        file.seek(4096)
        file.write(b"\xff" * (path.stat().st_size - 4096))
    with pytest.raises(StoreError, match=r"unable to read .*; the next start of the router moves the file aside"):
        store.ring()
    store.close()
    store = Store(prefix)
    assert store.lost is not None
    store.close()


def test_link_to_a_missing_database_is_refused_and_kept(tmp_path: Path) -> None:
    """The disk behind the link may not be mounted yet."""
    link = tmp_path / "data.sqlite"
    link.symlink_to("disk/data.sqlite")
    with pytest.raises(StoreError, match=r"link to .*disk/data\.sqlite, which is missing"):
        Store(f"{tmp_path}/")
    assert link.is_symlink()


def test_broken_wal_behind_a_symbolic_link_is_detected(tmp_path: Path) -> None:
    store = Store(f"{tmp_path}/running/")
    for count in range(1, 9):
        store.commit_addresses(*change(count))
    log = shutil.copytree(tmp_path / "running", tmp_path / "disk") / "data.sqlite-wal"
    store.close()
    content = bytearray(log.read_bytes())
    content[len(content) // 3] ^= 1
    log.write_bytes(content)
    (tmp_path / "data.sqlite").symlink_to("disk/data.sqlite")
    store = Store(f"{tmp_path}/")
    store.close()
    assert "broken in the middle" in str(store.lost)


def test_opening_removes_an_unfinished_file_but_no_backup(tmp_path: Path) -> None:
    for suffix in ("new", "new-journal", "newest", "new-range"):
        (tmp_path / f"data.sqlite.{suffix}").touch()
    Store(f"{tmp_path}/").close()
    assert {path.suffix for path in tmp_path.glob("data.sqlite.*")} == {".newest", ".new-range"}
