"""Turns `invite`, `join`, `remove` and `leave` into new settings, and the objects to apply. It does no I/O."""

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from weave_py.clusters.aliases import AddressPlan, check_plan, find_overlap, parse_aliases
from weave_py.clusters.commands.request import ADDRESS, ALIAS, LOAD_BALANCER, NAME, NOT_JOINED, PORT, StepRequest
from weave_py.clusters.fields import Network
from weave_py.clusters.gateway.manifest import DAEMONSET, LABEL, GatewayExposure, build_manifest
from weave_py.clusters.members import Roster
from weave_py.clusters.names import (
    GATEWAY_NAME,
    MESH_PORT,
    NAMESPACE,
    OBJECT_NAME,
    ClusterError,
    check_cluster_name,
    quote_value,
)
from weave_py.clusters.networks import choose_node_addresses, list_other_networks
from weave_py.clusters.secret import (
    SETTINGS_KEY,
    ClusterSettings,
    encode_settings,
    read_members,
    read_settings,
)
from weave_py.clusters.services.manifest import build_crds
from weave_py.clusters.token import (
    KEY_BYTES,
    MAX_ADDRESSES,
    MESH_ID_BYTES,
    SECRET_BYTES,
    Token,
    decode_token,
    encode_token,
    parse_address,
)
from weave_py.kube.resource import Object

_LEAVE_FIRST = "run 'kubectl weave cluster leave' first"

FetchRanges = Callable[[], tuple[Network, ...]]
Entropy = Callable[[int], bytes]


class ChangePlan(NamedTuple):
    """The objects to apply. It is incomplete if Kubernetes has yet to give the gateways' Service its port."""

    objects: list[Object]
    is_complete: bool = True


def plan_change(request: StepRequest, fetch_ranges: FetchRanges, entropy: Entropy) -> ChangePlan | None:
    """None if the Secret and the gateways are to be deleted first. Raises ClusterError and PluginInputError."""
    roster = _read_roster(request, entropy)
    if request.action == "invite":
        return _plan_invitation(request, roster, fetch_ranges, entropy)
    if request.action == "join":
        settings = _plan_join(request, roster, fetch_ranges, entropy)
        return None if settings is None else ChangePlan(_build_objects(request, settings, None))
    if roster is None:
        raise ClusterError(NOT_JOINED)
    settings = _revise_settings(roster.settings)
    if request.action == "leave":
        return ChangePlan([_build_secret(request, replace(settings, is_leaving=True))])
    removed = tuple(dict.fromkeys((*settings.removed, *_find_keys(roster, check_cluster_name(request.operand)))))
    return ChangePlan([_build_secret(request, replace(settings, removed=removed))])


def build_token(request: StepRequest) -> tuple[str, str]:
    """The token, and lines for its reader. Raises ClusterError."""
    secret, service = request.find_object("Secret"), request.find_object("Service", GATEWAY_NAME)
    if secret is None or service is None or (stored := read_members(secret)) is None:
        raise ClusterError(f"the Secret {OBJECT_NAME} or the Service {GATEWAY_NAME} was deleted: repeat the command")
    settings, exposure = read_settings(secret), _read_exposure(service)
    listener = f"port {exposure.port} of {'every node' if exposure.type == 'NodePort' else 'its load balancer'}"
    explanation = (
        f"{settings.name} listens on TCP and UDP {listener}. Other clusters dial {', '.join(settings.addresses)}.\n"
        "The token is a lasting secret. In another cluster, run: kubectl weave cluster join --name NAME TOKEN"
    )
    return encode_token(Token(settings.mesh_id, stored.secret, settings.name, settings.addresses)), explanation


# --- invite ---


def _plan_invitation(
    request: StepRequest, roster: Roster | None, fetch_ranges: FetchRanges, entropy: Entropy
) -> ChangePlan | None:
    service = request.find_object("Service", GATEWAY_NAME)
    current = None if service is None else _read_exposure(service)
    exposure = _choose_exposure(request, current)
    given = request.values.get(ADDRESS, [])
    if len({parse_address(address, exposure.port or MESH_PORT) for address in given}) > MAX_ADDRESSES:
        raise ClusterError(f"a token holds at most {MAX_ADDRESSES} addresses: give fewer with --address")
    if roster is None or roster.settings.is_leaving:
        settings = _create_settings(request, entropy(MESH_ID_BYTES), entropy(SECRET_BYTES), fetch_ranges, entropy)
        if roster is not None:
            return None
    elif roster.remover is not None or (roster.settings.inviter and not _is_member(roster)):
        raise ClusterError(f"only a member can invite: see 'kubectl weave cluster status', or {_LEAVE_FIRST}")
    else:
        settings = _confirm_settings(request, roster)
    if service is None or exposure != current:
        return ChangePlan(_build_objects(request, settings, exposure), is_complete=False)
    if given:
        addresses = tuple(dict.fromkeys(parse_address(address, exposure.port) for address in given))
        settings = replace(settings, addresses=addresses, node_port=0)
    elif settings.node_port or not settings.addresses or request.values.keys() & {PORT, LOAD_BALANCER}:
        node_port = exposure.port if exposure.type == "NodePort" else 0
        settings = replace(settings, addresses=_find_addresses(request, service, exposure), node_port=node_port)
    return ChangePlan(_build_objects(request, settings, exposure))


def _read_exposure(service: Object) -> GatewayExposure:
    spec = service["spec"]
    port = spec["ports"][0].get("nodePort" if spec["type"] == "NodePort" else "port", 0)
    return GatewayExposure(spec["type"], port, spec.get("externalTrafficPolicy") == "Local")


def _choose_exposure(request: StepRequest, current: GatewayExposure | None) -> GatewayExposure:
    """The Service stays as it is, unless an option changes it."""
    exposure = current or GatewayExposure()
    if LOAD_BALANCER in request.values and exposure.type != "LoadBalancer":
        exposure = GatewayExposure("LoadBalancer", MESH_PORT)
    if (port := request.get_value(PORT)) is None:
        return exposure
    if not (port.isascii() and port.isdecimal() and len(port) <= 5 and 0 < int(port) < 1 << 16):
        raise ClusterError(f"--port: expected a port number, got {quote_value(port)}")
    return exposure._replace(port=int(port))


def _find_addresses(request: StepRequest, service: Object, exposure: GatewayExposure) -> tuple[str, ...]:
    if exposure.type == "NodePort":
        if addresses := choose_node_addresses(request.given.select_objects("Node"), exposure.port):
            return addresses
        raise ClusterError("no node has an IP address in its status: give one with --address")
    ingress = service.get("status", {}).get("loadBalancer", {}).get("ingress") or []
    if hosts := [host for entry in ingress if (host := entry.get("ip") or entry.get("hostname"))]:
        return tuple(parse_address(host, exposure.port) for host in hosts[:MAX_ADDRESSES])
    raise ClusterError(f"the load balancer {GATEWAY_NAME} has no address yet: repeat the command, or give --address")


# --- join and remove ---


def _plan_join(
    request: StepRequest, roster: Roster | None, fetch_ranges: FetchRanges, entropy: Entropy
) -> ClusterSettings | None:
    token = decode_token(request.operand)
    if roster is not None and _is_member(roster) and len(roster.members) > 1:
        if token.mesh_id != roster.settings.mesh_id:
            raise ClusterError(f"{roster.own.name} is a member of another mesh than the token's: {_LEAVE_FIRST}")
        _refuse_own_token(token, roster)
        settings = _confirm_settings(request, roster)
    else:
        if roster is not None and not roster.settings.inviter:
            _refuse_own_token(token, roster)
        settings = _create_settings(request, token.mesh_id, token.secret, fetch_ranges, entropy)
        if settings.name == token.inviter:
            raise ClusterError(f"the name {settings.name} is taken by the inviting cluster: join with another --name")
        if roster is not None:
            return None
    invited = replace(settings, inviter=token.inviter, inviter_addresses=token.addresses)
    return replace(invited, secret=token.secret, token_revision=settings.revision)


def _refuse_own_token(token: Token, roster: Roster) -> None:
    if (token.mesh_id, token.inviter) == (roster.settings.mesh_id, roster.settings.name):
        raise ClusterError(f"the token is of this cluster, {token.inviter}: run join in the other one, with --context")


def _find_keys(roster: Roster, name: str) -> list[bytes]:
    """The clusters to remove. A refused cluster that has the name of another member stays, and can take its place."""
    if not _is_member(roster):
        raise ClusterError("only a member can remove a cluster: see 'kubectl weave cluster status'")
    named = [record for record in roster.records.values() if record.name == name]
    if any(record in roster.members for record in named):
        named = [record for record in named if record in roster.members]
    if not named and name == roster.own.name:
        raise ClusterError(f"{name} is this cluster: use 'kubectl weave cluster leave'")
    if not named:
        names = ", ".join(sorted({record.name for record in roster.list_present()})) or "none"
        raise ClusterError(f"there is no cluster {name}; the other clusters are: {names}")
    return [record.key for record in named]


# --- settings ---


def _read_roster(request: StepRequest, entropy: Entropy) -> Roster | None:
    """The roster is only read here: nothing that it derives is kept."""
    if (secret := request.find_object("Secret")) is None:
        return None
    try:
        return Roster(read_settings(secret), read_members(secret), entropy, lambda: 0.0)
    except ClusterError as error:
        raise ClusterError(f"{error}; 'kubectl weave cluster leave' deletes the Secret") from error


def _is_member(roster: Roster) -> bool:
    return roster.remover is None and roster.own in roster.members


def _revise_settings(settings: ClusterSettings) -> ClusterSettings:
    return replace(settings, revision=settings.revision + 1)


def _create_settings(
    request: StepRequest, mesh_id: bytes, secret: bytes, fetch_ranges: FetchRanges, entropy: Entropy
) -> ClusterSettings:
    if (name := request.get_value(NAME)) is None:
        raise ClusterError(f"cluster {request.action} needs --name, by which the other clusters know this one")
    check_cluster_name(name)
    given, aliases = request.given, parse_aliases(request.values.get(ALIAS, ()))
    api_service = request.find_object("Service", "kubernetes")
    networks = list_other_networks(given.select_objects("Node"), given.select_objects("ServiceCIDR"), api_service)
    plan = AddressPlan(fetch_ranges(), networks, aliases)
    check_plan(plan)
    if overlap := find_overlap(set(aliases) - set(plan.pods), plan._replace(aliases=())):
        alias, network, kind = overlap
        raise ClusterError(f"the alias {alias} overlaps the {kind} {network} of this cluster: give another")
    return ClusterSettings(name, entropy(KEY_BYTES), mesh_id, secret, *plan)


def _confirm_settings(request: StepRequest, roster: Roster) -> ClusterSettings:
    """The next revision of the settings. Other clusters rely on the name and the aliases, so these cannot change."""
    settings = roster.settings
    if request.get_value(NAME) not in (None, settings.name):
        raise ClusterError(f"this cluster has the name {settings.name}: omit --name, or {_LEAVE_FIRST}")
    if not set(parse_aliases(request.values.get(ALIAS, ()))) <= {*settings.aliases, *roster.own.plan.aliases}:
        raise ClusterError(f"the alias of {settings.name} cannot be changed: omit --alias, or {_LEAVE_FIRST}")
    return _revise_settings(settings)


# --- objects ---


def _build_objects(request: StepRequest, settings: ClusterSettings, exposure: GatewayExposure | None) -> list[Object]:
    if (daemonset := request.find_object("DaemonSet", DAEMONSET)) is None:
        raise ClusterError("weave-net is not installed: kube-system has no DaemonSet of that name")
    crds = [crd for crd in build_crds(LABEL) if request.find_object(crd["kind"], crd["metadata"]["name"]) is None]
    config_map = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": _build_metadata(request)}
    gateway = build_manifest(daemonset, exposure, owner=request.find_object("ClusterRole", DAEMONSET))
    return [_build_secret(request, settings), config_map, *crds, *gateway]


def _build_secret(request: StepRequest, settings: ClusterSettings) -> Object:
    metadata = _build_metadata(request)
    if (current := request.find_object("Secret")) is not None:
        # A concurrent command makes this one start again.
        metadata["resourceVersion"] = current["metadata"]["resourceVersion"]
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": metadata,
        "data": {SETTINGS_KEY: encode_settings(settings)},
    }


def _build_metadata(request: StepRequest) -> Object:
    metadata: Object = {"name": OBJECT_NAME, "namespace": NAMESPACE, "labels": LABEL}
    if (owner := request.find_object("ClusterRole", DAEMONSET)) is not None:
        reference = {"apiVersion": owner["apiVersion"], "kind": owner["kind"], "name": DAEMONSET}
        metadata["ownerReferences"] = [reference | {"uid": owner["metadata"]["uid"]}]
    return metadata
