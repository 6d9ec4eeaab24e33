"""A node's tasks in its cluster, with the stand-in API server: dialling, removal of peers, condition."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from random import Random
from unittest.mock import AsyncMock, Mock

import pytest

from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.members import OTHER, OWN, Router, put, until
from tests.weave_py.shared.kube_api.nodes import node
from tests.weave_py.shared.kube_api.resources import StatusError
from weave_py.kubernetes.node import peers
from weave_py.kubernetes.node.node_sync import NodeSync
from weave_py.kubernetes.node.peers import NETWORK_UNAVAILABLE, condition_of
from weave_py.kubernetes.node.reclaim import PeerRegistry
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.pod_subnet import PEERS_ANNOTATION, RANGE_ANNOTATION


@contextlib.asynccontextmanager
async def member(
    server: ApiServer,
    router: Router,
    *,
    fast: float = 200.0,
    targets: tuple[str, ...] = (),
    reachable: Callable[[str], bool] = lambda peer: False,
) -> AsyncIterator[NodeSync]:
    """Runs it; its clock and its waits go `fast` times as fast."""
    loop = asyncio.get_running_loop()

    async def sleep(seconds: float) -> None:
        await asyncio.sleep(seconds / fast)

    async with KubeClient(ApiConfig(server.url)) as client:
        registry = PeerRegistry(client, OWN, reachable=reachable, rng=Random(1), sleep=sleep)
        made = NodeSync(
            client,
            registry,
            router,
            (),
            initial_targets=targets,
            rng=Random(2),
            sleep=sleep,
            clock=lambda: loop.time() * fast,
        )
        running = asyncio.create_task(made.run())
        try:
            yield made
            assert not running.done()
        finally:
            running.cancel()
            await asyncio.wait([running])


async def test_new_node_is_dialled_and_deleted_node_is_reclaimed() -> None:
    async with ApiServer() as server:
        put(server, 1)
        put(server, 2)
        router = Router()
        async with member(server, router):
            async with KubeClient(ApiConfig(server.url)) as client:
                await PeerRegistry(client, OTHER).register_own_peer()
            await until(lambda: server.watching == 1 and router.calls == [(("10.0.0.2",), False)])
            put(server, 3)
            await until(lambda: router.calls[-1] == (("10.0.0.3",), False))
            server.objects.remove("nodes", "n2")
            await until(lambda: len(router.calls) >= 4)
            assert router.calls[2:] == [OTHER.peer, (("10.0.0.3",), True)]


async def test_node_deleted_while_connected_is_reclaimed_when_its_peer_leaves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("weave_py.kubernetes.node.node_sync._RECLAIM_RETRY_S", 1e9)
    async with ApiServer() as server:
        put(server, 1)
        async with KubeClient(ApiConfig(server.url)) as client:
            await PeerRegistry(client, OTHER).register_own_peer()
        router, reachable = Router(), Mock(return_value=True)
        async with member(server, router, reachable=reachable):
            await until(lambda: reachable.called)
            assert OTHER.peer not in router.calls
            reachable.return_value = False
            await until(lambda: OTHER.peer in router.calls)


async def test_node_deleted_while_unwatched_is_reclaimed() -> None:
    """Its deletion is no event: a new list shows it."""
    async with ApiServer() as server:
        for number in (1, 2, 3):
            put(server, number)
        router = Router()
        async with member(server, router):
            async with KubeClient(ApiConfig(server.url)) as client:
                await PeerRegistry(client, OTHER).register_own_peer()
            await until(lambda: server.watching == 1)
            server.fail(500, path="watch=", times=2)
            server.hang(path="nodes.limit=")
            server.reset_watches()
            server.objects.remove("nodes", "n2")
            server.objects.compact()
            await until(lambda: server.hanging == 1)
            server.release()
            await until(lambda: OTHER.peer in router.calls and (("10.0.0.3",), True) in router.calls)


async def test_stored_target_of_a_node_deleted_before_the_start_is_dropped() -> None:
    async with ApiServer() as server:
        put(server, 1)
        put(server, 2)
        router = Router()
        async with member(server, router, targets=("10.0.0.2", "10.0.0.3")):
            await until(lambda: server.watching == 1 and router.calls == [(("10.0.0.2",), True)])
            put(server, 4)
            await until(lambda: router.calls[1:] == [(("10.0.0.4",), False)])


async def test_changed_node_address_replaces_the_old_target() -> None:
    async with ApiServer() as server:
        put(server, 1)
        put(server, 2)
        router = Router()
        async with member(server, router):
            await until(lambda: bool(router.calls) and server.watching == 1)
            server.objects.put("nodes", node("n2", ("InternalIP", "10.0.0.22")))
            await until(lambda: router.calls[-1] == (("10.0.0.22",), True))


async def test_reclaim_is_retried_after_api_and_router_errors() -> None:
    """At the start everything fails a few times; in the end all is done."""
    async with ApiServer() as server:
        put(server, 1)
        async with KubeClient(ApiConfig(server.url)) as client:
            await PeerRegistry(client, OTHER).register_own_peer()
        server.fail(503, times=10)
        server.drop(times=6)
        server.fail(403, "Forbidden", method="PATCH", times=3)
        router = Router(refuses=2)
        async with member(server, router):
            await until(lambda: router.calls == [OTHER.peer])
            await until(lambda: condition_of(server.objects.get("nodes", "n1"), NETWORK_UNAVAILABLE) is not None)


async def test_node_condition_follows_the_routers_health() -> None:
    async with ApiServer() as server:
        put(server, 1)

        def status() -> str:
            return str((condition_of(server.objects.get("nodes", "n1"), NETWORK_UNAVAILABLE) or {}).get("status"))

        router = Router()
        async with member(server, router):
            await until(lambda: status() == "False")
            router.problem = "no peer answers"
            await until(lambda: status() == "True")
            condition = condition_of(server.objects.get("nodes", "n1"), NETWORK_UNAVAILABLE)
            assert condition is not None and condition["message"] == "no peer answers"
            router.problem = ""
            await until(lambda: status() == "False")
            # A node that registers anew has lost it.
            server.objects.remove("nodes", "n1")
            put(server, 1)
            await until(lambda: status() == "False")


async def test_router_founds_no_ring_until_the_listed_node_is_deleted() -> None:
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        put(server, 1)
        server.objects.put("nodes", node("n2", ready="Unknown"))
        await PeerRegistry(client, OTHER).register_own_peer()
        router = Router(ring=False)
        async with member(server, router) as made:
            await until(lambda: len(router.plans) > 2)
            assert set(router.plans) == {(0, ("n2",))}
            assert made.error is None
            server.objects.remove("nodes", "n2")
            await until(lambda: router.plans[-1] == (1, ()))
            router.ring = True
            await until(lambda: OTHER.peer in router.calls)


async def test_ring_is_recorded_once_it_exists() -> None:
    async with ApiServer() as server:
        put(server, 1)
        router = Router(ring=False)

        def recorded() -> str:
            held = server.objects.get("configmaps", "weave-net", "kube-system")
            return str(held["metadata"].get("annotations", {}).get("weave-py/ring", ""))

        async with member(server, router):
            await until(lambda: server.watching == 1 and bool(server.objects.all("configmaps")))
            assert "true" not in recorded()
            router.ring = True
            await until(lambda: '"Founded":true' in recorded())


async def test_peer_with_an_unknown_node_name_is_not_registered(caplog: pytest.LogCaptureFixture) -> None:
    """Others would take it for gone, and take its addresses over while it is restarted."""
    async with ApiServer() as server:
        put(server, 2)

        def annotations() -> str:
            with contextlib.suppress(StatusError):
                return str(server.objects.get("configmaps", "weave-net", "kube-system")["metadata"].get("annotations"))
            return ""

        async with member(server, Router()) as made:
            await until(lambda: "the cluster has no node n1: HOSTNAME must be its name there" in caplog.text)
            assert OWN.peer not in annotations()
            assert "the cluster has no node n1" in str(made.error)
            put(server, 1)
            await until(lambda: OWN.peer in annotations() and not made.error)


async def test_unexpected_error_of_one_task_ends_the_sync() -> None:
    class BrokenRouter(Router):
        def get_ring_range(self) -> str:
            raise RuntimeError("injected fault")

    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        with pytest.raises(ExceptionGroup) as raised:
            await asyncio.wait_for(NodeSync(client, PeerRegistry(client, OWN), BrokenRouter(), ()).run(), 60)
    assert [str(error) for error in raised.value.exceptions] == ["injected fault"]


async def test_running_router_restores_a_deleted_config_map() -> None:
    def is_recorded() -> bool:
        with contextlib.suppress(StatusError):
            found = server.objects.get("configmaps", "weave-net", "kube-system")["metadata"].get("annotations", {})
            return OWN.peer in found.get(PEERS_ANNOTATION, "") and found.get(RANGE_ANNOTATION) == "10.32.0.0/12"
        return False

    async with ApiServer() as server:
        put(server, 1)
        async with member(server, Router()):
            for _ in range(2):
                await until(is_recorded)
                server.objects.remove("configmaps", "weave-net", "kube-system")


@pytest.mark.parametrize("count", [3, 60])
async def test_node_that_changes_or_joins_is_the_only_one_examined(count: int, monkeypatch) -> None:
    async with ApiServer() as server:
        for number in range(1, count):
            put(server, number)
        # Without a ring, no removal of peers examines the nodes meanwhile.
        async with member(server, router := Router(ring=False, problem="starting"), fast=1) as node_sync:
            await until(lambda: bool(router.calls))
            monkeypatch.setattr(peers, "address_of", address_of := Mock(wraps=peers.address_of))
            server.objects.put("nodes", node("n2", ("InternalIP", "10.0.0.2"), ready="Unknown"))
            put(server, count)
            await until(lambda: router.calls[-1] == ((f"10.0.0.{count}",), False))
            assert address_of.call_count == 3
            assert node_sync.down_nodes == {"n2": "10.0.0.2"}
            put(server, 2)
            await until(lambda: not node_sync.down_nodes)


@pytest.mark.parametrize("count", [4, 60])
async def test_reclaiming_reads_only_our_node_and_those_that_the_watch_lacks(count: int) -> None:
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        for number in (1, *range(3, count)):
            put(server, number)
        for entry in (OWN, OTHER, OTHER._replace(peer="00:00:00:00:00:03", node="n3")):
            await PeerRegistry(client, entry).register_own_peer()
        router, watched = Router(), [f"n{number}" for number in (1, *range(4, count))]
        assert await PeerRegistry(client, OWN).reclaim(router.remove_peer, watched)
        assert router.calls == [OTHER.peer]
        assert {request.name for request in server.requests if request.resource == "nodes"} == {"n1", "n2", "n3"}


@pytest.mark.parametrize(("nodes", "longest_wait"), [(250, 5.0), (2000, 40.0)])
async def test_wait_before_a_reclaim_grows_with_a_large_cluster(nodes: int, longest_wait: float) -> None:
    sleep = AsyncMock(side_effect=InterruptedError)
    registry = AsyncMock(own=OWN)
    registry.reclaim.side_effect = lambda *arguments: made._departed.set() or True
    made = NodeSync(AsyncMock(), registry, Router(), (), rng=Mock(random=lambda: 1.0), sleep=sleep)
    made.nodes = Mock(objects=dict.fromkeys(range(nodes)), synced=False)
    with pytest.raises(InterruptedError):
        await made._reclaim_addresses()
    sleep.assert_awaited_once_with(longest_wait)
