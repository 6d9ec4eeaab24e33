"""The sans-IO reflector: its requests, and the differences that it reports."""

import contextlib
import json
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.vectors import ROOT
from weave_py.shared.kube_api.errors import ApiError, KubeError, LimitError, RequestTimeoutError, TransportError
from weave_py.shared.kube_api.reflector import (
    Applied,
    Deleted,
    Event,
    ListRequest,
    Pause,
    Reflector,
    Synced,
    WatchRequest,
)
from weave_py.shared.kube_api.resource import Object

FIELD_NAMES = ["metadata", "name", "namespace", "resourceVersion", "uid", "type", "object", "code", "reason", "message"]


def item(name: str, version: int, value: str = "", uid: str = "") -> Object:
    return {"metadata": {"name": name, "resourceVersion": str(version), "uid": uid or f"u-{name}"}, "value": value}


def trim(found: Object) -> Object | None:
    """Keeps the name and the value; what has the value `no` is of no interest."""
    return None if found["value"] == "no" else {"name": found["metadata"]["name"], "value": found["value"]}


def page(version: int, *items: Object, token: str = "") -> Object:
    return {"metadata": {"resourceVersion": str(version), "continue": token}, "items": list(items)}


def line(kind: str, found: Object) -> bytes:
    return json.dumps({"type": kind, "object": found}).encode()


def summarise(events: Any) -> list[str]:
    """`+name=value`, `-name=value`, `.` for Synced."""

    def short(event: Event) -> str:
        match event:
            case Applied(found):
                return f"+{found['name']}={found['value']}"
            case Deleted(found):
                return f"-{found['name']}={found['value']}"
            case Synced():
                return "."

    return [short(event) for event in events]


@pytest.fixture
def reflector() -> Reflector:
    return Reflector(trim, Random(1))


def test_paged_list_is_followed_by_a_watch_from_its_version(reflector: Reflector) -> None:
    assert reflector.next_action() == ListRequest(200, "")
    assert summarise(reflector.on_page(page(7, item("a", 1, "x"), item("n", 2, "no"), token="t"))) == ["+a=x"]
    assert reflector.next_action() == ListRequest(200, "t")
    assert summarise(reflector.on_page(page(7, item("b", 3)))) == ["+b=", "."]
    step = reflector.next_action()
    assert isinstance(step, WatchRequest)
    seconds = int(step.query["timeoutSeconds"])
    assert 300 <= seconds <= 600 < step.limit + 300 and step.limit > seconds
    assert (step.query["resourceVersion"], step.query["allowWatchBookmarks"]) == ("7", "true")


def test_page_beyond_a_limit_is_requested_again_with_fewer_objects(reflector: Reflector) -> None:
    list(reflector.on_page(page(7, item("a", 1, "x"), token="t")))
    for limit in (50, 30, 30):
        reflector.on_error(LimitError("the response is too large"))
        assert isinstance(reflector.next_action(), Pause)
        assert reflector.next_action() == ListRequest(limit, "t")
    assert summarise(reflector.on_page(page(7, item("b", 2, "y")))) == ["+b=y", "."]


def test_watch_timeouts_have_jitter(reflector: Reflector) -> None:
    list(reflector.on_page(page(7)))
    lengths = {
        step.query["timeoutSeconds"] for _ in range(50) if isinstance(step := reflector.next_action(), WatchRequest)
    }
    assert len(lengths) > 20


def test_watch_reports_only_changes_of_the_trimmed_objects(reflector: Reflector) -> None:
    list(reflector.on_page(page(7, item("a", 1, "x"))))
    reflector.on_watch_opened(0.0)
    script = [
        (line("ADDED", item("b", 8, "y")), ["+b=y"]),
        (line("MODIFIED", item("b", 9, "y")), []),  # nothing that is kept changed
        (line("MODIFIED", item("b", 10, "z")), ["+b=z"]),
        (line("MODIFIED", item("b", 11, "no")), ["-b=z"]),  # no longer of interest
        (line("MODIFIED", item("a", 12, "w", uid="other")), ["-a=x", "+a=w"]),  # another object of that name
        (line("BOOKMARK", {"metadata": {"resourceVersion": "20", "creationTimestamp": None}}), []),
        (line("DELETED", item("a", 21, "w")), ["-a=w"]),
        (line("DELETED", item("a", 22, "w")), []),
    ]
    for raw, expected in script:
        assert summarise(reflector.on_watch_line(raw)) == expected
    reflector.on_watch_closed(400.0)
    step = reflector.next_action()
    assert isinstance(step, WatchRequest) and step.query["resourceVersion"] == "22"


def test_bookmark_advances_the_resource_version(reflector: Reflector) -> None:
    """As a real server wrote it: with fields that are no object's."""
    list(reflector.on_page(page(7)))
    recorded = json.loads((ROOT / "kube-api" / "43-watch-pods-from-rv.json").read_text())["lines"][-1][1]
    assert recorded["type"] == "BOOKMARK"
    reflector.on_watch_opened(0.0)
    assert summarise(reflector.on_watch_line(json.dumps(recorded).encode())) == []
    step = reflector.next_action()
    assert isinstance(step, WatchRequest) and step.query["resourceVersion"] == "482"


def test_recorded_watch_reports_each_pods_life_in_order() -> None:
    """The recording has thirty events of three pods that were created and deleted."""
    kept = Reflector(lambda pod: {"name": pod["metadata"]["name"], "value": pod["status"]["phase"]}, Random(1))
    list(kept.on_page(page(419)))
    kept.on_watch_opened(0.0)
    recorded = json.loads((ROOT / "kube-api" / "43-watch-pods-from-rv.json").read_text())["lines"]
    events = [name for _, event in recorded for name in summarise(kept.on_watch_line(json.dumps(event).encode()))]
    for pod in ("p0", "p1", "p2"):
        assert [name for name in events if pod in name][:2] == [f"+{pod}=Pending", f"+{pod}=Running"]
        assert [name for name in events if pod in name][-1].startswith(f"-{pod}")
    assert not kept.objects


def gone_in_watch(reflector: Reflector) -> None:
    recorded = json.loads((ROOT / "kube-api" / "46-watch-compacted.json").read_text())["response"]["body"]
    with pytest.raises(ApiError) as caught:
        list(reflector.on_watch_line(json.dumps(recorded).encode()))
    assert caught.value.gone
    reflector.on_error(caught.value)


def test_expired_watch_causes_a_relist_that_reports_differences(reflector: Reflector) -> None:
    """Deletions come first, since their addresses may be in use again. Nothing is reported twice."""
    list(reflector.on_page(page(7, item("a", 1, "x"), item("b", 2, "y"), item("c", 3, "z"), item("d", 4, "v", "old"))))
    reflector.on_watch_opened(0.0)
    gone_in_watch(reflector)
    assert isinstance(reflector.next_action(), Pause)
    assert reflector.next_action() == ListRequest(200, "")
    fresh = page(30, item("b", 2, "y"), item("c", 9, "new"), token="t")
    assert summarise(reflector.on_page(fresh)) == []
    rest = page(30, item("d", 20, "v", "new"), item("e", 21, "w"))
    assert summarise(reflector.on_page(rest)) == ["-d=v", "-a=x", "+c=new", "+d=v", "+e=w", "."]
    assert {name for _, name in reflector.objects} == {"b", "c", "d", "e"}


def test_expired_continue_token_restarts_the_list_with_larger_pages(reflector: Reflector) -> None:
    assert summarise(reflector.on_page(page(7, item("a", 1, "x"), token="t"))) == ["+a=x"]
    reflector.on_error(ApiError(410, "Expired", "too old"))
    assert isinstance(reflector.next_action(), Pause)
    assert reflector.next_action() == ListRequest(800, "")
    assert summarise(reflector.on_page(page(9, item("b", 8, "y")))) == ["+b=y", "-a=x", "."]
    list(reflector.on_watch_line(line("BOOKMARK", item("", 9))))
    reflector.on_error(ApiError(410, "Expired", "too old"))
    reflector.next_action()
    assert reflector.next_action() == ListRequest(200, "")


def test_list_resumes_after_a_transport_error(reflector: Reflector) -> None:
    list(reflector.on_page(page(7, item("a", 1, "x"), token="t")))
    reflector.on_error(KubeError("reset"))
    assert isinstance(reflector.next_action(), Pause)
    assert reflector.next_action() == ListRequest(200, "t")
    assert summarise(reflector.on_page(page(7, item("b", 2, "y")))) == ["+b=y", "."]


@pytest.mark.parametrize(
    ("error", "lists_after"),
    [
        (ApiError(500, "", "resourceVersion: Invalid value"), 3),
        (ApiError(504, "Timeout", "Too large resource version"), 3),
        (ApiError(429, "TooManyRequests", "later", 5.0), None),
        (ApiError(401, "Unauthorized", "Unauthorized"), None),
        (ApiError(403, "Forbidden", "pods is forbidden"), None),
        (KubeError("an invalid event"), 3),
        (TransportError("connection refused"), None),
        (RequestTimeoutError("the request timed out"), None),
        (ApiError(410, "Expired", "too old"), 1),
        (ApiError(400, "BadRequest", "what?"), 1),
    ],
)
def test_kind_of_watch_failure_decides_when_to_relist(
    reflector: Reflector, error: KubeError, lists_after: int | None
) -> None:
    """At once if the watch cannot resume, never if the server is busy or away, otherwise after three failures."""
    list(reflector.on_page(page(7)))
    reflector.on_watch_opened(0.0)
    list(reflector.on_watch_line(line("ADDED", item("a", 8))))
    for failures in range(1, 6):
        reflector.on_error(error)
        assert reflector.error is error
        pause = reflector.next_action()
        assert isinstance(pause, Pause) and pause.seconds >= (5.0 if "later" in str(error) else 0.5)
        assert isinstance(reflector.next_action(), ListRequest) == (lists_after is not None and failures >= lists_after)


def test_backoff_grows_to_its_maximum_with_jitter(reflector: Reflector) -> None:
    waits = []
    for _ in range(12):
        reflector.on_error(KubeError("down"))
        step = reflector.next_action()
        assert isinstance(step, Pause)
        waits.append(step.seconds)
    assert all(2.0**n / 2 <= wait <= 2.0**n for n, wait in enumerate(waits[:5]))
    assert all(15.0 <= wait <= 30.0 for wait in waits[5:]) and len(set(waits)) == 12


def test_open_watch_is_healthy_without_events(reflector: Reflector) -> None:
    """Without bookmarks a watch may be silent for minutes. Opening it does not reset the backoff."""
    list(reflector.on_page(page(7)))
    for failures in (1, 2):
        reflector.on_error(KubeError("down"))
        assert str(reflector.error) == "down" and reflector.failures == failures
        assert isinstance(reflector.next_action(), Pause) and isinstance(reflector.next_action(), WatchRequest)
        reflector.on_watch_opened(10.0 * failures)
        assert not reflector.error


def test_idle_timeout_applies_only_after_a_bookmark(reflector: Reflector) -> None:
    """Without bookmarks, or after they have stopped once, silence is normal."""
    list(reflector.on_page(page(7)))
    reflector.on_watch_opened(0.0)
    list(reflector.on_watch_line(line("ADDED", item("a", 8, "x"))))
    assert reflector.idle_timeout is None
    list(reflector.on_watch_line(line("BOOKMARK", {"metadata": {"resourceVersion": "20"}})))
    assert reflector.idle_timeout is not None and 120 < reflector.idle_timeout < 300
    reflector.on_watch_closed(400.0)
    reflector.on_watch_opened(400.0)
    assert reflector.idle_timeout is None, "the next watch of a quiet resource gets no bookmarks"
    reflector.on_error(KubeError("mute"))
    assert reflector.idle_timeout is None and reflector.next_action() == Pause(pytest.approx(0.75, abs=0.25))
    assert isinstance(reflector.next_action(), WatchRequest), "no new list"


def test_watches_that_end_at_once_count_as_failures(reflector: Reflector) -> None:
    list(reflector.on_page(page(7)))
    reflector.on_watch_opened(10.0)
    reflector.on_watch_closed(10.1)
    assert isinstance(reflector.next_action(), Pause) and reflector.error
    reflector.on_watch_opened(20.0)
    reflector.on_watch_closed(320.0)
    assert isinstance(reflector.next_action(), WatchRequest) and not reflector.error


@pytest.mark.parametrize(
    "raw", [b"{", b"[]", b"null", b'{"type":"ADDED"}', b'{"type":"ADDED","object":{"metadata":{}}}', b"\xff"]
)
def test_invalid_event_ends_the_watch(reflector: Reflector, raw: bytes) -> None:
    list(reflector.on_page(page(7, item("a", 1, "x"))))
    with pytest.raises(KubeError):
        list(reflector.on_watch_line(raw))
    assert len(reflector.objects) == 1


def test_invalid_list_raises_kube_error() -> None:
    with pytest.raises(KubeError):
        list(Reflector(trim, Random(1)).on_page({"metadata": {}, "items": []}))
    with pytest.raises(KubeError):
        list(Reflector(trim, Random(1)).on_page({"metadata": {"resourceVersion": "1"}, "items": [{}]}))


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=5),
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(FIELD_NAMES) | st.text(max_size=3), inner)
    ),
    max_leaves=12,
)


@pytest.mark.release
@settings(max_examples=400, deadline=None)
@given(VALUES, VALUES, st.sampled_from(["ADDED", "DELETED", "ERROR", "BOOKMARK", "x"]), st.booleans())
def test_arbitrary_responses_raise_only_kube_error(found: Any, more: Any, kind: str, whole: bool) -> None:
    """Any input yields events or raises KubeError."""
    kept = Reflector(lambda found: {"name": "", "value": ""}, Random(1))
    list(kept.on_page(page(7, item("a", 1))))
    raw = {"type": kind, "object": {"metadata": found, **more} if isinstance(more, dict) and whole else found}
    with contextlib.suppress(KubeError):
        list(kept.on_watch_line(json.dumps(raw).encode()))
    with contextlib.suppress(KubeError):
        list(kept.on_watch_line(json.dumps(more).encode()))
    with contextlib.suppress(KubeError):
        list(kept.on_page({"metadata": {"resourceVersion": "8"}, "items": [raw["object"], more]}))
    kept.on_error(KubeError("x"))
    assert isinstance(kept.next_action(), Pause)


def test_short_watch_is_no_failure_after_an_event_or_a_full_second(reflector: Reflector) -> None:
    list(reflector.on_page(page(7)))
    reflector.on_watch_opened(10.0)
    reflector.on_watch_closed(11.0)
    assert reflector.failures == 0
    reflector.on_watch_opened(20.0)
    list(reflector.on_watch_line(line("ADDED", item("a", 8))))
    reflector.on_watch_closed(20.1)
    assert reflector.failures == 0


def test_object_deleted_during_a_restarted_relist_is_not_reported_as_changed(reflector: Reflector) -> None:
    list(reflector.on_page(page(7, item("a", 1, "x"))))
    gone_in_watch(reflector)
    assert summarise(reflector.on_page(page(9, item("a", 8, "y"), token="t"))) == []
    reflector.on_error(ApiError(410, "Expired", "too old"))
    assert summarise(reflector.on_page(page(12))) == ["-a=y", "."]
