"""Lists the router's components in start order: the core, what builds on the core, and optional features."""

import logging
from collections.abc import Callable

from weave_py.router.bridge.watch import BridgeWatch
from weave_py.router.containers.component import LocalContainers
from weave_py.router.daemon.core import Core, Prepared, create_core
from weave_py.router.daemon.handover import Handover
from weave_py.router.daemon.http_api import ApiBackend, HttpApi
from weave_py.router.daemon.lifecycle import Lifecycle
from weave_py.router.daemon.parts import Parts
from weave_py.router.daemon.takeover import OldRulesCleanup
from weave_py.router.links.component import MeshComponent
from weave_py.router.links.forwarding import Forwarding, WithoutIpam
from weave_py.router.links.known_peers import create_known_peers
from weave_py.router.links.mesh_mtu import MeshMtu
from weave_py.router.links.peer_memory import PeerMemory
from weave_py.router.links.restart import Restart
from weave_py.router.links.tunnel_guard import TunnelGuard
from weave_py.router.links.underlay import HostUnderlay
from weave_py.router.links.underlay_watch import UnderlayWatch
from weave_py.shared.config.settings import Settings
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.daemon import Daemon
from weave_py.shared.runtime.heap import Heap
from weave_py.shared.runtime.supervisor import Supervisor


def assemble(
    settings: Settings,
    prepared: Prepared,
    supervisor: Supervisor,
    on_handed_over: Callable[[], None],
    log: logging.Logger,
) -> Daemon:
    """Return the daemon for these settings, not yet started. `on_handed_over` must stop it. Raises StartError."""
    parts = Parts(settings)
    core = create_core(settings, parts, prepared, supervisor, log)
    daemon, router, datapaths, addresses = core.daemon, core.router, core.datapaths, core.addresses
    backend = ApiBackend(core.peers, daemon.prepare_report, daemon.report_overview, daemon.report, daemon.metrics)
    api = HttpApi(backend, daemon.add_routes, core.readiness, core.request_policy, settings, log)
    containers, bound, released_addresses, pods = _create_containers(core), None, None, None
    if addresses and parts.bound_addresses and parts.released_addresses:
        ipam, families = addresses.service, addresses.families
        bound = parts.bound_addresses(ipam, families, core.bindings, core.store, router.knows, log)
        released_addresses = parts.released_addresses(
            router.ourself, ipam, families, core.bindings.table, core.store, log
        )
    internal = None
    if core.dns is not None and parts.internal_containers:
        internal = parts.internal_containers(core.dns, core.endpoints.records, core.store)
    if parts.pods:
        pods = parts.pods(
            settings,
            core.store,
            core.endpoints,
            core.host_model,
            released_addresses,
            core.exposure,
            core.bindings.find_mac_owner,
            api.create_control_server,
            log,
            start_check=core.start_check,
            is_node=core.is_node,
        )
    restorers = [*datapaths.restorers, core.raw_sockets.restore_programs, *([pods.filters.restore] if pods else [])]
    core.exposure.on_rules_checked = datapaths.restore_rules

    router.underlay = underlay = HostUnderlay(settings.bridge, settings.host, settings.excluded_underlay)

    # The components stop in reverse order, so IPAM's last gossip still finds the mesh.
    daemon.add(
        core.host_model,
        Forwarding(datapaths, settings, core.host),
        MeshMtu(router, datapaths, core.exposure, settings, core.host, core.store, log),
        core.raw_sockets,
        core.exposure,
        TunnelGuard(router, datapaths, core.peers.list_ips, core.host_model.read_rule_versions, log),
        UnderlayWatch(underlay, core.host_model, core.mesh.on_address_changed, log),
        core.peers,
        PeerMemory(router, core.store, log, is_node=core.is_node),
        create_known_peers(router, core.store, core.peers.list_ips, log),
        MeshComponent(core.mesh, core.peers, datapaths, log),
        Restart(core.mesh, datapaths, core.store, log),
        addresses or WithoutIpam(datapaths.drop_peer),
        bound,
        core.names or _create_name_retraction(core),
        internal,
        containers,
        core.bindings,
        released_addresses,
        parts.owner_relay(router.ourself, router.density) if parts.owner_relay else None,
        core.anti_entropy,
        core.passwords,
        BridgeWatch(
            datapaths.bridge_shape, core.host_model, core.exposure, restorers, core.mesh.on_address_changed, log
        ),
        OldRulesCleanup(settings.bridge, settings.expect_npc, log),
        core.doctor,
        Heap(),
        supervisor,
    )
    for create_components in prepared.features:
        daemon.add(*create_components(core))
    lifecycle = Lifecycle(core.store, lambda: bool(supervisor.fatal_failures), log, has_ipam=addresses is not None)
    prefix, update_dns = core.store.path.removesuffix("data.sqlite"), core.names.update_sockets if core.names else None
    daemon.add(Handover(prefix, settings, on_handed_over, update_dns, log, is_working=core.readiness.is_working))
    # The control API's first response means that the router is ready, so nothing that can fail follows it.
    daemon.add(pods, api, lifecycle)
    return daemon


def _create_name_retraction(core: Core) -> Component | None:
    if not core.store.names():
        return None
    from weave_py.router.names.retraction import NameRetraction

    return NameRetraction(core.router, core.log)


def _create_containers(core: Core) -> LocalContainers:
    async def prepare() -> None:
        # Names come first, since IPAM's first commit may remove some.
        if core.dns is not None:
            await core.dns.start(None)
        if core.addresses is not None:
            await core.addresses.restore_ring()
        # Components load concurrently, and an earlier reading would not claim the host's addresses for it.
        await core.exposure.restored.wait()

    return LocalContainers(core.endpoints, core.store, prepare, core.log, core.bindings.table.own)
