"""Waits until the ConfigMap shows that the gateway has carried out a command, or why it cannot."""

import asyncio
import time
from typing import NamedTuple

from weave_py.clusters.commands.request import TIMEOUT, StepRequest
from weave_py.clusters.commands.status import format_status
from weave_py.clusters.names import GATEWAY_NAME, NAMESPACE, OBJECT_NAME, ClusterError
from weave_py.clusters.secret import ClusterSettings, read_settings
from weave_py.clusters.state import ClusterSetStatus, State, read_status
from weave_py.kube.client import KubeClient
from weave_py.kube.errors import KubeError
from weave_py.kube.resource import CONFIG_MAPS
from weave_py.kubernetes.subcommand import locate_api_server

_POLL_S, _DEFAULT_TIMEOUT_S = 0.1, 120
# A problem must last to count: a member may still choose another alias, and a closed port may be a failover.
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
    deadline = time.monotonic() + float(request.get_value(TIMEOUT) or _DEFAULT_TIMEOUT_S)
    previous, since = None, 0.0
    async with KubeClient(locate_api_server()) as client:
        while True:
            try:
                status = read_status(await client.get(CONFIG_MAPS, OBJECT_NAME, NAMESPACE))
                outcome = judge_status(request, settings, status)
            except KubeError as error:
                outcome = _build_failure(f"the ConfigMap {OBJECT_NAME} cannot be read ({error}): repeat the command")
            now = time.monotonic()
            # The table's numbers may change all the time.
            if outcome._replace(output="") != previous:
                previous, since = outcome._replace(output=""), now
            if now >= min(since + outcome.patience, deadline):
                return outcome
            await asyncio.sleep(_POLL_S)


def judge_status(request: StepRequest, settings: ClusterSettings, status: ClusterSetStatus | None) -> Outcome:
    """The outcome of the command if this status lasts."""
    if status is None or status.revision < settings.revision:
        return _build_failure(
            "no gateway has acted on the command yet, which stays in force: "
            f"see 'kubectl -n {NAMESPACE} describe pods -l name={GATEWAY_NAME}'"
        )
    problem = status.local.problem
    if request.action == "invite":
        return Outcome()
    is_removed = status.local.state is State.REMOVED
    if request.action == "remove" and not is_removed:
        return _judge_removal(request.operand, status)
    if request.action == "join" and is_removed:
        return Outcome(is_removed=True)
    if problem is not None:
        return _build_failure(str(problem), _CLOSED_PORT_S if problem.code == "closed-port" else _PROBLEM_S)
    if request.action == "leave":
        return Outcome()
    if any((other.name, other.state) == (settings.inviter, State.CONNECTED) for other in status.others):
        return Outcome(output=format_status(status))
    return _build_failure(f"the link to {settings.inviter} is not up yet: see 'kubectl weave cluster status'")


def _judge_removal(name: str, status: ClusterSetStatus) -> Outcome:
    warnings = (
        f"{other.name} is unreachable. If it has missed the removal, it accepts {name} until it connects again."
        for other in status.others
        if other.state is State.UNREACHABLE
    )
    output = (
        f"{name} is locked out. The mesh has a new secret, so earlier tokens have ended.\n"
        "Delete the policies that allow its alias, which the next cluster to join may get."
    )
    return Outcome(output=output, errors=tuple(warnings), patience=_ROUTES_S)
