"""Constructs the parts of the router on which other components build."""

import logging
import os
import random
import secrets
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from ipaddress import IPv4Network, ip_network
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from mesh.base.config import LIMITS, MeshConfig
from mesh.base.names import PeerName
from mesh.router import Router
from mesh.tcp import MeshService
from mesh.topology.short_ids import default_short_id
from weave_py.router.agreement.component import AntiEntropy
from weave_py.router.bridge.exposure import Exposure
from weave_py.router.bridge.firewall.plan import FirewallPlan
from weave_py.router.bridge.firewall.underlay_bridges import find_underlay
from weave_py.router.bridge.host_model import HostModel
from weave_py.router.cni.start_check import StartCheck
from weave_py.router.containers.bindings import Bindings
from weave_py.router.containers.effects import LeasesAndNames
from weave_py.router.containers.host_reader import HostReader
from weave_py.router.containers.table import EndpointTable
from weave_py.router.daemon.doctor import Doctor
from weave_py.router.daemon.parts import Parts
from weave_py.router.daemon.ready import Readiness, ReadinessProbe
from weave_py.router.links.component import explain_bind_error
from weave_py.router.links.datapaths.assembly import DataPaths, UdpBindError, build_datapaths
from weave_py.router.links.datapaths.setup import HostDatapath
from weave_py.router.links.direct_peers import DirectPeers
from weave_py.router.links.mesh_mtu import is_jumbo_by_default
from weave_py.router.links.passwords import Passwords
from weave_py.router.links.raw_socket_guard import RawSocketGuard
from weave_py.shared.config.passwords import PasswordError
from weave_py.shared.config.settings import Settings, SettingsError
from weave_py.shared.features import Hook
from weave_py.shared.http.listeners import find_port_to_block
from weave_py.shared.http.request_policy import RequestPolicy
from weave_py.shared.http.server import HttpConnection
from weave_py.shared.ipam.interfaces import IpamError
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.daemon import Daemon
from weave_py.shared.runtime.errors import StartError
from weave_py.shared.runtime.limits import list_host_names, raise_descriptor_limit
from weave_py.shared.runtime.supervisor import Supervisor
from weave_py.shared.store.host_records import HostRecords
from weave_py.shared.store.passwords import PasswordFile
from weave_py.shared.store.store import Store

if TYPE_CHECKING:
    from dns.service import NameService
    from weave_py.router.addresses.component import IpamComponent
    from weave_py.router.names.component import DnsComponent
    from weave_py.shared.ipam.service import Ipam


class Core(NamedTuple):
    """The parts of the router from which other components are made."""

    settings: Settings
    on_kubernetes: bool  # `weave-kube` has started the router
    is_node: bool  # it distrusts pods, which `--expect-npc` also asks for
    log: logging.Logger
    daemon: Daemon
    store: Store
    mesh: MeshService
    peers: DirectPeers
    passwords: Passwords
    host: HostDatapath
    host_model: HostModel
    datapaths: DataPaths
    raw_sockets: RawSocketGuard
    exposure: Exposure
    bindings: Bindings
    addresses: IpamComponent | None
    names: DnsComponent | None
    endpoints: EndpointTable
    anti_entropy: AntiEntropy
    doctor: Doctor
    readiness: ReadinessProbe
    start_check: StartCheck
    request_policy: RequestPolicy[HttpConnection]
    on_move_confirmed: list[Callable[[], None]]

    @property
    def router(self) -> Router:
        return self.mesh.router

    @property
    def ipam(self) -> Ipam | None:
        return None if self.addresses is None else self.addresses.service

    @property
    def dns(self) -> NameService | None:
        return None if self.names is None else self.names.service


ComponentFactory = Callable[[Core], Iterable[Component]]


class Prepared(NamedTuple):
    """What the process has opened and decided before its event loop runs."""

    name: PeerName
    store: Store
    passwords: PasswordFile
    peers: Sequence[str]
    host: HostDatapath
    on_kubernetes: bool
    features: Sequence[ComponentFactory]
    host_records: HostRecords


def create_core(
    settings: Settings, parts: Parts, prepared: Prepared, supervisor: Supervisor, log: logging.Logger
) -> Core:
    """Construct the parts, each after those that it uses. Raises StartError."""
    store, bridge, host_model = prepared.store, settings.bridge, HostModel()
    plan = plan_rules(settings, is_node=prepared.on_kubernetes)
    plan = plan._replace(clamps_mss=is_jumbo_by_default(settings, prepared.host.mtu))
    if parts.names and settings.dns_address is None:
        plan = plan._replace(dns_servers=parts.names.list_inherited_hosts())
    # The mesh derives its limits from the number of descriptors, so this comes first.
    request_policy: RequestPolicy[HttpConnection] = RequestPolicy(
        list_host_names(settings.http_names),
        root_only=settings.http_users == "root",
        distrusts_uid=prepared.on_kubernetes and bool(settings.socket_path),
        descriptors=raise_descriptor_limit(),
    )
    try:
        mesh = _create_mesh(settings, prepared, prepared.passwords.current(), log)
        router = mesh.router
        daemon = Daemon(router.open_channel, supervisor)
        router.states.on_gone = daemon.on_peer_gone
        bindings = Bindings(bridge, router, log, settings.proc_path)
        raw_sockets = RawSocketGuard(settings, prepared.host, log, is_node=plan.is_node)
        datapaths = build_datapaths(
            settings,
            prepared.host,
            mesh,
            log,
            bindings=bindings.table,
            tap_guards=[raw_sockets.restore_programs],
        )
        peers = DirectPeers(prepared.peers, mesh, store, log)
        underlay = partial(find_underlay, bridge, settings.peer_bridges, settings.host)
        exposure = Exposure(
            plan, host_model, store, log, settings.docker_bridge, peers.list_ips, underlay, prepared.host_records
        )
        ipam = None
        if parts.ipam:
            ipam = parts.ipam(settings, router, store, exposure, peers.count_unresolved, datapaths.drop_peer, log)
            # A Node has a condition that explains its connections.
            if not prepared.on_kubernetes:
                ipam.service.explain_unreached = peers.explain_unreached
    except UdpBindError as error:
        raise explain_bind_error("udp", settings.host, settings.port, error) from error
    except (PasswordError, SettingsError, IpamError) as error:
        raise StartError(str(error)) from error
    names = parts.names(settings, router, host_model, store, exposure, ipam, log) if parts.names else None
    endpoints = EndpointTable(
        store.endpoints,
        LeasesAndNames(ipam.service if ipam else None, names.service if names else None, log, exposure.families),
        HostReader(bridge, settings.proc_path, settings.ipalloc_range, is_node=plan.is_node),
        log,
        is_own_address=exposure.is_own,
        list_restored=lambda: [cidr.ip for cidr in exposure.list_addresses()],
    )
    anti_entropy = AntiEntropy(router, daemon.digests, None if ipam is None else ipam.digest_gossip)
    symptoms = anti_entropy.gossip.count_differing_peers, bindings.list_duplicates
    doctor = Doctor(_describe_host(settings, store), host_model, router, daemon, symptoms, log)
    readiness = ReadinessProbe(
        Readiness(settings.ready_patience),
        peers.overview,
        lambda: ipam is None or ipam.service.ready,
        daemon.list_failures,
        stays_ready=prepared.on_kubernetes,
        is_connected=lambda: any(connection.established for connection in router.connections.values()),
    )
    start_check = StartCheck(readiness.has_ring, parts.policy_client() if parts.policy_client else None)
    list_members = dict if ipam is None else ipam.list_owners
    passwords = Passwords(router, prepared.passwords, settings, datapaths, list_members)
    return Core(
        settings, prepared.on_kubernetes, plan.is_node, log, daemon, store, mesh, peers, passwords, prepared.host,
        host_model, datapaths, raw_sockets, exposure, bindings, ipam, names, endpoints, anti_entropy, doctor, readiness,
        start_check, request_policy, on_move_confirmed=[],
    )  # fmt: skip


def _describe_host(settings: Settings, store: Store) -> CheckedHost:
    prefix, root = store.path.removesuffix("data.sqlite"), Path(settings.host_root or "/")
    return CheckedHost(
        bridge=settings.bridge, port=settings.port, control=settings.http_address, prefix=prefix, files=root
    )


def plan_rules(settings: Settings, *, is_node: bool = False) -> FirewallPlan:
    """Return the packet rules that follow from the flags alone. `is_node` means Kubernetes."""
    on_kubernetes, is_node = is_node, is_node or settings.expect_npc
    routes_for_all = settings.export_routes and not settings.route_from
    return FirewallPlan(
        settings.bridge,
        control_port=find_port_to_block(settings.http_address),
        mesh_port=settings.port,
        expect_npc=settings.expect_npc,
        no_masq_local=settings.no_masq_local,
        no_masq_to=settings.no_masq_to,
        vxlan_port=settings.port + 1 if settings.fastdp else None,
        route_from=None if routes_for_all else tuple(dict.fromkeys((*settings.route_from, *settings.no_masq_to))),
        route_to=settings.route_to,
        allocated=None if settings.ipalloc_range is None else IPv4Network(str(settings.ipalloc_range)),
        nodes=None if on_kubernetes else frozenset(),
        is_node=is_node,
        distrusts_net_raw=is_node or bool(settings.passwords),
        dscp=settings.dscp,
        router_uid=os.geteuid(),
        routes_directly=settings.direct_routing != "off",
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
        # Kubernetes itself lists which nodes are expected.
        is_server=not prepared.on_kubernetes and settings.ipalloc_init.elector,
        overlay_subnets=() if settings.ipalloc_range is None else (ip_network(str(settings.ipalloc_range)),),
    )
    uid, rng = secrets.randbits(64) or 1, random.Random(secrets.randbits(256))
    short_id = (
        default_short_id(prepared.name) if prepared.host.previous_short_id is None else prepared.host.previous_short_id
    )
    limits = LIMITS._replace(sparse_above=int(os.environ.get("WEAVE_TEST_SPARSE_ABOVE") or LIMITS.sparse_above))
    return MeshService(config, uid=uid, rng=rng, log=log, limits=limits, short_id=short_id)


# Yields a feature's components.
CREATE_COMPONENTS: Hook[ComponentFactory] = Hook("component")
# For a feature that must act before the bridge exists. The function that it returns is called later.
PREPARE_COMPONENTS: Hook[Callable[[Settings], ComponentFactory]] = Hook("component")
