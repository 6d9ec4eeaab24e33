"""Waits until the ConfigMap shows that the gateway has carried out a command, or why it cannot."""

import asyncio
import time
from typing import NamedTuple

from weave_py.kubernetes.clusters.aliases import ALIAS_SPACE, UNIQUE_LOCAL, is_within
from weave_py.kubernetes.clusters.commands.request import StepRequest
from weave_py.kubernetes.clusters.commands.status import SEE_PODS, format_status
from weave_py.kubernetes.clusters.fields import Network
from weave_py.kubernetes.clusters.names import JOIN_IN_REVERSE, NAMESPACE, OBJECT_NAME, ClusterError
from weave_py.kubernetes.clusters.policy import find_exposed_policies, find_open_policies
from weave_py.kubernetes.clusters.problems import OPEN_POLICIES
from weave_py.kubernetes.clusters.routing import add_refusals
from weave_py.kubernetes.clusters.secret import ClusterSettings, read_settings
from weave_py.kubernetes.clusters.state import ClusterSetStatus, State, read_status
from weave_py.kubernetes.node.subcommand import locate_api_server
from weave_py.policy.model import cluster_policy, policy
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.resource import CONFIG_MAPS, NODES

_POLL_S, _DEFAULT_TIMEOUT_S = 0.1, 120
# A problem must last to count: a concurrent join may still settle, and a closed port may be a failover.
_PROBLEM_S, _CLOSED_PORT_S = 4.0, 10.0
# After a removal, the routes that led through the removed cluster are withdrawn within this time.
_ROUTES_S = 1.0


class Outcome(NamedTuple):
    """The result of a command, which counts once it has been the same for `patience` seconds."""

    has_failed: bool = False
    output: str = ""
    errors: tuple[str, ...] = ()
    patience: float = 0.0
    is_removed: bool = False


def _build_failure(text: str, patience: float = float("inf")) -> Outcome:
    return Outcome(has_failed=True, errors=(f"kubectl weave: {text}",), patience=patience)


async def await_outcome(request: StepRequest) -> Outcome:
    """Read the ConfigMap with the router's rights, which come with the gateway. Raises ClusterError and KubeError."""
    if (secret := request.find_object("Secret")) is None:
        raise ClusterError(f"the Secret {OBJECT_NAME} was deleted meanwhile: repeat the command")
    settings = read_settings(secret)
    deadline = time.monotonic() + float(request.get_value("--timeout") or _DEFAULT_TIMEOUT_S)
    status, previous, since = None, None, 0.0
    async with KubeClient(locate_api_server()) as client:
        while True:
            try:
                status = read_status(await client.get(CONFIG_MAPS, OBJECT_NAME, NAMESPACE))
                outcome = judge_status(request, settings, status)
                # The list of nodes may be large, so it is read only for a table.
                if status and outcome.output:
                    outcome = judge_status(request, settings, add_refusals(status, await client.list_all(NODES)))
            except KubeError as error:
                outcome = _build_failure(f"the ConfigMap {OBJECT_NAME} cannot be read ({error}): repeat the command")
            now = time.monotonic()
            # The table's numbers may change all the time.
            if outcome._replace(output="") != previous:
                previous, since = outcome._replace(output=""), now
            if now >= min(since + outcome.patience, deadline):
                return outcome._replace(errors=(*list_policy_warnings(request, settings, status), *outcome.errors))
            await asyncio.sleep(_POLL_S)


def judge_status(request: StepRequest, settings: ClusterSettings, status: ClusterSetStatus | None) -> Outcome:
    """The outcome of the command if this status lasts."""
    if status is None or status.revision < settings.revision:
        return _build_failure(f"no gateway has acted on the command yet, which stays in force: {SEE_PODS}")
    problem = status.local.problem
    if request.action == "join" and problem is None:
        inviters = (other.problem for other in status.others if other.name == settings.inviter)
        problem = next((one for one in inviters if one and one.code in ("alias-not-accepted", "alias-overlap")), None)
    if request.action in ("invite", "accept", "adopt"):
        return Outcome(output="" if request.action == "invite" else format_status(status))
    is_removed = status.local.state is State.REMOVED
    if request.action in ("remove", "revoke") and not is_removed and status.local.state is not State.REFUSED:
        return _judge_removal(request.operand, status)
    if request.action == "join" and is_removed:
        return Outcome(is_removed=True)
    if problem is not None:
        return _build_failure(str(problem), _CLOSED_PORT_S if problem.code == "closed-port" else _PROBLEM_S)
    if request.action == "leave":
        return Outcome()
    if any((other.name, other.state) == (settings.inviter, State.CONNECTED) for other in status.others):
        return Outcome(output=format_status(status))
    if status.local.state is State.MEMBER and all(other.name != settings.inviter for other in status.others):
        return _build_failure(f"no cluster that this one knows has vouched for {settings.inviter}: {JOIN_IN_REVERSE}")
    return _build_failure(f"the link to {settings.inviter} is not up yet: see 'kubectl weave cluster status'")


def _judge_removal(name: str, status: ClusterSetStatus) -> Outcome:
    """Judge the outcome of a removal. `name` is empty for a revocation."""
    warnings = (
        f"{other.name} is unreachable. If it has missed this, it accepts {name or 'tokens'} until it connects again."
        for other in status.others
        if other.state is State.UNREACHABLE
    )
    removal = f"{name} is locked out. Delete the policies that allow its alias, which the next cluster may get.\n"
    output = f"{removal if name else ''}All earlier tokens have ended. These clusters remain:\n{format_status(status)}"
    return Outcome(output=output, errors=tuple(warnings), patience=_ROUTES_S)


def list_policy_warnings(request: StepRequest, settings: ClusterSettings, status: ClusterSetStatus | None) -> list[str]:
    """Name the policies that allow ranges in which other clusters have, or may get, their aliases."""
    policies: list[policy.Policy | cluster_policy.ClusterPolicy] = [
        *map(policy.parse, request.given.select_objects("NetworkPolicy")),
        *map(cluster_policy.parse, request.given.select_objects("ClusterNetworkPolicy")),
    ]
    spaces: list[Network] = [ALIAS_SPACE if pods.version == 4 else UNIQUE_LOCAL for pods in settings.pods]
    routed = [alias for other in (status.others if status else ()) for alias in other.aliases]
    aliases = (alias for alias in routed if not is_within(alias, [ALIAS_SPACE]))
    remedy = "if it is meant for other hosts, accept a range without them"
    exposed = [
        f"An ipBlock of {', '.join(names)} is in the accepted range {network}, which other clusters may use: {remedy}."
        for network in settings.accepted
        if (names := find_exposed_policies(policies, network))
    ]
    return exposed + [
        f"An ipBlock of {', '.join(names)} includes other clusters: {OPEN_POLICIES.remedy.format(aliases=network)}."
        for network in dict.fromkeys((*spaces, *settings.accepted, *aliases))
        if (names := find_open_policies(policies, network))
    ]
