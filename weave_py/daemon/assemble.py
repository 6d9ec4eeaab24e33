"""Constructs the router's components, gives each what it uses, and lists them in start order.

Optional components are imported late, so that a router without them starts faster and needs less memory.
"""

import logging
import random
import secrets
from collections.abc import Mapping, Sequence
from functools import partial
from ipaddress import IPv4Address, ip_network
from pathlib import Path
from typing import NamedTuple

from mesh.base.config import MeshConfig
from mesh.base.names import PeerName
from mesh.tcp import MeshService
from mesh.topology.short_ids import default_short_id
from weave_py.addresses.component import IpamComponent, WithoutIpam
from weave_py.agreement.component import AntiEntropy
from weave_py.bridge.exposure import Exposure
from weave_py.bridge.firewall.plan import FirewallPlan
from weave_py.bridge.firewall.underlay_bridges import find_underlay
from weave_py.bridge.watch import BridgeWatch
from weave_py.config.passwords import PasswordError
from weave_py.config.settings import Settings, SettingsError
from weave_py.containers.bindings import Bindings
from weave_py.containers.bound_addresses import BoundAddresses
from weave_py.containers.component import LocalContainers
from weave_py.containers.vacancies import Vacancies
from weave_py.daemon.core import ComponentFactory, Core
from weave_py.daemon.doctor import Doctor
from weave_py.daemon.http_api import ApiBackend, HttpApi
from weave_py.daemon.lifecycle import Lifecycle
from weave_py.daemon.readiness import Readiness
from weave_py.daemon.ready import ReadinessProbe
from weave_py.daemon.takeover import OldRulesCleanup
from weave_py.http.listeners import find_port_to_block
from weave_py.http.request_policy import RequestPolicy
from weave_py.http.server import HttpConnection
from weave_py.ipam.interfaces import IpamError
from weave_py.links.component import MeshComponent, explain_bind_error
from weave_py.links.datapaths.assembly import UdpBindError, build_datapaths
from weave_py.links.datapaths.setup import HostDatapath
from weave_py.links.direct_peers import DirectPeers
from weave_py.links.forwarding import Forwarding
from weave_py.links.groups import GroupGossip
from weave_py.links.passwords import Passwords
from weave_py.links.raw_socket_guard import RawSocketGuard
from weave_py.links.tunnel_guard import TunnelGuard
from weave_py.links.underlay import HostUnderlay
from weave_py.runtime.check import CheckedHost
from weave_py.runtime.daemon import Daemon
from weave_py.runtime.errors import StartError
from weave_py.runtime.heap import Heap
from weave_py.runtime.limits import list_host_names, raise_descriptor_limit
from weave_py.runtime.supervisor import Supervisor
from weave_py.store.passwords import PasswordFile
from weave_py.store.store import Store


class Prepared(NamedTuple):
    """What the process has opened and decided before its event loop runs."""

    name: PeerName
    store: Store
    passwords: PasswordFile
    peers: Sequence[str]
    host: HostDatapath
    is_node: bool
    features: Sequence[ComponentFactory]
    own_addresses: Mapping[IPv4Address, bool]


def assemble(settings: Settings, prepared: Prepared, supervisor: Supervisor, log: logging.Logger) -> Daemon:
    """Return the daemon for these settings, not yet started. Raises StartError."""
    store, bridge = prepared.store, settings.bridge
    # The mesh derives its limits from the number of descriptors, so this comes first.
    policy: RequestPolicy[HttpConnection] = RequestPolicy(
        list_host_names(settings.http_names),
        root_only=settings.http_users == "root",
        distrusts_uid=prepared.is_node and bool(settings.socket_path),
        descriptors=raise_descriptor_limit(),
    )
    try:
        service = _create_mesh(settings, prepared, prepared.passwords.current(), log)
        router = service.router
        datapaths = build_datapaths(settings, prepared.host, service, log)
        peers = DirectPeers(prepared.peers, service, store, log)
        underlay = partial(find_underlay, bridge, settings.peer_bridges, settings.host)
        plan = plan_rules(settings, is_node=prepared.is_node)
        exposure = Exposure(plan, store, log, settings.docker_bridge, peers.list_ips, underlay, prepared.own_addresses)
        ipam = None
        if settings.ipalloc_range is not None:
            ipam = IpamComponent(settings, router, store, exposure, peers.count_unresolved, datapaths.drop_peer, log)
    except UdpBindError as error:
        raise explain_bind_error("udp", settings.host, settings.port, error) from error
    except (PasswordError, SettingsError, IpamError) as error:
        raise StartError(str(error)) from error

    daemon = Daemon(router.open_channel, supervisor)
    datapaths.on_peer_gone = daemon.on_peer_gone
    mesh = MeshComponent(service, peers, datapaths, supervisor.start_tasks, log)
    dns = None
    if settings.names is not None:
        from weave_py.names.component import DnsComponent

        dns = DnsComponent(settings, router, store, exposure, ipam, log)
    allocator, names = None if ipam is None else ipam.service, None if dns is None else dns.service
    bindings = Bindings(bridge, router, log)
    datapaths.set_bindings(bindings.table)
    bound = None if ipam is None else BoundAddresses(ipam.service, ipam.families, bindings, store, router.knows, log)
    vacancies = None if ipam is None else Vacancies(router.ourself, ipam.service, ipam.families, bindings.table, log)
    anti_entropy = AntiEntropy(router, daemon.digests, None if ipam is None else ipam.digest_gossip)
    prefix, root = store.path.removesuffix("data.sqlite"), Path(settings.host_root or "/")
    host = CheckedHost(bridge=bridge, port=settings.port, control=settings.http_address, prefix=prefix, files=root)
    doctor = Doctor(
        host, router, daemon.report, (anti_entropy.gossip.count_differing_peers, bindings.list_duplicates), log
    )
    readiness = ReadinessProbe(
        Readiness(settings.ready_patience),
        peers.status,
        lambda: allocator is None or allocator.ready,
        daemon.list_failures,
    )
    backend = ApiBackend(peers, daemon.report_overview, daemon.report, daemon.metrics)
    api = HttpApi(backend, daemon.add_routes, readiness, policy, settings, log)
    list_members = dict if ipam is None else ipam.list_owners
    raw_sockets = RawSocketGuard(settings, prepared.host, log, is_node=plan.is_node)
    datapaths.tap_guards.append(raw_sockets.restore_programs)
    passwords = Passwords(router, prepared.passwords, settings, datapaths.set_passwords, list_members)
    core = Core(
        settings, prepared.is_node, log, daemon, store, service, peers, passwords, prepared.host, datapaths, exposure,
        bindings, ipam, names, doctor, readiness, policy,
    )  # fmt: skip
    containers = LocalContainers(
        bridge,
        settings.proc_path,
        store,
        ipam,
        names,
        log,
        is_node=plan.is_node,
        is_own_address=exposure.is_own,
    )
    pods, restorers = None, [*datapaths.restorers, raw_sockets.restore_programs]
    if settings.socket_path:
        from weave_py.cni.component import Pods

        pods = Pods(
            settings,
            store.path,
            allocator,
            vacancies,
            exposure,
            bindings.find_mac_owner,
            containers.watch_cni_port,
            api.create_control_server,
            log,
        )
        restorers.append(pods.filters.restore)

    # They stop in reverse order, so IPAM's last gossip still finds the mesh.
    daemon.add(
        Forwarding(datapaths, settings, prepared.host, log),
        raw_sockets,
        exposure,
        TunnelGuard(router, datapaths, peers.list_ips, log),
        peers,
        mesh,
        ipam or WithoutIpam(datapaths.drop_peer),
        bound,
        dns,
        containers,
        bindings,
        vacancies,
        GroupGossip(router),
        anti_entropy,
        passwords,
        BridgeWatch(datapaths.bridge_shape, exposure, restorers, service.on_address_changed, log),
        OldRulesCleanup(bridge, settings.expect_npc, log),
        doctor,
        Heap(),
        supervisor,
    )
    for create_components in prepared.features:
        daemon.add(*create_components(core))
    # The control API's first response means that the router is ready, so nothing that can fail follows it.
    daemon.add(pods, api, Lifecycle(store, lambda: bool(supervisor.fatal_failures), log))
    return daemon


def plan_rules(settings: Settings, *, is_node: bool = False) -> FirewallPlan:
    """Return the packet rules that follow from the flags alone. `is_node` means Kubernetes."""
    is_node = is_node or settings.expect_npc
    routes_for_all = not settings.route_from and (is_node or settings.export_routes or not settings.passwords)
    return FirewallPlan(
        settings.bridge,
        control_port=find_port_to_block(settings.http_address),
        mesh_port=settings.port,
        expect_npc=settings.expect_npc,
        no_masq_local=settings.no_masq_local,
        no_masq_to=settings.no_masq_to,
        vxlan_port=settings.port + 1 if settings.fastdp else None,
        route_from=None if routes_for_all else tuple(dict.fromkeys((*settings.route_from, *settings.no_masq_to))),
        is_node=is_node,
        distrusts_net_raw=is_node or bool(settings.passwords),
        dscp=settings.dscp,
    )


def _create_mesh(
    settings: Settings, prepared: Prepared, passwords: tuple[bytes, ...], log: logging.Logger
) -> MeshService:
    config = MeshConfig(
        name=prepared.name,
        nickname=settings.nickname,
        passwords=passwords,
        password_optional=settings.password_optional,
        host=settings.host,
        port=settings.port,
        conn_limit=settings.conn_limit,
        min_protocol_version=settings.min_protocol_version,
        discovery=settings.discovery,
        trusted_subnets=settings.trusted_subnets,
        mesh_degree=settings.mesh_degree,
        nat_traversal=settings.nat_traversal,
        overlay_subnets=() if settings.ipalloc_range is None else (ip_network(str(settings.ipalloc_range)),),
    )
    uid, rng = secrets.randbits(64) or 1, random.Random(secrets.randbits(256))
    short_id = (
        default_short_id(prepared.name) if prepared.host.previous_short_id is None else prepared.host.previous_short_id
    )
    service = MeshService(config, uid=uid, rng=rng, log=log, short_id=short_id)
    service.router.underlay = HostUnderlay(settings.bridge, settings.host, settings.excluded_underlay)
    return service
