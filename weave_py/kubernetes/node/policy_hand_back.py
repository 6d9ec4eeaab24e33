"""`weave-kube hand-back-policy`: removes weave-npc's rules once Weave Net enforces network policy on this node.

In a rollback (deploy/hand-back), these rules protect the pods until then. Nothing updates them, so they must not stay
any longer. The command has a DaemonSet of its own, which outlasts any replacement of Weave Net's pod.

Weave Net's controller does not show when it has read the policies. It exempts each pod that it finds by a namespace's
*default-allow* ipset, until it reads a policy that isolates the pod, and drops no egress before the first such policy.
From then on, it only adds what the policies allow. Source: `npc/namespace.go` and `npc/controller.go` of Weave Net 2.8.
"""

import asyncio
import logging
import os
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from http import HTTPStatus
from ipaddress import ip_address
from typing import NamedTuple

from linux.errors import HostError, as_host_error
from linux.nft.own_tables import POLICY, list_declared
from linux.nft.wire import NftError
from weave_py.kubernetes.node.subcommand import locate_api_server, parse_subcommand
from weave_py.policy.kinds import CLUSTER_POLICY, NETWORK_POLICY, POD
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.cluster_policy import Action
from weave_py.policy.model.traffic import Direction
from weave_py.router.bridge.firewall.rules import remove_policy_rules
from weave_py.router.bridge.foreign_rules.weave_net import list_weave_net_chains, read_chain
from weave_py.router.bridge.programs import find_program, run_iptables
from weave_py.shared.arguments.parser import UsageError
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import ApiError, KubeError
from weave_py.shared.log import configure_logging
from weave_py.shared.runtime.finding import abbreviate_names

# Weave Net's router creates this chain after all its rules.
_ROUTER_STARTED = "filter WEAVE-CANARY"
_DEFAULT_CHAINS = {Direction.INGRESS: "WEAVE-NPC-DEFAULT", Direction.EGRESS: "WEAVE-NPC-EGRESS-DEFAULT"}
_DEFAULT_ALLOW = re.compile(r'--match-set (\S+) .*"DefaultAllow \w+ isolation for namespace: ([^"]+)"')
_POLL_INTERVAL_S = 2.0


class _WeaveNetRules(NamedTuple):
    """The directions in which Weave Net drops what it does not allow, its ipsets, and the default-allow ones' names."""

    dropped: set[Direction]
    sets: dict[str, set[str]]
    default_allow: dict[tuple[Direction, str], str]

    def isolates(self, namespace: str, address: str, direction: Direction) -> bool:
        exempt = self.sets.get(self.default_allow.get((direction, namespace), ""))
        is_known = any(address in members for members in self.sets.values())
        return direction in self.dropped and is_known and exempt is not None and address not in exempt


def run_policy_hand_back(arguments: Sequence[str]) -> int:
    """Run the sub-command until a signal arrives. Raises UsageError, ConfigError."""
    purpose = "remove weave-npc's rules once Weave Net enforces the policies"
    operands, _ = parse_subcommand("hand-back-policy", "", purpose, [], arguments)
    if operands:
        raise UsageError(f"unexpected argument {operands[0]!r}")
    if not (node := os.environ.get("HOSTNAME")):
        raise UsageError("no node name: set HOSTNAME")

    async def run() -> None:
        async with KubeClient(locate_api_server()) as client:
            # After a reboot, this can start before the rules that it must remove later.
            while True:
                await hand_back_policy(client, node, log)

    log = configure_logging("info")
    asyncio.run(run())
    return 0


async def hand_back_policy(
    client: KubeClient, node: str, log: logging.Logger, sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
) -> None:
    """Wait until our rules exist and Weave Net's make them needless, then remove them. Raises HostError."""
    previous: str | None = None
    while True:
        try:
            obstacle = await _find_obstacle(client, node)
        except (HostError, KubeError) as error:
            obstacle = str(error)
        # The controller exempts a pod a moment after it has added it to its first ipset.
        if obstacle == previous == "":
            break
        if obstacle and obstacle != previous:
            log.info("Waiting: %s", obstacle)
        previous = obstacle
        await sleep(_POLL_INTERVAL_S)
    log.info("Weave Net enforces the policies; removed %s", ", ".join(remove_policy_rules()) or "nothing")


async def _find_obstacle(client: KubeClient, node: str) -> str:
    """Return why the rules cannot be removed now; empty if they can. Raises HostError, KubeError."""
    with as_host_error("unable to read the packet rules", NftError):
        if not any(table.exists() for table in list_declared(POLICY.name)):
            return "weave-npc has no rules on this node"
        if _ROUTER_STARTED not in list_weave_net_chains():
            return "Weave Net has not started on this node"
    model = await _read_policies(client, node)
    if not model.pods:
        return f"the cluster has no pod on a node {node!r}: set HOSTNAME to this node's name"
    return next(_list_unenforced(model, _read_weave_net_rules()), "")


async def _read_policies(client: KubeClient, node: str) -> Model:
    model = Model()
    pods = await client.list(POD.resource, query={"fieldSelector": f"spec.nodeName={node}"}, limit=0)
    for pod in pods.get("items") or ():
        POD.apply(model, pod)
    for kind in (NETWORK_POLICY, CLUSTER_POLICY):
        try:
            for policy in await client.list_all(kind.resource):
                kind.apply(model, policy)
        except ApiError as error:
            if kind is not CLUSTER_POLICY or error.status != HTTPStatus.NOT_FOUND:
                raise
    return model


def _list_unenforced(model: Model, rules: _WeaveNetRules) -> Iterator[str]:
    """Yield a line for each kind of policy that would be passed without our rules."""
    denying = [
        policy.name
        for policy in model.rank_cluster_policies()
        if not policy.audit and any(rule.action is Action.DENY for listed in policy.rules.values() for rule in listed)
    ]
    if denying:
        yield f"Weave Net enforces no ClusterNetworkPolicy: replace or delete {abbreviate_names(denying)}"
    with_ipv6, exposed = set(), set()
    for key, pod in model.pods.items():
        directions = {direction for policy in model.policies_selecting(pod) for direction in policy.rules}
        for address in map(ip_address, model.addresses(key)) if directions else ():
            if address.version == 6:
                with_ipv6.add(str(pod))
            elif not all(rules.isolates(pod.namespace, str(address), direction) for direction in directions):
                exposed.add(str(pod))
    if with_ipv6:
        yield f"Weave Net does not filter IPv6: recreate the pods {abbreviate_names(sorted(with_ipv6))}"
    if exposed:
        yield f"Weave Net does not isolate {abbreviate_names(sorted(exposed))} yet: see the log of its weave-npc"


def _read_weave_net_rules() -> _WeaveNetRules:
    """Raises HostError."""
    if (ipset := find_program("ipset")) is None:
        raise HostError("the program ipset is missing: install it")
    forward, dropped = read_chain("filter", "FORWARD"), set()
    if re.search(r"-j WEAVE-NPC$", forward, re.MULTILINE):
        dropped.add(Direction.INGRESS)
    if "-j WEAVE-NPC-EGRESS" in forward and "-j DROP" in read_chain("filter", "WEAVE-NPC-EGRESS"):
        dropped.add(Direction.EGRESS)
    default_allow = {
        (direction, namespace): name
        for direction, chain in _DEFAULT_CHAINS.items()
        for name, namespace in _DEFAULT_ALLOW.findall(read_chain("filter", chain))
    }
    sets: dict[str, set[str]] = {}
    for words in map(str.split, run_iptables(ipset, "save").splitlines()):
        if len(words) > 2 and words[1].startswith("weave-"):
            sets.setdefault(words[1], set()).update(words[2:3] if words[0] == "add" else ())
    return _WeaveNetRules(dropped, sets, default_allow)
