"""Estimates whether ufw closes a port of this host, from the rules that the command `ufw` has written."""

from collections.abc import Iterable, Sequence
from enum import Enum, auto
from socket import IPPROTO_TCP, IPPROTO_UDP

from linux.errors import as_host_error
from linux.nft import readback
from linux.nft.ruleset import ChainPolicy, Family, Hook
from linux.nft.wire import NftSession
from weave_py.bridge.firewall.remedies import list_range_ends
from weave_py.bridge.foreign_rules import index
from weave_py.bridge.foreign_rules.forwarding import OTHER_INTERFACE
from weave_py.bridge.foreign_rules.model import NEW, Rule, Traffic, Verdict
from weave_py.bridge.foreign_rules.nft_table import PARSER_ERRORS, NftTable

_TABLE, _USER_CHAIN, _WITHIN_LIMIT_CHAIN = "filter", "ufw-user-input", "ufw-user-limit-accept"


class Obstacle(Enum):
    """What closes a port. `ufw allow` appends its rule, so it helps only against the policy."""

    POLICY = auto()
    RULE = auto()


def is_active() -> bool:
    return readback.find_chain(_TABLE, _USER_CHAIN, Family.IP) is not None


def rejects_by_default() -> bool:
    """Whether a rule takes the place of the chain's policy, as after `ufw default reject incoming`."""
    return bool(readback.list_rules(_TABLE, "ufw-reject-input", Family.IP))


def find_container_obstacle(bridge: str, port: int) -> Obstacle | None:
    """Return what closes a UDP port to the containers. Raises HostError."""
    # If their network is unknown, no rule for a particular source counts.
    sources = (source or bytes(4) for source in list_range_ends(bridge, 4))
    rules, traffic = _read_rules(), Traffic(4, IPPROTO_UDP, NEW, port, input=bridge)
    obstacles = [_find_obstacle(rules, traffic._replace(source=source)) for source in sources]
    return obstacles[0] if all(obstacles) else None


def find_peer_obstacle(bridge: str, port: int) -> Obstacle | None:
    """Return what closes a TCP port to all other hosts. Raises HostError."""
    inside, outside = Traffic(4, input=bridge), Traffic(4, input=OTHER_INTERFACE)
    rules = (rule for rule in _read_rules() if not any(test(inside) and not test(outside) for test in rule.conditions))
    return _find_obstacle(rules, Traffic(4, IPPROTO_TCP, NEW, port))


def _read_rules() -> Sequence[Rule]:
    with as_host_error("unable to read the rules of ufw", *PARSER_ERRORS), NftSession() as session:
        return NftTable(session, Family.IP, _TABLE).read_chain(_USER_CHAIN)


def _find_obstacle(rules: Iterable[Rule], traffic: Traffic) -> Obstacle | None:
    """A rule opens the port if it may accept some of the traffic, and closes it if it drops all."""
    for rule in rules:
        results = [test(traffic) for test in rule.conditions]
        if False not in results and (rule.verdict is Verdict.ACCEPT or rule.jump == _WITHIN_LIMIT_CHAIN):
            return None
        if all(results) and rule.verdict is Verdict.DROP:
            return Obstacle.RULE
    drops = (Family.IP, _TABLE, "INPUT", Hook.INPUT, ChainPolicy.DROP) in index.list_base_chains(Hook.INPUT)
    return Obstacle.POLICY if drops else None
