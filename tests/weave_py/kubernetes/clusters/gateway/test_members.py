"""The membership component on loopback, with a stand-in API server for each cluster."""

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from ipaddress import IPv4Address
from random import Random

import pytest

from mesh.base.config import MeshConfig
from mesh.tcp import LoopScheduler, MeshService
from tests.mesh.sim import SimOverlay
from tests.weave_py.kubernetes.clusters.simulation import parse_networks
from tests.weave_py.kubernetes.clusters.test_aliases import define_node
from tests.weave_py.shared.kube_api.api_server import ApiServer
from weave_py.kubernetes.clusters.gateway.context import OwnPod, ReplicaContext
from weave_py.kubernetes.clusters.gateway.members import Members
from weave_py.kubernetes.clusters.gateway.tunnel import MESH_TIMING
from weave_py.kubernetes.clusters.keys import ClusterKey, derive_peer_name
from weave_py.kubernetes.clusters.member import MemberView
from weave_py.kubernetes.clusters.members import read_roster
from weave_py.kubernetes.clusters.names import NAMESPACE, OBJECT_NAME, ClusterError
from weave_py.kubernetes.clusters.secret import ClusterSettings, Invitation, encode_settings
from weave_py.kubernetes.clusters.state import ClusterSetStatus, Exports, read_status
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig

METADATA = {"name": OBJECT_NAME, "namespace": NAMESPACE}
PODS = parse_networks("10.32.0.0/12")
LOG = logging.getLogger("test-gateway")


@dataclass
class Site:
    """A cluster's API server and settings, and the aliases that its gateway has last set."""

    api: ApiServer
    settings: ClusterSettings
    port: int
    routed: object = None
    is_delivering: bool = True

    def write_settings(self, **changes: object) -> None:
        self.settings = replace(self.settings, revision=self.settings.revision + 1, **changes)  # type: ignore[arg-type]
        secret = next(iter(self.api.objects.all("secrets")), {"metadata": METADATA, "data": {}})
        self.api.objects.put(
            "secrets", secret | {"data": secret["data"] | {"settings": encode_settings(self.settings)}}
        )

    async def await_status(self, check: Callable[[ClusterSetStatus], object]) -> ClusterSetStatus:
        async with asyncio.timeout(60):
            while not (
                (status := read_status(self.api.objects.get("configmaps", OBJECT_NAME, NAMESPACE))) and check(status)
            ):
                await asyncio.sleep(0.02)
        return status

    @contextlib.asynccontextmanager
    async def run_gateway(self, pod_name: str = "gateway") -> AsyncIterator[Members]:
        secret = self.api.objects.get("secrets", OBJECT_NAME, NAMESPACE)
        name, passwords = derive_peer_name(ClusterKey(self.settings.private_key).public), (self.settings.mesh_id,)
        config = MeshConfig(name, self.settings.name, passwords, host="127.0.0.1", port=self.port, discovery=False)
        service = MeshService(config, uid=Random().getrandbits(63), rng=Random(), log=LOG, timing=MESH_TIMING)
        service.attach_overlay(SimOverlay(LoopScheduler(asyncio.get_running_loop()), 0.001))
        pod = OwnPod(pod_name, "n1", (IPv4Address("10.32.0.5"),), PODS, 1376)

        def set_aliases(view: MemberView) -> None:
            self.routed = view.local.aliases if view.local else (), {one.gateway: one.aliases for one in view.others}

        async with KubeClient(ApiConfig(self.api.url)) as client, asyncio.TaskGroup() as group:
            context = ReplicaContext(client, NAMESPACE, LOG, pod)
            members = Members(context, secret, service, lambda key: self.is_delivering)
            members.subscribe(set_aliases)
            members.count_exports = lambda: {"west": Exports(1, 2)}
            await service.start()
            await members.start()
            tasks = [group.create_task(run()) for run in members.list_tasks().values()]  # type: ignore[arg-type, var-annotated]
            try:
                yield members
            finally:
                for task in tasks:
                    task.cancel()
                await service.stop()


@contextlib.asynccontextmanager
async def create_site(name: str, **settings: object) -> AsyncIterator[Site]:
    # The bound socket keeps the port from other tests, and the gateway can still listen on it.
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        async with ApiServer() as api:
            site = Site(
                api, ClusterSettings(name, os.urandom(32), bytes(8), b"s" * 32, PODS), reservation.getsockname()[1]
            )
            site.write_settings(**settings)
            api.objects.put("configmaps", {"metadata": METADATA})
            yield site


async def test_secret_with_another_pod_range_is_reported_and_does_not_hinder_leaving() -> None:
    async with create_site("west", pods=parse_networks("10.32.0.0/16")) as west, west.run_gateway():
        status = await west.await_status(bool)
        assert "pod range 10.32.0.0/12, but its Secret was made for 10.32.0.0/16" in str(status.local.problem)
        west.write_settings(is_leaving=True)
        assert (await west.await_status(lambda status: status.local.state == "left")).local.problem is None


async def test_gateway_joins_resumes_from_its_secret_and_removes(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    async with (
        create_site("west") as west,
        create_site("east", inviter="west", inviter_addresses=(f"127.0.0.1:{west.port}",)) as east,
        contextlib.AsyncExitStack() as gateways,
    ):
        west.write_settings(invitations=(Invitation(east.settings.secret),))
        east.write_settings(inviter_key=ClusterKey(west.settings.private_key).public)
        await gateways.enter_async_context(east.run_gateway())
        await east.await_status(lambda status: status.local.problem and status.local.problem.code == "closed-port")
        west.api.objects.put("nodes", define_node("n1", "127.0.0.1"))
        spec = {"type": "NodePort", "ports": [{"port": 7783, "nodePort": west.port}]}
        west.api.objects.put("services", {"metadata": METADATA | {"name": "weave-gateway"}, "spec": spec})
        west.write_settings(node_port=west.port)
        async with west.run_gateway() as members:
            status = await east.await_status(lambda status: status.others and status.others[0].state == "connected")
            assert (status.others[0].exports, status.local.problem) == (Exports(1, 2), None)
            await west.await_status(lambda status: status.others and status.others[0].state == "connected")
            west.is_delivering = False
            await west.await_status(lambda status: members.view.undelivered)
            west.is_delivering = True
            await west.await_status(lambda status: not members.view.undelivered)
            members.diagnosis.find_cut_off = lambda key: "east"
            await west.await_status(lambda status: status.others[0].state == "unreachable" and status.others[0].problem)
            assert members.view.undelivered and not members.diagnosis.is_isolated()
            members.diagnosis.find_cut_off = lambda key: ""
            west.write_settings(accepted=parse_networks("fd00:5::/48"))
            applied = await west.await_status(lambda status: status.revision == west.settings.revision)
            assert applied.accepted == west.settings.accepted
            routed = west.routed
            assert routed == (parse_networks("248.0.0.0/12"), {members.view.others[0].gateway: status.local.aliases})

        west.routed = None
        async with west.run_gateway("successor"):
            assert west.routed == routed
            await west.await_status(
                lambda status: status.gateway_pod == "successor" and status.others[0].state == "connected"
            )
            west.write_settings(removed=(ClusterKey(east.settings.private_key).public,))
            assert (await west.await_status(lambda status: status.revision == west.settings.revision)).others == ()
            await east.await_status(lambda status: status.local.state == "removed")
            assert east.routed == ((), {})
    assert "east: removed" in caplog.text
    assert not any(text in caplog.text for text in ("s" * 32, "c3Nzc3Nz"))


async def test_config_map_is_restored_and_a_failed_write_repeated() -> None:
    async with create_site("west") as west:
        west.api.fail(503, method="PATCH", times=3)
        async with west.run_gateway():
            status = await west.await_status(lambda status: status.revision == west.settings.revision)
            west.api.objects.put("configmaps", {"metadata": METADATA})
            assert await west.await_status(bool) == status


def test_damaged_secret_gets_one_line() -> None:
    with pytest.raises(ClusterError, match="has no key 'settings'; 'kubectl weave cluster leave'"):
        read_roster({"data": {}}, float)
