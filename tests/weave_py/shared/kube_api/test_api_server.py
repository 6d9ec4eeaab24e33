"""The stand-in API server gives the same answers as a real one in recorded requests.

Not compared is what only a whole cluster does: spec fields that admission fills in, what a kubelet writes.
"""

import asyncio
import contextlib
import json
import socket
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import pytest

from tests.vectors import ROOT
from tests.weave_py.shared.kube_api.api_server import ApiServer, serving
from tests.weave_py.shared.kube_api.resources import Object, StatusError

RECORDED = ROOT / "kube-api"
# In the order in which they were recorded. 34 and 35 name versions that only that server had: below.
REPLAYED = [f"{number:02}" for number in (1, 2, 3, 4, *range(6, 9), *range(10, 16), *range(17, 29), 32, 39, 40)]


def recorded(number: str) -> Any:
    (path,) = RECORDED.glob(f"{number}-*.json")
    return json.loads(path.read_text())


class Replay:
    """Asks what was asked then, with this server's uids, versions and tokens in the place of that one's."""

    def __init__(self, session: aiohttp.ClientSession, url: str) -> None:
        self._session = session
        self._url = url
        self._ours: dict[str, str] = {}

    async def ask(self, number: str) -> tuple[Any, int, Any]:
        """The recorded response, and ours."""
        exchange = recorded(number)
        request = self._translate_request(exchange["request"])
        body = None if request["body"] is None else json.dumps(request["body"])
        url = f"{self._url}{request['path']}"
        async with self._session.request(request["method"], url, data=body, headers=request["headers"]) as answer:
            text = await answer.text()
        ours = json.loads(text) if text.startswith("{") else text
        self._learn_identifiers(exchange["response"]["body"], ours)
        return exchange["response"], answer.status, ours

    def _translate_request(self, request: Any) -> Any:
        text = json.dumps(request)
        for theirs, ours in self._ours.items():
            text = text.replace(theirs, ours)
        return json.loads(text)

    def _learn_identifiers(self, theirs: Any, ours: Any) -> None:
        if not isinstance(theirs, dict) or not isinstance(ours, dict):
            return
        for key, value in theirs.items():
            if key == "resourceVersion" and key in ours and value != ours[key]:
                self._ours[f'"resourceVersion": "{value}"'] = f'"resourceVersion": "{ours[key]}"'
            elif key in ("uid", "continue") and key in ours:
                self._ours[value] = ours[key]
            else:
                self._learn_identifiers(value, ours.get(key))


def within(ours: Any, theirs: Any, path: str = "") -> None:
    """Everything in our response is in the recorded one, except for versions, times and UIDs."""
    if isinstance(ours, dict):
        assert isinstance(theirs, dict), path
        for key, value in ours.items():
            assert key in theirs, f"{path}.{key} is no field of theirs"
            if key not in ("resourceVersion", "uid", "creationTimestamp", "continue", "serverAddress"):
                within(value, theirs[key], f"{path}.{key}")
    elif isinstance(ours, list):
        assert len(ours) == len(theirs), path
        for n, (our, their) in enumerate(zip(ours, theirs, strict=True)):
            within(our, their, f"{path}[{n}]")
    else:
        assert ours == theirs, path


def stripped(document: Any) -> Any:
    """Without what only a cluster fills in."""
    if isinstance(document, dict):
        return {k: stripped(v) for k, v in document.items() if k not in ("managedFields", "generation")}
    return [stripped(item) for item in document] if isinstance(document, list) else document


async def test_responses_match_those_recorded_from_a_real_server() -> None:
    """Order matters: requests refer to what those before them made."""
    async with ApiServer() as server, aiohttp.ClientSession() as session:
        for node in recorded("06")["response"]["body"]["items"]:
            server.objects.put("nodes", stripped(node))
        for name in ("kube-node-lease", "kube-public"):
            server.objects.put("namespaces", {"metadata": {"name": name}})
        replay = Replay(session, server.url)
        for number in REPLAYED:
            if number == "13":
                for pod in recorded("13")["response"]["body"]["items"]:
                    server.objects.put("pods", stripped(pod))
            theirs, code, ours = await replay.ask(number)
            assert code == theirs["status"], f"{number}: {ours}"
            if isinstance(ours, str):
                assert ours == theirs["body"]
            elif ours.get("kind") == "Status":
                assert _without_uid(ours) == _without_uid(theirs["body"]), number
            elif number != "32":
                within(ours, theirs["body"], number)
        condition = recorded("32")["request"]["body"]["status"]["conditions"][0]
        conditions = server.objects.get("nodes", "n1")["status"]["conditions"]
        assert [c for c in conditions if c["type"] == "NetworkUnavailable"] == [condition]
        assert len(conditions) == 5


def _without_uid(status: Object) -> Object:
    return status | {"details": {k: v for k, v in status.get("details", {}).items() if k != "uid"}}


async def test_errors_match_the_recorded_status_objects() -> None:
    async with ApiServer() as server, aiohttp.ClientSession() as session:
        server.allow("good", "system:serviceaccount:recns:default", [])
        for number, token in (("29", "bad"), ("30", ""), ("31", "good")):
            headers = {"Authorization": f"Bearer {token}"} if token else {}
            exchange = recorded(number)
            async with session.get(f"{server.url}{exchange['request']['path']}", headers=headers) as answer:
                assert (answer.status, await answer.json()) == (
                    exchange["response"]["status"],
                    exchange["response"]["body"],
                )
        server.allow("admin")
        headers = {"Authorization": "Bearer admin"}
        exchange = recorded("35")
        async with session.get(f"{server.url}{exchange['request']['path']}", headers=headers) as answer:
            assert (answer.status, await answer.json()) == (500, exchange["response"]["body"])
        async with session.get(f"{server.url}{recorded('34')['request']['path']}", headers=headers) as answer:
            theirs = recorded("34")["response"]
            ours = await answer.json()
            assert (answer.status, answer.headers["Retry-After"]) == (504, "1")
            assert ours["details"] == theirs["body"]["details"] and ours["reason"] == theirs["body"]["reason"]


async def lines(session: aiohttp.ClientSession, url: str) -> list[Any]:
    async with session.get(url) as answer:
        assert answer.status == 200, await answer.text()
        return [json.loads(line) for line in (await answer.read()).splitlines()]


async def test_watches_end_like_the_recorded_ones() -> None:
    async with ApiServer(initial_events=False) as server, aiohttp.ClientSession() as session:
        path = "/api/v1/pods?watch=1&sendInitialEvents=true&allowWatchBookmarks=true&resourceVersionMatch=NotOlderThan"
        assert await lines(session, server.url + path) == [line for _, line in recorded("09")["lines"]]
        begin = server.objects.version
        server.objects.put("events", {"metadata": {"name": "e", "namespace": "default"}})
        server.objects.compact()
        path = f"/api/v1/events?watch=1&resourceVersion={begin}&timeoutSeconds=3"
        assert await lines(session, server.url + path) == [recorded("46")["response"]["body"]]
        # Plain end of file at the timeout.
        path = f"/api/v1/pods?watch=1&resourceVersion={server.objects.version}&timeoutSeconds=0"
        assert await lines(session, server.url + path) == []


async def test_watch_with_a_selector_reports_only_matching_objects() -> None:
    async with ApiServer() as server, aiohttp.ClientSession() as session:
        put = server.objects.put
        put("pods", {"metadata": {"name": "a", "namespace": "x", "labels": {"app": "web"}}})
        begin = server.objects.version
        put("pods", {"metadata": {"name": "b", "namespace": "x", "labels": {"app": "db"}}})
        put("pods", {"metadata": {"name": "b", "namespace": "x", "labels": {"app": "web"}}})
        put("pods", {"metadata": {"name": "b", "namespace": "x", "labels": {"app": "web", "t": "1"}}})
        put("pods", {"metadata": {"name": "a", "namespace": "x", "labels": {}}})
        server.objects.remove("pods", "b", "x")
        path = f"/api/v1/namespaces/x/pods?watch=true&labelSelector=app%3Dweb&resourceVersion={begin}&timeoutSeconds=0"
        events = await lines(session, server.url + path)
        summary = [(event["type"], event["object"]["metadata"]["name"]) for event in events]
        assert summary == [("ADDED", "b"), ("MODIFIED", "b"), ("DELETED", "a"), ("DELETED", "b")]
        versions = [int(event["object"]["metadata"]["resourceVersion"]) for event in events]
        assert versions == sorted(versions) and versions[-1] == server.objects.version
        # Without a version: first what there is.
        put("pods", {"metadata": {"name": "c", "namespace": "x"}})
        events = await lines(session, f"{server.url}/api/v1/pods?watch=true&timeoutSeconds=0")
        assert [(event["type"], event["object"]["metadata"]["name"]) for event in events] == [
            ("ADDED", "a"),
            ("ADDED", "c"),
        ]


async def test_initial_events_end_with_a_bookmark() -> None:
    async with ApiServer() as server, aiohttp.ClientSession() as session:
        server.objects.put("nodes", {"metadata": {"name": "n"}})
        path = "/api/v1/nodes?watch=1&sendInitialEvents=true&allowWatchBookmarks=true"
        path += "&resourceVersionMatch=NotOlderThan&timeoutSeconds=0"
        added, mark = await lines(session, server.url + path)
        assert (added["type"], mark["type"]) == ("ADDED", "BOOKMARK")
        assert mark["object"]["metadata"]["annotations"] == {"k8s.io/initial-events-end": "true"}


async def test_pages_show_one_snapshot_until_it_is_compacted() -> None:
    async with ApiServer() as server, aiohttp.ClientSession() as session:
        for name in "abc":
            server.objects.put("nodes", {"metadata": {"name": name}})
        async with session.get(f"{server.url}/api/v1/nodes?limit=2") as answer:
            first = await answer.json()
        server.objects.put("nodes", {"metadata": {"name": "d"}})
        token = first["metadata"]["continue"]
        async with session.get(f"{server.url}/api/v1/nodes?limit=2&continue={token}") as answer:
            rest = await answer.json()
        assert [item["metadata"]["name"] for item in first["items"] + rest["items"]] == ["a", "b", "c"]
        assert first["metadata"]["resourceVersion"] == rest["metadata"]["resourceVersion"]
        server.objects.compact()
        async with session.get(f"{server.url}/api/v1/nodes?limit=2&continue={token}") as answer:
            assert answer.status == 410 and (await answer.json())["reason"] == "Expired"


@pytest.mark.parametrize(
    ("query", "status", "count"),
    [
        ("", 200, 2),
        ("resourceVersion=0", 200, 3),
        ("resourceVersion=0&resourceVersionMatch=NotOlderThan", 200, 3),
        ("resourceVersion=1&resourceVersionMatch=NotOlderThan", 200, 2),
        ("resourceVersionMatch=NotOlderThan", 422, 0),
        ("continue=TOKEN&resourceVersion=0", 200, 1),
        ("continue=TOKEN&resourceVersion=1", 400, 0),
        ("continue=TOKEN&resourceVersion=1&resourceVersionMatch=NotOlderThan", 422, 0),
        ("continue=x", 400, 0),
    ],
)
async def test_limit_and_resource_version_combine_as_in_kubernetes_1_34(query: str, status: int, count: int) -> None:
    async with ApiServer() as server, aiohttp.ClientSession() as session:
        for name in "abc":
            server.objects.put("nodes", {"metadata": {"name": name}})
        url = f"{server.url}/api/v1/nodes?limit=2"
        async with session.get(url) as answer:
            token = (await answer.json())["metadata"]["continue"]
        async with session.get(f"{url}&{query.replace('TOKEN', token)}") as answer:
            assert (answer.status, len((await answer.json()).get("items", []))) == (status, count)


async def test_rbac_rules_are_enforced() -> None:
    rules: list[Object] = [
        {"apiGroups": [""], "resources": ["nodes"], "verbs": ["get", "list"]},
        {"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["weave-net"], "verbs": ["get"],
         "namespace": "kube-system"},
    ]  # fmt: skip
    async with ApiServer() as server, aiohttp.ClientSession(headers={"Authorization": "Bearer t"}) as session:
        server.allow("t", "weave", rules)
        server.objects.put("configmaps", {"metadata": {"name": "weave-net", "namespace": "kube-system"}})
        codes = []
        for path in (
            "nodes",
            "nodes?watch=1",
            "pods",
            "namespaces/kube-system/configmaps/weave-net",
            "namespaces/kube-system/configmaps/other",
            "namespaces/default/configmaps/weave-net",
        ):
            async with session.get(f"{server.url}/api/v1/{path}") as answer:
                codes.append(answer.status)
        assert codes == [200, 403, 403, 200, 403, 403]
        assert server.refused == ["watch nodes", "list pods", "get configmaps", "get configmaps"]
        assert [(asked.verb, asked.resource) for asked in server.requests[:2]] == [
            ("list", "nodes"),
            ("watch", "nodes"),
        ]


async def test_injected_faults_affect_matching_requests() -> None:
    async with ApiServer() as server, aiohttp.ClientSession() as session:
        server.fail(429, path="/nodes", retry=7)
        async with session.get(f"{server.url}/api/v1/pods") as answer:
            assert answer.status == 200
        async with session.get(f"{server.url}/api/v1/nodes") as answer:
            assert (answer.status, answer.headers["Retry-After"]) == (429, "7")
        server.drop()
        with pytest.raises(aiohttp.ClientError):
            await session.post(f"{server.url}/api/v1/nodes", json={})
        async with session.get(f"{server.url}/api/v1/nodes") as answer:
            assert answer.status == 200
        server.hang(path="/pods")
        with pytest.raises(TimeoutError):
            await session.get(f"{server.url}/api/v1/pods", timeout=aiohttp.ClientTimeout(0.1))
        async with session.get(f"{server.url}/api/v1/nodes?watch=1") as answer:
            server.reset_watches()
            with pytest.raises(aiohttp.ClientError):
                await answer.read()


def test_server_answers_from_its_own_thread() -> None:
    with serving() as server:
        server.objects.put("nodes", {"metadata": {"name": "n"}})
        assert server.objects.get("nodes", "n")["kind"] == "Node"
        with pytest.raises(StatusError):
            server.objects.get("nodes", "m")


@pytest.mark.parametrize("turns", range(5))
async def test_server_ends_cleanly_at_each_step_of_accepting_a_connection(turns: int) -> None:
    async with ApiServer() as server:
        client = socket.create_connection(("127.0.0.1", urlsplit(server.url).port))
        for _ in range(turns):
            await asyncio.sleep(0)
    with client, contextlib.suppress(ConnectionResetError):
        client.setblocking(False)
        async with asyncio.timeout(30):
            assert await asyncio.get_running_loop().sock_recv(client, 1) == b""
