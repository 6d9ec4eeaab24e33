"""Joined clusters in network policy: weave-npc names them by their aliases, and finds the rules that include them."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from ipaddress import ip_network

from weave_py.kubernetes.clusters.aliases import ALIAS_SPACE, UNIQUE_LOCAL, is_within
from weave_py.kubernetes.clusters.fields import Network
from weave_py.kubernetes.clusters.names import NAMESPACE, OBJECT_NAME
from weave_py.kubernetes.clusters.problems import CAPTURED_POLICIES, OPEN_POLICIES
from weave_py.kubernetes.clusters.watch import GatewayWatch
from weave_py.policy.extension import ALLOWS_REQUEST, UPDATE_MODEL
from weave_py.policy.model.cluster import Alias, Model
from weave_py.policy.model.cluster_policy import Action, ClusterPolicy, ClusterRule
from weave_py.policy.model.policy import IpBlockPeer, Policy
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.resource import CONFIG_MAPS
from weave_py.shared.runtime.finding import abbreviate_names
from weave_py.shared.runtime.problems import Problem

_REVIEW_INTERVAL_S = 5.0


@ALLOWS_REQUEST.register
def allows_request(method: str, path: str, query: Mapping[str, str]) -> bool:
    return (method, path, query.get("fieldSelector")) == (
        "GET",
        CONFIG_MAPS.path(NAMESPACE),
        f"metadata.name={OBJECT_NAME}",
    )


@UPDATE_MODEL.register
async def update_model(model: Model, on_change: Callable[[], None], client: KubeClient, log: logging.Logger) -> None:
    """Run until cancelled."""

    def update_aliases() -> None:
        others = gateway.status.others if gateway.status else ()
        if (aliases := tuple(Alias(one.name, alias) for one in others for alias in one.aliases)) != model.aliases:
            model.set_aliases(aliases)
            on_change()

    too_open, captured, reviewed = Problem(OPEN_POLICIES, log), Problem(CAPTURED_POLICIES, log), None
    gateway = GatewayWatch(update_aliases, log)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(gateway.run(client))
        while True:
            await asyncio.sleep(_REVIEW_INTERVAL_S)
            accepted = gateway.status.accepted if gateway.status else ()
            if reviewed != (model.policy_version, model.aliases, accepted):
                reviewed = model.policy_version, model.aliases, accepted
                _review_policies(model, too_open, find_open_policies)
                _review_policies(model, captured, partial(find_captured_policies, accepted=accepted))


def _review_policies(
    model: Model, problem: Problem, find_policies: Callable[[list[Policy | ClusterPolicy], Network], list[str]]
) -> None:
    policies: list[Policy | ClusterPolicy] = [*model.policies.values(), *model.cluster_policies.values()]
    if found := {alias: names for alias in model.aliases if (names := find_policies(policies, alias.network))}:
        problem.set(
            policies=abbreviate_names(sorted({name for names in found.values() for name in names})),
            clusters=abbreviate_names(sorted({alias.cluster for alias in found})),
            aliases=", ".join(str(alias.network) for alias in found),
        )
    else:
        problem.clear()


def find_open_policies(policies: Iterable[Policy | ClusterPolicy], alias: Network) -> list[str]:
    """The names of the policies with a rule that allows the alias only as part of a larger block."""
    return sorted({name for name, blocks in _list_blocks(policies, alias) if _includes_alias(blocks, alias)})


def find_exposed_policies(policies: Iterable[Policy | ClusterPolicy], accepted: Network) -> list[str]:
    """The names of the policies with a block in an accepted range."""
    blocks = ((name, block) for name, blocks in _list_blocks(policies, accepted) for block in blocks)
    return sorted({name for name, block in blocks if is_within(block, [accepted])})


def find_captured_policies(
    policies: Iterable[Policy | ClusterPolicy], alias: Network, accepted: Iterable[Network]
) -> list[str]:
    """The names of the policies with a block that may be meant for hosts whose addresses the alias has taken."""
    if is_within(alias, [ALIAS_SPACE]) or (is_within(alias, [UNIQUE_LOCAL]) and not is_within(alias, accepted)):
        return []
    # No pod has the first address, so that block states the intent without allowing more.
    intended = {alias, ip_network(alias.network_address)}
    rules = ((name, blocks) for name, blocks in _list_blocks(policies, alias) if intended.isdisjoint(blocks))
    return sorted({name for name, blocks in rules if any(is_within(block, [alias]) for block in blocks)})


def _list_blocks(policies: Iterable[Policy | ClusterPolicy], network: Network) -> Iterator[tuple[str, list[Network]]]:
    """For each rule that allows traffic, its policy's name and the blocks that do not except this network."""
    for policy in policies:
        for rule in (rule for listed in policy.rules.values() for rule in listed):
            allowed = (None if rule.action is Action.DENY else rule.traffic) if isinstance(rule, ClusterRule) else rule
            blocks = (peer for peer in (allowed.peers if allowed else ()) if isinstance(peer, IpBlockPeer))
            enforced = (block.without_aliases([network]) for block in blocks)
            yield str(policy), [block.network for block in enforced if not is_within(network, block.exceptions)]


def _includes_alias(blocks: Iterable[Network], alias: Network) -> bool:
    including = [block for block in blocks if is_within(alias, [block])]
    return bool(including) and not any(is_within(network, (alias, ALIAS_SPACE)) for network in including)
