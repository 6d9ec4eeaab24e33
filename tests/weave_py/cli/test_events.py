"""`weave events`."""

import pytest

from weave_py.cli import main
from weave_py.router.monitor import commands as events
from weave_py.shared.console.timing import Timing


def test_following_prints_each_event_once(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    """Responses overlap, and an event's time differs slightly from one response to the next."""
    rows = [
        {"At": 1e9 + number, "Node": "b", "NickName": "two", "Kind": "link", "Peer": "", "Text": f"event {number}"}
        for number in range(5)
    ]
    responses = iter([rows[:3], [{**row, "At": row["At"] + 0.01} for row in rows[1:4]], rows[2:], [rows[4]]])
    monkeypatch.setattr(events, "_fetch_events", lambda seconds, nodes: {"Events": next(responses), "Silent": ["c"]})
    monkeypatch.setattr(Timing, "events_poll_interval", 0)
    with pytest.raises(StopIteration):
        main.run(["events", "-f", "--since", "1h30m"])
    output, errors = capsys.readouterr()
    assert [line.split("  ")[-1] for line in output.splitlines()] == [f"event {number}" for number in range(5)]
    assert errors == "no answer from c\n"


def test_since_without_a_duration_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["events", "--since", "yesterday"]) == 1
    assert capsys.readouterr().err == "--since: expected a duration such as 30m, 2h or 7d, got 'yesterday'\n"
