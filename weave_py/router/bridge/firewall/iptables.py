"""Writes our one rule in the NAT table of iptables."""

import shlex

from weave_py.router.bridge.programs import WAIT_FOR_LOCK, find_program, run_iptables


def exempt_from_masquerade(bridge: str) -> None:
    """Exempt packets that leave through our bridge from Docker's masquerading, unless that was done before.

    The rule is in the chain that Docker uses, because an accept in our table would not keep that chain from
    translating. Without the program iptables, there is no such chain. `remove_weave_net_rules` deletes the rule. Raises
    HostError.
    """
    program = find_program("iptables")
    if program is None:
        return
    nat, rule = (*WAIT_FOR_LOCK, "-t", "nat"), ("POSTROUTING", "-o", bridge, "-j", "ACCEPT")
    if ["-A", *rule] not in map(shlex.split, run_iptables(program, *nat, "-S", rule[0]).splitlines()):
        run_iptables(program, *nat, "-I", *rule)
