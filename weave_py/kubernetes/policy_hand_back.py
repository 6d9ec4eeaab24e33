"""`weave-kube hand-back-policy`: removes weave-npc's rules once Weave Net enforces network policy on this node.

In a rollback (deploy/hand-back), these rules protect the pods while Weave Net's images are pulled and its programs
start. Nothing updates them, so they must not stay any longer.
"""

import logging
import signal
import time
from collections.abc import Callable, Sequence

from linux.errors import as_host_error
from linux.nft.wire import NftError
from weave_py.arguments.parser import UsageError
from weave_py.bridge.firewall.rules import remove_policy_rules
from weave_py.bridge.foreign_rules.weave_net import list_weave_net_chains
from weave_py.kubernetes.subcommand import parse_subcommand
from weave_py.log import configure_logging

# Weave Net's router creates the first chain after all its rules, and the second only if it expects a policy controller.
_ROUTER_STARTED, _CONTROLLER_EXPECTED = "filter WEAVE-CANARY", "filter WEAVE-NPC"
_CONTROLLER_STARTED = "filter WEAVE-NPC-EGRESS-DEFAULT"
_POLL_INTERVAL_S = 1.0
# That controller creates its chains before it reads the policies, and does not show when it has them all.
_CONTROLLER_SYNC_S = 10.0


def run_policy_hand_back(arguments: Sequence[str]) -> int:
    """Run the sub-command until a signal arrives. Raises UsageError, HostError."""
    purpose = "remove weave-npc's rules once Weave Net has started"
    operands, _ = parse_subcommand("hand-back-policy", "", purpose, [], arguments)
    if operands:
        raise UsageError(f"unexpected argument {operands[0]!r}")
    hand_back_policy(configure_logging("info"), time.sleep)
    # The kubelet would restart a DaemonSet's container that exits.
    signal.pause()
    return 0


def hand_back_policy(log: logging.Logger, sleep: Callable[[float], None]) -> None:
    """Wait for Weave Net's rules, then remove ours. Raises HostError."""
    log.info("Waiting for Weave Net's packet rules")
    while not _has_weave_net_started():
        sleep(_POLL_INTERVAL_S)
    try:
        sleep(_CONTROLLER_SYNC_S)
    finally:
        # SIGTERM ends the wait, and the next pod may lack this container.
        log.info("Weave Net has started; removed %s", ", ".join(remove_policy_rules()) or "nothing")


def _has_weave_net_started() -> bool:
    with as_host_error("unable to list the chains of iptables", NftError):
        chains = list_weave_net_chains()
    return _ROUTER_STARTED in chains and (_CONTROLLER_STARTED in chains or _CONTROLLER_EXPECTED not in chains)
