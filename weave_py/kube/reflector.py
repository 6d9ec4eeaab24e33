"""Decides how to follow a resource: which list or watch to request next, and what an answer means for its objects.

No I/O: `next` tells what to do; `page`, `line`, `ended` and `failed` report the result and return events. First a list
is requested in pages, then watches from its version on, one after another. If the version is too old, or errors
persist, a new list follows; it yields only the differences, never a moment without objects. Objects are trimmed before
they are stored, and changes outside the trimmed part are no events. Lists name no resource version: with
version 0 the server's cache ignores `limit` and sends all objects in one response.
Source: Kubernetes API concepts ("Efficient detection of changes", "Semantics for get and list").
"""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Any

from weave_py.kube.backoff import delay
from weave_py.kube.errors import ApiError, KubeError, LimitError
from weave_py.kube.resource import Object

# Reduces an object to the needed part, of any type that can be compared; None: the object is ignored.
Trim = Callable[[Object], Any]
Key = tuple[str, str]

# The server is asked to end a watch after a random time in this range. If it does not, we do some seconds later.
_WATCH_S = (300, 600)
_WATCH_OVERTIME_S = 30.0
# Servers send bookmarks every minute, or never. If they stop for this long, the watch is considered dead.
_MAX_SILENCE_S = 180.0
# A watch that ends sooner than this without an event has failed.
_FAILED_WITHIN_S = 1.0
# Refusals that may pass; a new list would not help.
_RETRY_STATUSES = (401, 403, 429)
# After this many failed watches in a row the resource is listed again.
_FAILURES_BEFORE_LIST = 3
_PAGE_OBJECTS = 500
_MIN_PAGE_OBJECTS, _MAX_PAGE_OBJECTS = 30, 32000
_PAGE_FACTOR = 4


@dataclass(frozen=True, slots=True)
class Applied:
    """An object is new, or its trimmed part changed."""

    object: Any


@dataclass(frozen=True, slots=True)
class Deleted:
    """An object was deleted, or is ignored now; with its last trimmed part."""

    object: Any


@dataclass(frozen=True, slots=True)
class Synced:
    """A list is complete: `objects` holds the cluster's state. Repeated after each new list."""


Event = Applied | Deleted | Synced


@dataclass(frozen=True, slots=True)
class Pause:
    """Wait for some seconds."""

    seconds: float


@dataclass(frozen=True, slots=True)
class AskPage:
    limit: int
    token: str


@dataclass(frozen=True, slots=True)
class AskWatch:
    """Request a watch; `limit`: give it up after this many seconds."""

    query: dict[str, str]
    limit: float


@dataclass(slots=True)
class _Listing:
    """A list in progress: objects seen, changed and replaced."""

    limit: int = _PAGE_OBJECTS
    token: str = ""
    seen: set[Key] = field(default_factory=set)
    changed: dict[Key, Any] = field(default_factory=dict)
    replaced: list[Any] = field(default_factory=list)


class Follower:
    """Follows one resource. `objects`: the trimmed objects by namespace and name; do not change it.

    `trouble`: the last failure, empty once all is well; `failures` in a row; `lists`, `watches`: how many were
    completed, or begun.
    """

    def __init__(self, trim: Trim, rng: Random) -> None:
        self.objects: dict[Key, Any] = {}
        self.synced = False
        self.trouble = ""
        self.failures = 0
        self.lists = 0
        self.watches = 0
        self._trim = trim
        self._rng = rng
        self._uids: dict[Key, str] = {}
        self._version = ""
        self._listing = _Listing()
        self._pause = 0.0
        self._began = 0.0
        self._brought = False
        self._bookmarks = False

    @property
    def silence(self) -> float | None:
        """Seconds of silence after which a watch is given up; None until the server has sent a bookmark.

        Bookmarks are optional. If a server stops sending them, this costs one new watch, which has no such limit.
        """
        return _MAX_SILENCE_S if self._bookmarks else None

    def next(self) -> Pause | AskPage | AskWatch:
        if self._pause:
            pause, self._pause = self._pause, 0.0
            return Pause(pause)
        if not self._version:
            return AskPage(self._listing.limit, self._listing.token)
        seconds = self._rng.randint(*_WATCH_S)
        query = {"watch": "true", "allowWatchBookmarks": "true"}
        query |= {"resourceVersion": self._version, "timeoutSeconds": str(seconds)}
        return AskWatch(query, seconds + _WATCH_OVERTIME_S)

    def page(self, document: Object) -> Iterator[Event]:
        """Take a page of a list. Raises KubeError if it has no version."""
        meta, listing = document["metadata"], self._listing
        version = meta.get("resourceVersion")
        if not version or not isinstance(version, str):
            raise KubeError("a list has no resourceVersion")
        first = not self.synced
        for item in document.get("items") or []:
            key, fresh = self._kept(item)
            if fresh is None:
                continue
            listing.seen.add(key)
            # Deletions wait for the last page, but new and changed objects are reported with each page.
            for former in self._replaced(key, item):
                if first:
                    yield Deleted(former)
                else:
                    listing.replaced.append(former)
            if self._store(key, item, fresh):
                if first:
                    yield Applied(fresh)
                else:
                    listing.changed[key] = fresh
        listing.token = meta.get("continue") or ""
        if not listing.token:
            yield from self._complete(version)

    def opened(self, now: float) -> None:
        """A watch began at `now`, in seconds. A quiet watch is a healthy one."""
        self._began, self._brought = now, False
        self.trouble = ""
        self.watches += 1

    def line(self, raw: bytes) -> Iterator[Event]:
        """Take a line of the watch. Raises KubeError if the watch must be given up."""
        try:
            event = json.loads(raw)
            kind, found = event["type"], event["object"]
            if kind == "ERROR":
                raise _refusal(found)
            version = found["metadata"]["resourceVersion"]
            if not version or not isinstance(version, str):
                raise ValueError
        except (ValueError, KeyError, TypeError) as error:
            raise KubeError(f"a line of a watch is no event: {raw[:80]!r}") from error
        self._version = version
        self._bookmarks = self._bookmarks or kind == "BOOKMARK"
        self._well()
        if kind in ("ADDED", "MODIFIED"):
            yield from self._applied(found)
        elif kind == "DELETED":
            yield from self._deleted(_key(found))

    def ended(self, now: float) -> None:
        """The watch ended normally. If it was very short, pause before the next."""
        if not self._brought and now - self._began < _FAILED_WITHIN_S:
            self._failed("watches end at once")
        else:
            self._well()

    def failed(self, error: KubeError) -> None:
        """A list or a watch failed."""
        refusal = error if isinstance(error, ApiError) else None
        self._failed(str(error), refusal.retry_after if refusal else None)
        if refusal and refusal.status in _RETRY_STATUSES:
            return
        senseless = refusal is not None and refusal.status < 500
        listing = self._listing
        if self._version:
            if senseless or self.failures >= _FAILURES_BEFORE_LIST:
                self._version = ""
        elif isinstance(error, LimitError):
            # The same page would exceed the limit again. A continue token is valid for any page size.
            listing.limit = max(listing.limit // _PAGE_FACTOR, _MIN_PAGE_OBJECTS)
        elif senseless:
            if listing.token:
                # The list took so long that its continue token expired: request larger pages.
                listing.limit = min(listing.limit * _PAGE_FACTOR, _MAX_PAGE_OBJECTS)
            listing.token = ""
            listing.seen.clear()

    # --- objects ---

    def _failed(self, text: str, retry_after: float | None = None) -> None:
        self.failures += 1
        self._bookmarks = False
        self.trouble = text
        self._pause = delay(self.failures, self._rng, retry_after)

    def _well(self) -> None:
        self.failures = 0
        self.trouble = ""
        self._brought = True

    def _kept(self, found: Object) -> tuple[Key, Any]:
        return _key(found), self._trim(found)

    def _store(self, key: Key, found: Object, fresh: Any) -> bool:
        """Store an object; returns whether it is new or changed."""
        self._uids[key] = found["metadata"].get("uid", "")
        if self.objects.get(key) == fresh:
            return False
        self.objects[key] = fresh
        return True

    def _replaced(self, key: Key, found: Object) -> list[Any]:
        """The previous object with this name, if it was another one."""
        if self._uids.get(key, uid := found["metadata"].get("uid", "")) == uid:
            return []
        del self._uids[key]
        return [self.objects.pop(key)]

    def _applied(self, found: Object) -> Iterator[Event]:
        key, fresh = self._kept(found)
        if fresh is None:
            yield from self._deleted(key)
            return
        for former in self._replaced(key, found):
            yield Deleted(former)
        if self._store(key, found, fresh):
            yield Applied(fresh)

    def _deleted(self, key: Key) -> Iterator[Event]:
        self._uids.pop(key, None)
        former = self.objects.pop(key, None)
        if former is not None:
            yield Deleted(former)

    def _complete(self, version: str) -> Iterator[Event]:
        """The last page has arrived.

        Report deletions first, since the addresses of deleted objects may be in use again.
        """
        listing, self._listing = self._listing, _Listing()
        self._version = version
        self.lists += 1
        self.synced = True
        for former in listing.replaced:
            yield Deleted(former)
        for key in [key for key in self.objects if key not in listing.seen]:
            yield from self._deleted(key)
        for key, fresh in listing.changed.items():
            if self.objects.get(key) is fresh:
                yield Applied(fresh)
        yield Synced()


def _key(found: Object) -> Key:
    meta = found.get("metadata") if isinstance(found, dict) else None
    if isinstance(meta, dict):
        namespace, name = meta.get("namespace") or "", meta.get("name")
        if isinstance(namespace, str) and isinstance(name, str):
            return namespace, name
    raise KubeError("an object has no name")


def _refusal(status: Any) -> ApiError:
    """The error in an event of type ERROR, which contains a Status. Raises TypeError, ValueError."""
    if not isinstance(status, dict):
        raise TypeError
    return ApiError(int(status.get("code") or 0), str(status.get("reason") or ""), str(status.get("message") or ""))
