"""Turns a command into new settings, and the objects to apply. It does no I/O."""

import math
import time
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from weave_py.kubernetes.clusters.admission import find_refusal
from weave_py.kubernetes.clusters.aliases import AddressPlan, check_plan, judge_alias, parse_aliases
from weave_py.kubernetes.clusters.commands.request import NOT_JOINED, StepRequest
from weave_py.kubernetes.clusters.fields import Network
from weave_py.kubernetes.clusters.keys import ClusterKey
from weave_py.kubernetes.clusters.members import Roster, read_roster
from weave_py.kubernetes.clusters.names import (
    GATEWAY_NAME,
    MESH_PORT,
    OBJECT_NAME,
    ClusterError,
    check_cluster_name,
    quote_value,
)
from weave_py.kubernetes.clusters.networks import choose_addresses, list_other_networks, list_serving_nodes
from weave_py.kubernetes.clusters.removals import CLOSED
from weave_py.kubernetes.clusters.secret import (
    ClusterSettings,
    Invitation,
    encode_settings,
    has_settings,
    read_settings,
)
from weave_py.kubernetes.clusters.token import (
    KEY_BYTES,
    MAX_ADDRESSES,
    MESH_ID_BYTES,
    SECRET_BYTES,
    Token,
    decode_token,
    encode_token,
    parse_address,
)
from weave_py.kubernetes.plugin.gateway_objects import GatewayExposure, build_manifest, build_secret, read_exposure
from weave_py.kubernetes.plugin.objects import DAEMONSET
from weave_py.shared.arguments.fields import ExpectedError
from weave_py.shared.config.values import parse_duration
from weave_py.shared.kube_api.resource import Object
from weave_py.shared.runtime.finding import pluralize

_LEAVE_FIRST = "run 'kubectl weave cluster leave' first"
_MAX_LIFETIME_S = 100 * 365 * 86400

# Gives that many secret random bytes.
Entropy = Callable[[int], bytes]
FetchRanges = Callable[[], tuple[Network, ...]]


class ChangePlan(NamedTuple):
    """The objects to apply. It is incomplete if Kubernetes has yet to give the gateways' Service its port."""

    objects: list[Object]
    is_complete: bool = True


def plan_change(request: StepRequest, fetch_ranges: FetchRanges, entropy: Entropy) -> ChangePlan | None:
    """Plan a command's objects; None if the Secret and the gateways are to be deleted first.

    Raises ClusterError and PluginError.
    """
    roster = _read_roster(request)
    if roster and roster.is_member and roster.is_closed and request.action in ("invite", "revoke"):
        raise ClusterError(str(CLOSED))
    if request.action == "invite":
        return _plan_invitation(request, roster, fetch_ranges, entropy)
    if request.action == "join":
        settings = _plan_join(request, roster, fetch_ranges, entropy)
        return None if settings is None else ChangePlan(_build_objects(request, settings, None))
    if roster is None:
        raise ClusterError(NOT_JOINED)
    return ChangePlan([_build_secret(request, _change_settings(request, roster, entropy))])


def plan_declaration(request: StepRequest, fetch_ranges: FetchRanges, entropy: Entropy) -> ClusterSettings:
    """Settings with exactly the request's ranges and addresses. A token is used only once. Raises ClusterError."""
    roster, service = _read_roster(request), request.find_object("Service", GATEWAY_NAME)
    if request.operand and (roster is None or _is_new_join(request, roster)):
        settings = _plan_join(request, roster, fetch_ranges, entropy)
        settings = settings or join_set(_create_settings(request, fetch_ranges, entropy), decode_token(request.operand))
    else:
        settings = _confirm_settings(request, roster) if roster else _create_settings(request, fetch_ranges, entropy)
    # The addresses outlast the Service: a cluster without a port would not learn of their return.
    if service and ((given := _parse_addresses(request, read_exposure(service))) or not settings.follows_service):
        settings = replace(settings, addresses=given, node_port=0, follows_service=not given)
    return _add_ranges(request, replace(settings, accepted=()))


def _is_new_join(request: StepRequest, roster: Roster) -> bool:
    old, claim = roster.settings, (request.get_value("--name"), parse_aliases(request.values.get("--alias", ())))
    has_new_claim, has_new_token = claim != (old.name, old.aliases), decode_token(request.operand).secret != old.secret
    if old.is_leaving:
        return False
    if roster.is_copy and roster.remover is None:
        # A restored backup keeps its key for `adopt`.
        return has_new_token and claim[0] != old.name
    # A token that arrives before the notice of a removal is first tried with the removed key.
    return has_new_token or (has_new_claim and not roster.is_member) or bool(roster.remover and roster.is_joining)


def _change_settings(request: StepRequest, roster: Roster, entropy: Entropy) -> ClusterSettings:
    settings = replace(roster.settings, revision=roster.next_revision)
    if request.action == "leave":
        return replace(settings, is_leaving=True)
    if request.action == "adopt":
        return replace(settings, adopted_revision=settings.revision)
    if request.action == "accept":
        is_replacing = "--only" in request.values
        return _add_ranges(request, replace(settings, accepted=(), accepts_only=True) if is_replacing else settings)
    keys = _find_keys(roster, request.operand) if request.action == "remove" else []
    if not _is_member_or_founder(roster):
        # Its list of the keys that stay would be empty or outdated.
        raise ClusterError("only a member can revoke: see 'kubectl weave cluster status', or run this in a member")
    # A key that nobody has identifies the command, even if another member removes the same cluster.
    keys.insert(0, entropy(KEY_BYTES))
    if roster.is_member:
        # A cluster that waits for admission would otherwise get in later, by a token that has ended.
        waiting = (record for record in roster.list_present() if record not in roster.members)
        # A cluster that is not refused may be a member already, since the Secret lags behind the gateway.
        keys += (one.key for one in waiting if request.action == "remove" or find_refusal(one, roster.members))
    return replace(settings, removed=tuple(dict.fromkeys((*settings.removed, *keys))), invitations=())


def _is_member_or_founder(roster: Roster) -> bool:
    return roster.is_member or not (roster.settings.inviter or roster.remover or roster.is_copy)


def build_token(request: StepRequest) -> tuple[str, str]:
    """The token, and lines for its reader. Raises ClusterError."""
    roster, service = _read_roster(request), request.find_object("Service", GATEWAY_NAME)
    if roster is None or service is None:
        raise ClusterError(f"the Secret {OBJECT_NAME} or the Service {GATEWAY_NAME} was deleted: repeat the command")
    settings, exposure = roster.settings, read_exposure(service)
    # The Secret's last invitation may be that of a concurrent command.
    planned = next(map(read_settings, request.given.select_objects("Plan")), settings).invitations
    if not planned or (invitation := planned[-1]) not in roster.list_invitations():
        raise ClusterError("the token has expired or was revoked meanwhile: repeat the command")
    clusters = pluralize(invitation.uses, "cluster")
    end = time.strftime("%F %T UTC", time.gmtime(invitation.expires_at))
    listener = f"port {exposure.port} of {'every node' if exposure.type == 'NodePort' else 'its load balancer'}"
    explanation = (
        f"{settings.name} listens on TCP and UDP {listener}. Other clusters dial {', '.join(settings.addresses)}.\n"
        f"The token admits {clusters} until {end}. There, run: kubectl weave cluster join --name NAME TOKEN"
    )
    return encode_token(issue_token(settings, invitation)), explanation


# --- invite ---


def _plan_invitation(
    request: StepRequest, roster: Roster | None, fetch_ranges: FetchRanges, entropy: Entropy
) -> ChangePlan | None:
    service = request.find_object("Service", GATEWAY_NAME)
    current = None if service is None else read_exposure(service)
    # A deleted Service gets its node port back, since clusters without a port of their own learn of no other.
    exposure = (current or GatewayExposure(port=roster.settings.node_port if roster else 0)).apply_options(
        request.get_number("--port", "a port number"), load_balancer="--load-balancer" in request.values
    )
    given = _parse_addresses(request, exposure)
    invitations = _add_invitation(request, roster, entropy)
    if roster is None or roster.settings.is_leaving:
        settings = _create_settings(request, fetch_ranges, entropy)
        if roster is not None:
            return None
    elif not _is_member_or_founder(roster):
        raise ClusterError(f"only a member can invite: see 'kubectl weave cluster status', or {_LEAVE_FIRST}")
    else:
        settings = _confirm_settings(request, roster)
    if service is None or exposure != current:
        return ChangePlan(_build_objects(request, settings, exposure), is_complete=False)
    if given:
        settings = replace(settings, addresses=given, node_port=0, follows_service=False)
    elif settings.follows_service or not settings.addresses or request.values.keys() & {"--port", "--load-balancer"}:
        addresses, node_port = _find_addresses(request, service), exposure.port if exposure.type == "NodePort" else 0
        settings = replace(settings, addresses=addresses, node_port=node_port, follows_service=True)
    return ChangePlan(_build_objects(request, replace(settings, invitations=invitations), exposure))


def _add_invitation(request: StepRequest, roster: Roster | None, entropy: Entropy) -> tuple[Invitation, ...]:
    """The valid invitations, and this command's as the last."""
    text, uses = request.values.get("--expires", ["24h"])[-1], request.get_number("--uses", "a number of clusters") or 1
    try:
        expires_at = math.ceil(time.time() + min(parse_duration(text), _MAX_LIFETIME_S))
    except ExpectedError:
        raise ClusterError(f"--expires: expected a duration such as 15m, got {quote_value(text)}") from None
    valid, removals = (roster.list_invitations(), roster.count_removed()) if roster else ([], 0)
    return *valid, Invitation(entropy(SECRET_BYTES), removals, expires_at, uses)


def _parse_addresses(request: StepRequest, exposure: GatewayExposure) -> tuple[str, ...]:
    given = dict.fromkeys(
        parse_address(text, exposure.port or MESH_PORT) for text in request.values.get("--address", ())
    )
    if len(given) > MAX_ADDRESSES:
        raise ClusterError(f"a token holds at most {MAX_ADDRESSES} addresses: give fewer with --address")
    return tuple(given)


def _find_addresses(request: StepRequest, service: Object) -> tuple[str, ...]:
    serving = list_serving_nodes(service, request.given.select_objects("EndpointSlice"))
    nodes = [
        node for node in request.given.select_objects("Node") if not serving or node["metadata"]["name"] in serving
    ]
    if addresses := choose_addresses(service, nodes):
        return addresses
    if service["spec"]["type"] == "NodePort":
        raise ClusterError("no node has an IP address in its status: give one with --address")
    raise ClusterError(f"the load balancer {GATEWAY_NAME} has no address yet: repeat the command, or give --address")


# --- join and remove ---


def _plan_join(
    request: StepRequest, roster: Roster | None, fetch_ranges: FetchRanges, entropy: Entropy
) -> ClusterSettings | None:
    token = decode_token(request.operand)
    # A cluster that still waits for admission may have its inviter's name, but has issued no token.
    own = roster.settings if roster and (roster.is_member or not roster.settings.inviter) else None
    if own and (token.mesh_id, token.inviter) == (own.mesh_id, own.name):
        raise ClusterError(f"the token is of this cluster, {token.inviter}: run join in the other one, with --context")
    if roster is not None and roster.is_member and (len(roster.members) > 1 or _can_return(request, roster, token)):
        if token.mesh_id != roster.settings.mesh_id:
            raise ClusterError(f"{roster.own.name} is a member of another mesh than the token's: {_LEAVE_FIRST}")
        if roster.has_ended(token.inviter_key):
            raise ClusterError(f"{token.inviter} has left or was removed: join with a token of another member")
        settings = _confirm_settings(request, roster)
    elif roster is not None and roster.is_member and roster.own.removed and token.mesh_id == roster.settings.mesh_id:
        loss = f"{roster.own.name} needs a new key for this token, and would forget which clusters were removed"
        raise ClusterError(f"{loss}: {_LEAVE_FIRST}, and repeat the removals after the join")
    else:
        settings = _create_settings(request, fetch_ranges, entropy)
        if settings.name == token.inviter:
            raise ClusterError(f"the name {settings.name} is taken by the inviting cluster: join with another --name")
        if roster is not None:
            old = roster.settings
            is_spent = roster.remover is not None or roster.is_copy or old.is_leaving or roster.is_member
            if is_spent or old.mesh_id != token.mesh_id:
                return None
            # The members may list this key already, and the token may have spent its only use on it.
            settings = replace(settings, private_key=old.private_key, revision=roster.next_revision)
    return join_set(settings, token)


def _can_return(request: StepRequest, roster: Roster, token: Token) -> bool:
    """Whether a lone member keeps its key, under which members that it has missed still hold its name."""
    old, aliases = roster.settings, parse_aliases(request.values.get("--alias", ()))
    if token.mesh_id != old.mesh_id or roster.has_ended(token.inviter_key):
        return False
    # A removal that only this cluster has applied would drop those members.
    if old.removed and not any(one.removed >= roster.own.removed for one in roster.records.values()):
        return False
    return request.get_value("--name") in (None, old.name) and set(aliases) <= set(roster.own.plan.aliases)


def _find_keys(roster: Roster, name: str) -> list[bytes]:
    """The keys of all clusters with this name."""
    if not roster.is_member:
        raise ClusterError("only a member can remove a cluster: see 'kubectl weave cluster status'")
    check_cluster_name(name)
    named = [record for record in roster.records.values() if record.name == name]
    if not named and name == roster.own.name:
        raise ClusterError(f"{name} is this cluster: use 'kubectl weave cluster leave'")
    if not named:
        names = ", ".join(sorted({record.name for record in roster.list_present()})) or "none"
        raise ClusterError(f"there is no cluster {name}; the other clusters are: {names}")
    # A member can make up hundreds of departed ones, which the list ends anyway.
    return [record.key for record in named if not record.has_left] or [named[0].key]


# --- settings ---


def found_set(name: str, plan: AddressPlan, entropy: Entropy) -> ClusterSettings:
    """A new identity, alone in a new set."""
    return ClusterSettings(name, entropy(KEY_BYTES), entropy(MESH_ID_BYTES), b"", *plan)


def join_set(settings: ClusterSettings, token: Token) -> ClusterSettings:
    """Dial the token's inviter. The settings are fresh from `found_set`, or of the token's set."""
    invited = replace(settings, inviter=token.inviter, inviter_key=token.inviter_key, inviter_addresses=token.addresses)
    return replace(invited, mesh_id=token.mesh_id, secret=token.secret, token_revision=settings.revision)


def issue_token(settings: ClusterSettings, invitation: Invitation) -> Token:
    """The token for one of `settings.invitations`."""
    key = ClusterKey(settings.private_key).public
    return Token(settings.mesh_id, invitation.secret, settings.name, settings.addresses, key)


def _read_roster(request: StepRequest) -> Roster | None:
    """Return the roster for reading only: nothing that it derives is kept."""
    secret = request.find_object("Secret")
    return read_roster(secret, time.time) if secret and has_settings(secret) else None


def _create_settings(request: StepRequest, fetch_ranges: FetchRanges, entropy: Entropy) -> ClusterSettings:
    if (name := request.get_value("--name")) is None:
        raise ClusterError(f"cluster {request.action} needs --name, by which the other clusters know this one")
    check_cluster_name(name)
    given, aliases = request.given, parse_aliases(request.values.get("--alias", ()))
    api_service = request.find_object("Service", "kubernetes")
    networks = list_other_networks(given.select_objects("Node"), given.select_objects("ServiceCIDR"), api_service)
    plan = AddressPlan(fetch_ranges(), networks, aliases)
    check_plan(plan)
    used = plan._replace(aliases=()).describe_networks("this cluster")
    for alias in aliases:
        if conflict := judge_alias(alias, {} if alias in plan.pods else used):
            raise ClusterError(f"the alias {alias} {conflict}: give another")
    return _add_ranges(request, found_set(name, plan, entropy))


def _add_ranges(request: StepRequest, settings: ClusterSettings) -> ClusterSettings:
    given = [request.operand] if request.action == "accept" else request.values.get("--accept", ())
    return replace(settings, accepted=tuple(dict.fromkeys((*settings.accepted, *parse_aliases(given, "range")))))


def _confirm_settings(request: StepRequest, roster: Roster) -> ClusterSettings:
    """The next revision of the settings. Other clusters rely on the name and the aliases, so these cannot change."""
    settings = roster.settings
    if request.get_value("--name") not in (None, settings.name):
        raise ClusterError(f"this cluster has the name {settings.name}: omit --name, or {_LEAVE_FIRST}")
    if not set(parse_aliases(request.values.get("--alias", ()))) <= {*settings.aliases, *roster.own.plan.aliases}:
        raise ClusterError(f"the alias of {settings.name} cannot be changed: omit --alias, or {_LEAVE_FIRST}")
    return _add_ranges(request, replace(settings, revision=roster.next_revision))


# --- objects ---


def _build_objects(request: StepRequest, settings: ClusterSettings, exposure: GatewayExposure | None) -> list[Object]:
    if (daemonset := request.find_object("DaemonSet", DAEMONSET)) is None:
        raise ClusterError("weave-net is not installed: kube-system has no DaemonSet of that name")
    gateway = build_manifest(daemonset, exposure, owner=request.find_object("ClusterRole", DAEMONSET))
    crds = {crd["metadata"]["name"] for crd in request.given.select_objects("CustomResourceDefinition")}
    return [_build_secret(request, settings), *(item for item in gateway if item["metadata"]["name"] not in crds)]


def _build_secret(request: StepRequest, settings: ClusterSettings) -> Object:
    return build_secret(encode_settings(settings), request.find_object("Secret"))
