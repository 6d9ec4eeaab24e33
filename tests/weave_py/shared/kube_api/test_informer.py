"""Following a resource with the stand-in API server: no change is missed, whatever happens to streams."""

import asyncio
import contextlib
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from random import Random

import pytest

from lab.net import load_factor
from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.members import until
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.informer import Applied, Change, Deleted, Informer, Synced
from weave_py.shared.kube_api.resource import NODES, Object
from weave_py.shared.kube_api.timing import TIMING


def trim(node: Object) -> Object:
    return {"name": node["metadata"]["name"], "labels": node["metadata"].get("labels", {})}


async def soon(seconds: float) -> None:
    await asyncio.sleep(seconds / 100)


@dataclass
class Model:
    """A consumer of the events: it builds its own copy of the objects, and checks each event."""

    informer: Informer = field(default_factory=lambda: Informer(NODES, trim, sleep=soon))
    known: dict[str, Object] = field(default_factory=dict)
    clears: int = 0
    updated: asyncio.Event = field(default_factory=asyncio.Event)

    def on_change(self, change: Change) -> None:
        match change:
            case Applied(node):
                assert self.known.get(node["name"]) != node, "reported twice"
                self.known[node["name"]] = node
            case Deleted(node):
                assert self.known.pop(node["name"]) == node
                self.clears += not self.known
        self.updated.set()

    async def until(self, condition: Callable[[], bool], seconds: float = 20.0) -> None:
        async with asyncio.timeout(seconds * load_factor()):
            while not condition():
                self.updated.clear()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self.updated.wait(), 0.05)


@contextlib.asynccontextmanager
async def followed(informer: Informer | None = None) -> AsyncIterator[tuple[ApiServer, Model]]:
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        for name in "abc":
            server.objects.put("nodes", {"metadata": {"name": name}})
        model = Model(informer) if informer else Model()
        listening = asyncio.create_task(model.informer.run(client, model.on_change))
        try:
            await model.until(lambda: model.informer.synced and server.watching == 1)
            yield server, model
            assert not listening.done(), listening.exception()
        finally:
            listening.cancel()
            await asyncio.wait([listening])


def put(server: ApiServer, name: str, label: str = "") -> None:
    server.objects.put("nodes", {"metadata": {"name": name, "labels": {"l": label}}})


async def test_changes_arrive_without_a_relist() -> None:
    async with followed() as (server, model):
        assert set(model.known) == {"a", "b", "c"}
        put(server, "d")
        server.objects.remove("nodes", "a")
        put(server, "b", "new")
        await model.until(lambda: set(model.known) == {"b", "c", "d"} and model.known["b"]["labels"] == {"l": "new"})
        assert model.informer.lists == 1


async def test_lag_covers_an_interruption_until_its_changes_have_arrived() -> None:
    clock = [100.0]

    async def pause(seconds: float) -> None:
        clock[0] += 10

    async with followed(Informer(NODES, trim, clock=lambda: clock[0], sleep=pause)) as (server, model):
        assert model.informer.lag == 0
        server.fail(429, path="watch=", times=2)
        server.reset_watches()
        put(server, "d")
        await model.until(lambda: "d" in model.known)
        assert model.informer.lag == clock[0] - 100 >= 20
        clock[0] += 10
        assert model.informer.lag == 0


Trouble = tuple[Callable[[ApiServer], None], ...]
INTERRUPTIONS: dict[str, Trouble] = {
    "end of the stream": (ApiServer.end_watches,),
    "reset": (ApiServer.reset_watches,),
    "no JSON": (lambda server: server.spoil_watches(b"<html>\n"),),
    "half a line": (lambda server: server.spoil_watches(b'{"type":'), ApiServer.end_watches),
    "a line without end": (lambda server: server.spoil_watches(b"x" * (17 << 20)),),
    "overload": (lambda server: server.fail(429, path="watch=", times=5), ApiServer.end_watches),
    "refused for a while": (lambda server: server.fail(403, path="watch=", times=5), ApiServer.end_watches),
    "dropped": (lambda server: server.drop(path="watch="), ApiServer.end_watches),
}


def befall(server: ApiServer, trouble: Trouble) -> None:
    for order in trouble:
        order(server)


@pytest.mark.parametrize("name", INTERRUPTIONS)
async def test_interrupted_watch_resumes_at_its_version(name: str) -> None:
    """There is no relist, and no event is missed or repeated."""
    async with followed() as (server, model):
        begun = model.informer.watches
        befall(server, INTERRUPTIONS[name])
        put(server, "d")
        server.objects.remove("nodes", "a")
        await model.until(lambda: set(model.known) == {"b", "c", "d"} and model.informer.watches > begun)
        assert model.informer.lists == 1
        asked = [asked for asked in server.requests if asked.verb == "watch"]
        assert all(asked.query["allowWatchBookmarks"] == "true" for asked in asked)


async def test_watch_resumes_after_an_outage_of_the_server() -> None:
    """The failed connections do not count towards a relist, even if the server then starts with an error."""
    async with followed() as (server, model):
        server.drop(path="watch=", times=8)
        server.fail(503, path="watch=")
        server.reset_watches()
        await model.until(lambda: model.informer.watches == 2)
        put(server, "d")
        await model.until(lambda: "d" in model.known)
        assert (model.informer.lists, model.informer.error) == (1, None)


EXPIRIES: dict[str, Trouble] = {
    "an ERROR event": (ApiServer.expire_watches,),
    "history that is gone": (ApiServer.reset_watches,),
    "410 as an answer": (lambda server: server.fail(410, "Expired", path="watch="), ApiServer.end_watches),
    "500 that does not pass": (lambda server: server.fail(500, path="watch=", times=3), ApiServer.end_watches),
    "a list that fails too": (
        ApiServer.expire_watches,
        lambda server: server.fail(503, path="limit=", times=2),
        lambda server: server.drop(path="limit="),
    ),
}


@pytest.mark.parametrize("name", EXPIRIES)
async def test_relist_reports_only_differences(name: str) -> None:
    async with followed() as (server, model):
        server.hang(path="watch=", times=1)
        befall(server, EXPIRIES[name])
        await model.until(lambda: server.hanging == 1)
        put(server, "d")
        server.objects.remove("nodes", "a")
        put(server, "b", "new")
        server.objects.compact()
        server.release()
        await model.until(lambda: set(model.known) == {"b", "c", "d"} and server.watching == 1)
        assert model.known["b"]["labels"] == {"l": "new"}
        assert model.informer.lists >= 2 and model.clears == 0


async def test_silent_watch_times_out() -> None:
    """If the server neither sends nor ends the stream, only the timeout reveals that it is gone."""
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        begun = asyncio.get_running_loop().time()
        lines = client.stream(NODES, "", {"watch": "true"}, limit=0.3)
        assert await anext(lines) == []
        server.stall_watches()
        put(server, "a")
        with pytest.raises(KubeError, match="the request timed out"):
            await anext(lines)
        assert asyncio.get_running_loop().time() - begun < 10


async def test_watch_is_reopened_when_bookmarks_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server is connected and mute, long before the watch should be over."""
    monkeypatch.setattr("weave_py.shared.kube_api.reflector.TIMING", TIMING._replace(bookmark_timeout=0.5))
    async with followed() as (server, model):
        await asyncio.sleep(1)
        assert model.informer.watches == 1, "without bookmarks it may be silent"
        server.bookmark()
        await model.until(lambda: model.informer.idle_timeout is not None)
        server.stall_watches()
        put(server, "d")
        await model.until(lambda: "d" in model.known)
        assert (model.informer.lists, model.informer.watches, model.informer.idle_timeout) == (1, 2, None)


async def test_cache_converges_after_random_faults() -> None:
    """Two hundred changes between faults of all kinds; in the end both know the same."""
    rng = Random(11)
    async with followed() as (server, model):
        for _ in range(200):
            name = rng.choice("abcdefgh")
            if rng.random() < 0.7:
                put(server, name, str(rng.random()))
            elif any(node["metadata"]["name"] == name for node in server.objects.all("nodes")):
                server.objects.remove("nodes", name)
            if rng.random() < 0.15:
                befall(server, rng.choice([*INTERRUPTIONS.values(), *EXPIRIES.values()]))
            if rng.random() < 0.1:
                server.objects.compact()
            if rng.random() < 0.3:
                await asyncio.sleep(0.005)
        put(server, "a", "last")
        names = {node["metadata"]["name"]: trim(node) for node in server.objects.all("nodes")}
        await model.until(lambda: model.known == names)


@contextlib.asynccontextmanager
async def many_nodes() -> AsyncIterator[tuple[ApiServer, KubeClient]]:
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        for number in range(700):
            server.objects.put("nodes", {"metadata": {"name": f"n{number}"}})
        yield server, client


async def list_by_watch(client: KubeClient) -> int:
    """The number of nodes after the first complete list."""
    informer = Informer(NODES, trim, sleep=no_pause)

    def end_when_synced(change: Change) -> None:
        if isinstance(change, Synced):
            raise KubeError("an error of the consumer is not retried")

    with pytest.raises(KubeError, match="of the consumer"):
        await informer.run(client, end_when_synced)
    return len(informer.objects)


async def list_at_once(client: KubeClient) -> int:
    return len(await client.list_all(NODES))


async def no_pause(seconds: float) -> None:
    assert seconds < 15, "the list fails again and again"


async def test_first_list_is_paginated() -> None:
    async with many_nodes() as (server, client):
        assert await list_by_watch(client) == 700
        assert ["continue" in asked.query for asked in server.requests] == [False, True, True, True]


async def test_list_completes_although_a_full_page_exceeds_the_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("weave_py.shared.kube_api.client._MAX_RESPONSE_BYTES", 16_000)
    async with many_nodes() as (server, client):
        assert await list_by_watch(client) == 700
        assert [asked.query["limit"] for asked in server.requests] == ["200", *["50"] * 14]


@pytest.mark.parametrize("count_nodes", [list_by_watch, list_at_once])
async def test_list_restarts_when_its_continue_token_expires(
    count_nodes: Callable[[KubeClient], Awaitable[int]],
) -> None:
    async with many_nodes() as (server, client):
        server.hang(path="continue=")
        counting = asyncio.ensure_future(count_nodes(client))
        await Model().until(lambda: server.hanging == 1)
        server.objects.remove("nodes", "n0")
        server.objects.compact()
        server.release()
        assert await counting == 699


async def test_long_list_is_read_completely() -> None:
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        for number in range(1203):
            server.objects.put("nodes", {"metadata": {"name": f"n{number}"}})
        assert len(await client.list_all(NODES)) == 1203
        assert [asked.query["limit"] for asked in server.requests] == ["500"] * 3


async def test_page_of_a_list_is_freed_before_the_watch() -> None:
    class Page(dict):
        pass

    class Client(KubeClient):
        async def list(self, *arguments, **options):
            page = Page(await super().list(*arguments, **options))
            pages.append(weakref.ref(page))
            return page

    pages, model = [], Model()
    async with ApiServer() as server, Client(ApiConfig(server.url)) as client, asyncio.TaskGroup() as tasks:
        running = tasks.create_task(model.informer.run(client, model.on_change))
        await until(lambda: bool(server.watching))
        assert [page() for page in pages] == [None]
        running.cancel()
