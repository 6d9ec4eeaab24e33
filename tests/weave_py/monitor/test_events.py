"""Events: what changes make of two states, and the table that keeps them."""

import sqlite3
import threading
import time
from pathlib import Path

import pytest

from mesh.base.names import PeerName
from tests.disks import fill, small_disk
from tests.weave_py.monitor.made_up import MadeUp
from weave_py.cli import events as command
from weave_py.cli.client import CliError
from weave_py.daemon.monitor.journal import merge_events, query_nodes
from weave_py.monitor.changes import diff_membership, diff_states
from weave_py.store import events
from weave_py.store.events import Events, Row
from weave_py.store.schema import damage, version
from weave_py.store.store import Store, StoreError

NOW = 1_800_000_000.0
UP = ("established", "fastdp", "", 1376, "", "10.0.0.2:6783")
SLOW = ("established", "sleeve", "no fastdp: path MTU 1300 < 1426", 1250, "", "10.0.0.2:6783")


def texts(before: dict, after: dict) -> list[tuple[str, str, str]]:
    return [(row.kind, row.peer, row.text) for row in diff_states(before, after, NOW)]


def test_links() -> None:
    assert texts({}, {"link:b": UP}) == [("link", "b", "link up, in the kernel")]
    reason = "path changed: in user space: no fastdp: path MTU 1300 < 1426"
    assert texts({"link:b": UP}, {"link:b": SLOW}) == [("path", "b", reason)]
    assert texts({"link:b": UP}, {"link:b": (*UP[:3], 1400, *UP[4:])}) == [("mtu", "b", "MTU 1376 became 1400")]
    assert texts({"link:b": UP}, {"link:b": UP}) == []
    call = {"call:10.0.0.2:6783": ("failed", "dial tcp :0->10.0.0.2:6783: connect: connection refused")}
    assert texts({"link:b": UP}, call) == [("link", "b", "link down: connection refused")]


def test_a_link_that_was_down_between_two_looks():
    down, up = diff_states({"link:b": UP}, {"link:b": UP}, NOW, {"b": "timed out waiting for UDP heartbeat"})
    assert (down.text, up.text) == ("link down: timed out waiting for UDP heartbeat", "link up, in the kernel")
    assert down.before == up.after != down.after == up.before


def test_what_is_no_link() -> None:
    finding = {"finding:1": ("error", "ports", "port 6784 is taken", "stop the other", "")}
    assert texts({}, finding) == [("finding", "", "ports: port 6784 is taken; remedy: stop the other")]
    assert texts(finding, {}) == [("finding", "", "no longer ports: port 6784 is taken")]
    spaces = [{"space": ("10.32.0.0/12", owned, 3, "")} for owned in (100, 50)]
    assert texts(*spaces) == [("ring", "", "owns 50 addresses of 10.32.0.0/12, before 100")]
    rows = diff_membership({PeerName(1): "one"}, {PeerName(2): "two"}, NOW)
    assert [row.text for row in rows] == ["two joined the mesh", "one left the mesh"]


def quiet(store: Store) -> None:
    """As if the last commit were long ago."""
    store.file.written = time.monotonic() - 60


def test_the_table_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "KEPT", 10)
    store = Store(f"{tmp_path}/")
    table = Events(store.file)
    assert table.read(0, 100) == []
    for number in range(25):
        quiet(store)
        assert table.add([Row(NOW + number, "link", "b", str(number))], NOW + number)
    assert [row.text for row in table.read(0, 100)] == [str(number) for number in range(15, 25)]
    assert [row.text for row in table.read(NOW + 22, 100)] == ["22", "23", "24"]
    assert [row.text for row in table.read(0, 2)] == ["23", "24"]
    quiet(store)
    table.add([Row(NOW + events.KEPT_S + 23.5, "link", "b", "new")], NOW + events.KEPT_S + 23.5)
    assert [row.text for row in table.read(0, 100)] == ["24", "new"]
    store.close()


def test_a_file_from_before_and_back(tmp_path: Path) -> None:
    """A file of schema 2 gets the table, and is still one of schema 2 for who does not know it."""
    prefix = f"{tmp_path}/"
    store = Store(prefix)
    store.set_direct_peers(["10.0.0.1"])
    store.close()
    with sqlite3.connect(f"{prefix}data.sqlite") as before:
        assert not before.execute("SELECT 1 FROM sqlite_master WHERE name = 'events'").fetchall()
    store = Store(prefix)
    quiet(store)
    Events(store.file).add([Row(NOW, "link", "b", "up")], NOW)
    store.close()
    with sqlite3.connect(f"{prefix}data.sqlite") as after:
        assert version(after) == 2
        assert damage(after, 2) is None
    store = Store(prefix)
    assert store.lost is None
    assert store.direct_peers() == ["10.0.0.1"]
    assert [row.text for row in Events(store.file).read(0, 9)] == ["up"]
    store.close()


def test_events_wait_for_what_matters(tmp_path: Path) -> None:
    store = Store(f"{tmp_path}/")
    table = Events(store.file)
    store.set_direct_peers(["10.0.0.1"])
    assert not table.add([Row(NOW, "link", "b", "up")], NOW)
    quiet(store)
    assert table.add([Row(NOW, "link", "b", "up")], NOW)
    # Who reads many events holds up no commit.
    with store.file.transaction():
        found: list[Row] = []
        reader = threading.Thread(target=lambda: found.extend(table.read(0, 9)))
        reader.start()
        reader.join(30)
    assert [row.text for row in found] == ["up"]
    store.close()


def test_the_last_space_is_not_for_events(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk") as disk:
        store = Store(f"{disk}/")
        quiet(store)
        fill(disk / "ballast")
        with pytest.raises(StoreError, match="too little space"):
            Events(store.file).add([Row(NOW, "link", "b", "up")], NOW)
        store.close()


async def test_clock_differences_are_taken_out() -> None:
    """Of three nodes one is two minutes ahead; what happened on it comes in its place, and at the time of who asks."""
    made = MadeUp(3)
    one, two, three = made.peers
    made.ahead = {two: 120.0}
    at = time.time() - 600
    made.events = {
        name: [Row(at + late + made.ahead.get(name, 0.0), "link", "", text)]
        for name, late, text in ((one, 0, "first"), (two, 10, "second"), (three, 20, "third"))
    }
    rows, silent = merge_events(str, *await query_nodes(lambda name: made.query(name, "events", {}), made.peers))
    assert silent == []
    assert [row["Text"] for row in rows] == ["first", "second", "third"]
    assert [round(row["At"] - at) for row in rows] == [0, 10, 20]


def test_following_says_everything_once(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    """Answers overlap, and times differ a little from one to the next."""
    rows = [
        {"At": NOW + number, "Node": "b", "NickName": "two", "Kind": "link", "Peer": "", "Text": f"event {number}"}
        for number in range(5)
    ]
    answers = iter([rows[:3], [{**row, "At": row["At"] + 0.01} for row in rows[1:4]], rows[2:], [rows[4]]])
    monkeypatch.setattr(command, "_ask", lambda seconds, nodes: {"Events": next(answers), "Silent": ["c"]})
    monkeypatch.setattr(command, "_AGAIN_S", 0)
    with pytest.raises(StopIteration):
        command.events(["-f", "--since", "1h30m"])
    said = capsys.readouterr()
    assert [line.split("  ")[-1] for line in said.out.splitlines()] == [f"event {number}" for number in range(5)]
    assert said.err == "no answer from c\n"


def test_since_is_a_duration() -> None:
    with pytest.raises(CliError, match="'yesterday' is no duration: write 30m, 2h or 7d"):
        command.events(["--since", "yesterday"])
