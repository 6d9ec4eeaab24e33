"""The list of peers in Weave Net 2.8's format, and the record about the first ring."""

import asyncio
import json
import re
from collections.abc import Iterator
from typing import Any

import pytest

from tests.vectors import ROOT
from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.nodes import node
from weave_py.kubernetes.node import registry
from weave_py.kubernetes.node.reclaim import PeerRegistry
from weave_py.kubernetes.node.registry import RegistryEntry, RingRecord
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.resource import Object

A, B, D = (RegistryEntry(f"00:00:00:00:00:{n}", f"node-{m}") for n, m in (("01", "a"), ("0b", "b"), ("0d", "d")))


def recorded() -> Iterator[tuple[str, str, Any]]:
    """Requests of 2.8: method, path without query, and annotations that a PUT carries."""
    lines = (ROOT / "api" / "kube-api-requests.txt").read_text().splitlines()
    for number, text in enumerate(lines):
        if match := re.match(r"(GET|PUT) (\S+) ", text):
            path, _, query = match[2].partition("?")
            if "watch=true" in query or "resourceVersion=0" in query:
                continue
            annotations = None
            if match[1] == "PUT":
                assert query == "fieldManager=kube-peers.weave.works"
                annotations = json.loads(lines[number + 1].removeprefix("  body: "))["metadata"]["annotations"]
            yield match[1], path, annotations


def asked(server: ApiServer) -> list[tuple[str, str, Any]]:
    summary = []
    for request in server.requests:
        if request.method == "PUT":
            assert request.query == {"fieldManager": "kube-peers.weave.works"}
        annotations = request.body["metadata"]["annotations"] if request.method == "PUT" else None
        summary.append((request.method, request.path, annotations))
    return summary


async def test_requests_equal_those_of_weave_net() -> None:
    """Three peers list themselves, one node goes, its peer is removed: request by request, byte by byte.

    2.8's last two requests are its list of peers and its list of nodes to dial; we follow a watch for that.
    """
    removed = []

    async def remove(peer: str) -> None:
        removed.append(peer)

    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        for name in ("node-a", "node-b", "node-d"):
            server.objects.put("nodes", node(name))
        server.objects.put("configmaps", {"metadata": {"name": "weave-net", "namespace": "kube-system"}})
        for own in (B, D, A):
            await PeerRegistry(client, own).register_own_peer()
            assert await PeerRegistry(client, own).reclaim(remove)
        assert not await PeerRegistry(client, A).was_own_peer_removed()
        server.objects.remove("nodes", "node-b")
        assert await PeerRegistry(client, A).reclaim(remove)
        theirs = list(recorded())
        assert theirs[-1] == ("GET", "/api/v1/nodes", None)
        assert asked(server) == theirs[:-1]
        assert removed == [B.peer]


def document(annotations: dict[str, str] | None = None) -> Object:
    return {"metadata": {"name": "weave-net", **({} if annotations is None else {"annotations": annotations})}}


def test_lock_has_the_same_name_as_in_weave_net() -> None:
    assert registry.lock_name("00:00:00:00:00:0b") == "kube-peers.weave.works/00_00_00_00_00_0b"
    locked = registry.with_lock(document(), B.peer, A.peer)
    assert registry.lock_holder(locked, B.peer) == A.peer and registry.lock_holder(locked, D.peer) == ""
    assert registry.without_lock(locked, B.peer)["metadata"]["annotations"] == {}
    assert registry.without_locks_of(locked, A.peer)["metadata"]["annotations"] == {}


def test_edits_preserve_foreign_annotations() -> None:
    annotations = {"kube-peers.weave.works/peers": '{"Peers":[]}', "theirs": "x"}
    before = document(annotations) | {"data": {"k": "v"}}
    after = registry.with_peer(before, A)
    assert after is not None and after["data"] == {"k": "v"} and after["metadata"]["annotations"]["theirs"] == "x"
    assert annotations["kube-peers.weave.works/peers"] == '{"Peers":[]}'
    assert registry.with_peer(after, A) is None
    # It was once started with a wrong node name.
    corrected = registry.with_peer(after, A._replace(node="node-z"))
    assert corrected is not None and registry.listed_peers(corrected) == [A._replace(node="node-z")]


@pytest.mark.parametrize("text", ["{", "[]", '{"Peers":[{}]}', '{"Peers":1}'])
def test_unreadable_peer_list_is_not_replaced(text: str) -> None:
    with pytest.raises(KubeError, match="cannot be read"):
        registry.with_peer(document({"kube-peers.weave.works/peers": text}), A)


def test_peer_is_departed_if_its_node_is_deleted_or_has_another_peer() -> None:
    """Also a peer that was on our node under another name; never ourselves."""
    listed: Object | None = document()
    for entry in (A, B, D, RegistryEntry("old", "node-a")):
        assert listed is not None
        listed = registry.with_peer(listed, entry)
    assert listed is not None
    assert [peer for peer, _ in registry.departed(listed, A, {"node-a", "node-d"})] == [B.peer, "old"]
    assert [peer for peer, _ in registry.departed(listed, A, set())] == [B.peer, D.peer, "old"]


async def test_own_removal_is_detected_only_if_other_peers_are_listed() -> None:
    """As 2.8's check; but an object that is new, or empty, is no reason to discard what we own."""
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        ours = PeerRegistry(client, A)
        assert not await ours.was_own_peer_removed()
        assert server.objects.get("configmaps", "weave-net", "kube-system")
        await PeerRegistry(client, B).register_own_peer()
        assert await ours.was_own_peer_removed()
        await ours.register_own_peer()
        assert not await ours.was_own_peer_removed()


async def test_ring_is_recorded_once_in_the_format_of_earlier_releases() -> None:
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        first = PeerRegistry(client, A)
        await first.mark_new_installation()
        assert registry.ring(await first.register_own_peer()) == RingRecord(1, founded=False)
        await first.mark_founded("10.32.0.0/12")
        written = len([request for request in server.requests if request.method == "PUT"])
        await PeerRegistry(client, D).mark_new_installation()
        await PeerRegistry(client, D).mark_founded("10.32.0.0/12")
        assert len([request for request in server.requests if request.method == "PUT"]) == written
        annotations = server.objects.get("configmaps", "weave-net", "kube-system")["metadata"]["annotations"]
        assert annotations["weave-py/ring"] == '{"Nodes":1,"Founded":true}'
        assert annotations["weave-py/range"] == "10.32.0.0/12"


async def test_installation_is_not_new_if_weave_net_was_first() -> None:
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        await PeerRegistry(client, B).register_own_peer()
        await PeerRegistry(client, A).mark_new_installation()
        assert all(request.method != "PUT" for request in server.requests[3:])


async def test_no_peer_is_removed_if_our_node_is_unknown() -> None:
    """HOSTNAME is not the node's name: then everybody would seem to be gone."""

    async def remove(peer: str) -> None:
        raise AssertionError(peer)

    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        for own in (A, B):
            await PeerRegistry(client, own).register_own_peer()
        server.objects.put("nodes", node("node-a.example"))
        assert not await PeerRegistry(client, A).reclaim(remove)


async def test_connected_peer_keeps_its_addresses() -> None:
    """Its Node object was deleted by hand; the machine runs."""
    removed = []

    async def remove(peer: str) -> None:
        removed.append(peer)

    connected = {B.peer}
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        for own in (A, B):
            await PeerRegistry(client, own).register_own_peer()
        server.objects.put("nodes", node("node-a"))
        ours = PeerRegistry(client, A, reachable=connected.__contains__)
        assert not await ours.reclaim(remove)
        assert not removed
        connected.clear()
        assert await ours.reclaim(remove)
        assert removed == [B.peer]


@pytest.mark.parametrize("event", ["none", "node recreated", "node cleaned", "peer replaced", "reinstalled"])
async def test_recreated_list_alone_does_not_prove_removal(event: str) -> None:
    own = node(A.node)
    own["metadata"]["annotations"] = {} if event == "node cleaned" else {"weave.works/bridge-addresses": "10.32.0.1"}
    own["metadata"]["creationTimestamp"] = f"{2999 if event == 'node recreated' else 1999}-01-01T00:00:00Z"
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        server.objects.put("nodes", own)
        await PeerRegistry(client, A).register_own_peer()
        server.objects.remove("configmaps", "weave-net", "kube-system")
        first = PeerRegistry(client, B._replace(node=A.node) if event == "peer replaced" else B)
        if event == "reinstalled":
            await first.mark_new_installation()
        await first.register_own_peer()
        await first.mark_founded("10.32.0.0/12")
        assert await PeerRegistry(client, A).was_own_peer_removed() == (event != "none")


async def test_removed_peer_does_not_restore_its_entry() -> None:
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        server.objects.put("nodes", node(B.node))
        ours, other = PeerRegistry(client, A), PeerRegistry(client, B)
        await ours.register_own_peer()
        await other.register_own_peer()
        assert await other.reclaim(lambda peer: asyncio.sleep(0))
        for _ in range(2):
            await ours.restore_records("10.32.0.0/12")
            await other.restore_records("10.32.0.0/12")
            assert await ours.was_own_peer_removed()
            server.objects.remove("configmaps", "weave-net", "kube-system")
