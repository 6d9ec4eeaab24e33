"""A sans-IO reflector, as in client-go: it mirrors a resource into a cache by ListAndWatch, and reports the changes.

Theory of operation. `next_action` returns the request to make, and the `on_*` methods take its result:

    LIST, page by page  --last page: its resourceVersion-->  WATCH  --closed normally-->  WATCH from the last version
         ^------- relist: 410 Gone, another 4xx, or three invalid responses -------'

Every event and bookmark advances the resourceVersion, so the next watch misses nothing. Each failure is followed by a
backoff. 401, 403 and 429 never cause a relist, since it would fail too. Nor does an error of the transport, or all
nodes would send their lists to a server that has just restarted.

A relist is compared with the cache and yields only the differences, so a consumer never sees an empty cluster. It holds
them back until its last page and then reports deletions first, since a deleted pod's address may be in use again. An
object whose UID changed is deleted and added.

`trim` (client-go's transform) reduces objects before they are cached, and a change outside the trimmed part is no
event. Lists set no resourceVersion: with "0" the server's watch cache ignores `limit` and sends everything at once.
Source: Kubernetes API concepts ("Efficient detection of changes", "Semantics for get and list").
"""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from random import Random
from sys import intern
from typing import Any

from weave_py.shared.kube_api.errors import ApiError, KubeError, LimitError, TransportError
from weave_py.shared.kube_api.resource import Object
from weave_py.shared.kube_api.timing import TIMING, retry_delay

# A watch that ends sooner than this without an event counts as failed, which prevents a busy loop.
_MIN_WATCH_DURATION_S = 1.0
# Reduces an object to the part that is needed, as any value that supports `==`. None ignores the object.
Trim = Callable[[Object], Any]
Key = tuple[str, str]

_RETRY_STATUSES = (401, 403, 429)
_BAD_RESPONSES_BEFORE_RELIST = 3
# A decoded Pod or Node takes 30 kB or more, and a page is decoded at once.
_PAGE_OBJECTS = 200
_MIN_PAGE_OBJECTS, _MAX_PAGE_OBJECTS = 30, 32000
_PAGE_FACTOR = 4


@dataclass(frozen=True, slots=True)
class Applied:
    """An object was added, or its trimmed part was modified."""

    object: Any


@dataclass(frozen=True, slots=True)
class Deleted:
    """An object was deleted, or `trim` now ignores it. It comes with its last known state."""

    object: Any


@dataclass(frozen=True, slots=True)
class Synced:
    """A list is complete, so the cache holds the cluster's state. This is repeated after each relist."""


Event = Applied | Deleted | Synced


@dataclass(frozen=True, slots=True)
class Pause:
    """Back off before the next request."""

    seconds: float


@dataclass(frozen=True, slots=True)
class ListRequest:
    """Request one page of a list; `token` is the continue token of the previous page."""

    limit: int
    token: str


@dataclass(frozen=True, slots=True)
class WatchRequest:
    """Request a watch, and abandon it after `limit` seconds."""

    query: dict[str, str]
    limit: float


@dataclass(slots=True)
class _Listing:
    """A list in progress: its page size and continue token, and the objects seen, changed and replaced so far."""

    limit: int = _PAGE_OBJECTS
    token: str = ""
    seen: set[Key] = field(default_factory=set)
    changed: dict[Key, Any] = field(default_factory=dict)
    replaced: list[Any] = field(default_factory=list)


class Reflector:
    """Mirrors one resource."""

    def __init__(self, trim: Trim, rng: Random) -> None:
        # The read-only cache of trimmed objects, by namespace and name.
        self.objects: dict[Key, Any] = {}
        self.synced = False
        self.error: KubeError | None = None  # None while the reflector is healthy
        # The number of consecutive failures.
        self.failures = 0
        # The number of completed lists.
        self.lists = 0
        # The number of opened watches.
        self.watches = 0
        self.trim = trim
        self._rng = rng
        self._uids: dict[Key, str] = {}
        self._resource_version = ""
        self._listing = _Listing()
        self._backoff = 0.0
        self._bad_responses = 0
        self._watch_opened_at = 0.0
        self._watch_had_events = False
        self._has_bookmarks = False

    @property
    def idle_timeout(self) -> float | None:
        """The seconds of silence after which a watch is abandoned; None until this watch has had a bookmark.

        Bookmarks are optional. If a server stops sending them, this costs one new watch, which has no such timeout.
        """
        return TIMING.bookmark_timeout if self._has_bookmarks else None

    def next_action(self) -> Pause | ListRequest | WatchRequest:
        if self._backoff:
            pause, self._backoff = self._backoff, 0.0
            return Pause(pause)
        if not self._resource_version:
            return ListRequest(self._listing.limit, self._listing.token)
        seconds = self._rng.randint(*TIMING.watch_timeout)
        query = {"watch": "true", "allowWatchBookmarks": "true"}
        query |= {"resourceVersion": self._resource_version, "timeoutSeconds": str(seconds)}
        return WatchRequest(query, seconds + TIMING.watch_grace)

    def on_page(self, document: Object) -> Iterator[Event]:
        """Handle a page of a list. Raises KubeError if it has no resourceVersion."""
        meta, listing = document["metadata"], self._listing
        version = meta.get("resourceVersion")
        if not version or not isinstance(version, str):
            raise KubeError("a list has no resourceVersion")
        initial = not self.synced
        for item in document.get("items") or []:
            key, trimmed = parse_key(item), self.trim(item)
            if trimmed is None:
                continue
            listing.seen.add(key)
            # The initial list reports objects page by page. A relist waits for its last page.
            for previous in self._evict_replaced(key, item):
                if initial:
                    yield Deleted(previous)
                else:
                    listing.replaced.append(previous)
            if self._cache_object(key, item, trimmed):
                if initial:
                    yield Applied(trimmed)
                else:
                    listing.changed[key] = trimmed
        listing.token = meta.get("continue") or ""
        if not listing.token:
            yield from self._finish_list(version)

    def on_watch_opened(self, now: float) -> None:
        """Handle the start of a watch at `now`, in seconds. An open watch counts as healthy even without events."""
        self._watch_opened_at, self._watch_had_events = now, False
        # The server sends none until the resource has changed since the version at which this watch begins.
        self._has_bookmarks = False
        self.error = None
        self.watches += 1

    def on_watch_line(self, raw: bytes) -> Iterator[Event]:
        """Handle a line of the watch. Raises KubeError if the watch must be abandoned."""
        try:
            event = json.loads(raw)
            event_type, item = event["type"], event["object"]
            if event_type == "ERROR":
                raise _parse_error_event(item)
            version = item["metadata"]["resourceVersion"]
            if not version or not isinstance(version, str):
                raise ValueError
        except (ValueError, KeyError, TypeError) as error:
            raise KubeError(f"a watch returned an invalid event: {raw[:80]!r}") from error
        self._resource_version = version
        self._has_bookmarks = self._has_bookmarks or event_type == "BOOKMARK"
        self._record_success()
        if event_type in ("ADDED", "MODIFIED"):
            yield from self._apply_object(item)
        elif event_type == "DELETED":
            yield from self._delete_object(parse_key(item))

    def on_watch_closed(self, now: float) -> None:
        """Handle the normal end of a watch. A very short watch without events counts as a failure."""
        if not self._watch_had_events and now - self._watch_opened_at < _MIN_WATCH_DURATION_S:
            self._record_failure(KubeError("watches are closed immediately"))
        else:
            self._record_success()

    def on_error(self, error: KubeError) -> None:
        """Handle a failed list or watch request."""
        api_error = error if isinstance(error, ApiError) else None
        self._record_failure(error, api_error.retry_after if api_error else None)
        if error.status in _RETRY_STATUSES:
            return
        client_error = api_error is not None and api_error.status < 500
        listing = self._listing
        if self._resource_version:
            if isinstance(error, TransportError):
                return
            self._bad_responses += 1
            if client_error or self._bad_responses >= _BAD_RESPONSES_BEFORE_RELIST:
                self._resource_version = ""
        elif isinstance(error, LimitError):
            # The same page would exceed the limit again. A continue token is valid for any page size.
            listing.limit = max(listing.limit // _PAGE_FACTOR, _MIN_PAGE_OBJECTS)
        elif client_error:
            if listing.token:
                # The list took so long that its continue token expired: request larger pages.
                listing.limit = min(listing.limit * _PAGE_FACTOR, _MAX_PAGE_OBJECTS)
            listing.token = ""
            listing.seen.clear()

    def restart_list(self) -> None:
        """Make the next request the start of a list, as is needed for another version of the resource."""
        self._resource_version, self._backoff = "", 0.0
        self._listing.token = ""
        self._listing.seen.clear()

    def on_resource_removed(self) -> Iterator[Event]:
        """Handle the absence of the whole resource like an empty list."""
        self.restart_list()
        self._record_success()
        yield from self._finish_list("")

    def get_uid(self, key: Key) -> str:
        """The UID of a cached object; empty if there is none."""
        return self._uids.get(key, "")

    # --- the cache ---

    def _record_failure(self, error: KubeError, retry_after: float | None = None) -> None:
        self.failures += 1
        self.error = error
        self._backoff = retry_delay(self.failures, self._rng, retry_after)

    def _record_success(self) -> None:
        self.failures = self._bad_responses = 0
        self.error = None
        self._watch_had_events = True

    def _cache_object(self, key: Key, item: Object, trimmed: Any) -> bool:
        """Cache an object; returns whether it is new or modified."""
        self._uids[key] = item["metadata"].get("uid", "")
        if self.objects.get(key) == trimmed:
            return False
        self.objects[key] = trimmed
        return True

    def _evict_replaced(self, key: Key, item: Object) -> list[Any]:
        """Remove and return the cached object with this name if it has another UID."""
        if self._uids.get(key, uid := item["metadata"].get("uid", "")) == uid:
            return []
        del self._uids[key]
        return [self.objects.pop(key)]

    def _apply_object(self, item: Object) -> Iterator[Event]:
        key, trimmed = parse_key(item), self.trim(item)
        if trimmed is None:
            yield from self._delete_object(key)
            return
        for previous in self._evict_replaced(key, item):
            yield Deleted(previous)
        if self._cache_object(key, item, trimmed):
            yield Applied(trimmed)

    def _delete_object(self, key: Key) -> Iterator[Event]:
        self._uids.pop(key, None)
        previous = self.objects.pop(key, None)
        if previous is not None:
            yield Deleted(previous)

    def _finish_list(self, version: str) -> Iterator[Event]:
        """Finish a list: report deletions, then the changes that were held back."""
        listing, self._listing = self._listing, _Listing()
        self._resource_version = version
        self.lists += 1
        self.synced = True
        for previous in listing.replaced:
            yield Deleted(previous)
        for key in [key for key in self.objects if key not in listing.seen]:
            yield from self._delete_object(key)
        for key, trimmed in listing.changed.items():
            if self.objects.get(key) is trimmed:
                yield Applied(trimmed)
        yield Synced()


def parse_key(item: Object) -> Key:
    """Raises KubeError."""
    meta = item.get("metadata") if isinstance(item, dict) else None
    if isinstance(meta, dict):
        namespace, name = meta.get("namespace") or "", meta.get("name")
        if isinstance(namespace, str) and isinstance(name, str):
            return intern(namespace), name
    raise KubeError("an object has no name")


def _parse_error_event(status: Any) -> ApiError:
    """Parse the Status in an ERROR event. Raises TypeError and ValueError."""
    if not isinstance(status, dict):
        raise TypeError
    return ApiError(int(status.get("code") or 0), str(status.get("reason") or ""), str(status.get("message") or ""))
