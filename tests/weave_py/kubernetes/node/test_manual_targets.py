"""Targets of `weave connect` on a Kubernetes node."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from weave_py.kubernetes.node.manual_targets import ManualTargets
from weave_py.shared.store.store import Store

NODES = [{"metadata": {"name": "n2"}, "status": {"addresses": [{"type": "InternalIP", "address": "10.0.0.2"}]}}]


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    opened = Store(str(tmp_path / "weave"))
    yield opened
    opened.close()


def restart_with(store: Store, *manual: str) -> ManualTargets:
    asyncio.run(ManualTargets(store, ["10.0.0.2"]).on_targets_changed(["10.0.0.2", *manual]))
    return ManualTargets(store, ["10.0.0.2"])


def test_target_that_becomes_a_node_is_forgotten_with_that_node(store: Store) -> None:
    targets = restart_with(store, "10.0.0.3", "192.0.2.1")
    targets.add_nodes(["10.0.0.3"])
    asyncio.run(targets.on_targets_changed(["10.0.0.2", "10.0.0.3", "192.0.2.1"]))
    assert ManualTargets(store, []).stored == ["192.0.2.1"]
    assert targets.list_departed(["10.0.0.2"]) == ["10.0.0.3"]


def test_stored_peers_of_a_start_without_api_server_stay_manual(store: Store) -> None:
    restart_with(store, "192.0.2.1")
    asyncio.run(ManualTargets(store, ["10.0.0.2", "192.0.2.1"]).on_targets_changed(["10.0.0.2", "192.0.2.1"]))
    assert ManualTargets(store, []).stored == ["192.0.2.1"]


def test_targets_are_awaited_until_the_mesh_has_had_a_foreign_peer(store: Store) -> None:
    targets = restart_with(store, "192.0.2.1")
    assert targets.list_awaited(NODES, ["n2"]) == ["192.0.2.1"]
    assert targets.list_awaited(NODES, ["n2", "elsewhere"]) == []
    assert targets.list_awaited(NODES, ["n2"]) == []


def test_forgotten_new_and_local_targets_are_not_awaited(store: Store) -> None:
    targets = restart_with(store, "192.0.2.1", "n2", "10.0.0.2:6783")
    asyncio.run(targets.on_targets_changed(["n2", "10.0.0.2:6783", "192.0.2.9"]))
    assert targets.list_awaited(NODES, ["n2"]) == []
