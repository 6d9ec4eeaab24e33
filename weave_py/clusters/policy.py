"""Joined clusters in network policy: weave-npc names them by their aliases, and finds the rules that include them."""

import asyncio
import logging
from collections.abc import Iterable, Mapping

from weave_py.clusters.aliases import ALIAS_SPACE, is_within
from weave_py.clusters.fields import Network
from weave_py.clusters.names import NAMESPACE, OBJECT_NAME
from weave_py.clusters.problems import OPEN_POLICIES
from weave_py.clusters.watch import GatewayWatch
from weave_py.kube.client import KubeClient
from weave_py.kube.resource import CONFIG_MAPS
from weave_py.npc.model.cluster import Alias, Model
from weave_py.npc.model.cluster_policy import Action, ClusterPolicy, ClusterRule
from weave_py.npc.model.policy import IpBlockPeer, Policy, PolicyRule
from weave_py.runtime.finding import abbreviate_names
from weave_py.runtime.problems import Problem

_REVIEW_INTERVAL_S = 5.0


def allows_request(method: str, path: str, query: Mapping[str, str]) -> bool:
    return (method, path, query.get("fieldSelector")) == (
        "GET",
        CONFIG_MAPS.path(NAMESPACE),
        f"metadata.name={OBJECT_NAME}",
    )


async def update_model(model: Model, client: KubeClient, log: logging.Logger) -> None:
    """Run until cancelled."""

    def update_aliases() -> None:
        others = gateway.status.others if gateway.status else ()
        model.aliases = tuple(Alias(one.name, alias) for one in others for alias in one.aliases)

    problem, reviewed = Problem(OPEN_POLICIES, log), None
    gateway = GatewayWatch(update_aliases, log)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(gateway.run(client))
        while True:
            await asyncio.sleep(_REVIEW_INTERVAL_S)
            if reviewed != (model.policy_version, model.aliases):
                reviewed = model.policy_version, model.aliases
                _review_policies(model, problem)


def _review_policies(model: Model, problem: Problem) -> None:
    policies: list[Policy | ClusterPolicy] = [*model.policies.values(), *model.cluster_policies.values()]
    if found := {alias: names for alias in model.aliases if (names := find_open_policies(policies, alias.network))}:
        problem.set(
            policies=abbreviate_names(sorted({name for names in found.values() for name in names})),
            clusters=abbreviate_names(sorted({alias.cluster for alias in found})),
            aliases=", ".join(str(alias.network) for alias in found),
        )
    else:
        problem.clear()


def find_open_policies(policies: Iterable[Policy | ClusterPolicy], alias: Network) -> list[str]:
    """The names of the policies with a rule that allows the alias only as part of a larger block."""
    rules = ((policy, rule) for policy in policies for listed in policy.rules.values() for rule in listed)
    return sorted({str(policy) for policy, rule in rules if _includes_alias(rule, alias)})


def _includes_alias(rule: PolicyRule | ClusterRule, alias: Network) -> bool:
    if isinstance(rule, ClusterRule):
        return rule.action is not Action.DENY and rule.traffic is not None and _includes_alias(rule.traffic, alias)
    blocks = (peer for peer in rule.peers if isinstance(peer, IpBlockPeer) and not is_within(alias, peer.exceptions))
    including = [block.network for block in blocks if is_within(alias, [block.network])]
    return bool(including) and not any(is_within(network, (alias, ALIAS_SPACE)) for network in including)
