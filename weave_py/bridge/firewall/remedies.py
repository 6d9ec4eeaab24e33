"""Finds the place in another program's chain at which an accept rule leaves the operator's other rules in force."""

from collections.abc import Callable, Sequence
from ipaddress import ip_interface
from socket import PACKET_HOST
from typing import NamedTuple

from linux.errors import as_host_error
from linux.netlink.links import get_link, list_addresses
from linux.nft.readback import BaseChain
from linux.nft.ruleset import ChainPolicy
from linux.nft.wire import NftSession
from weave_py.bridge.firewall.foreign_filters import format_chain
from weave_py.bridge.foreign_rules.forwarding import OTHER_INTERFACE, Entry, ForwardRules
from weave_py.bridge.foreign_rules.model import NEW, Rule, Traffic, Verdict
from weave_py.bridge.foreign_rules.nft_table import PARSER_ERRORS, NftTable


class Remedy(NamedTuple):
    """Advice for the operator. It has `commands` if `weave doctor --fix` may follow it."""

    text: str
    commands: Sequence[str] = ()


class Blockage(NamedTuple):
    """What drops containers' packets. Its string is the line for the log and the report."""

    cause: str
    remedy: Remedy

    def __str__(self) -> str:
        return f"{self.cause}: {self.remedy.text}"


class Drop(NamedTuple):
    """The rule at `cause` drops packets, and accepts belong before that at `place`. The policy follows `handles`."""

    chain: BaseChain
    handles: Sequence[int]
    cause: int
    place: int

    @property
    def is_policy(self) -> bool:
        """`weave doctor --fix` may replace a policy, but not overrule a rule."""
        return self.cause == len(self.handles)

    def build_nft_remedy(self, *matches: str) -> Remedy:
        name, later = format_chain(self.chain), self.handles[self.place :]
        command = f"nft insert rule {name} position {later[0]}" if later else f"nft add rule {name}"
        advice = "" if self.is_policy else f"accept them before the rule with handle {self.handles[self.cause]}, with "
        return self._build_remedy(advice, [f"{command} {match} accept" for match in matches])

    def build_iptables_remedy(self, *matches: str) -> Remedy:
        name = self.chain.name
        command = f"iptables -I {name} {self.place + 1}" if self.place < len(self.handles) else f"iptables -A {name}"
        advice = "" if self.is_policy else f"accept them before rule {self.cause + 1}, with "
        return self._build_remedy(advice, [f"{command} {match} -j ACCEPT" for match in matches])

    def _build_remedy(self, advice: str, commands: Sequence[str]) -> Remedy:
        return Remedy(advice + " && ".join(commands), commands if self.is_policy else ())


def find_forward_drop(chain: BaseChain, bridge: str, version: int) -> Drop | None:
    """Return what drops everybody's new connections, unless a rule exempts containers."""
    source, index = list_range_ends(bridge, version)[0], find_link_index(bridge)
    return _find_drop(chain, bridge, version, lambda model, entries: model.find_dropping_all(entries, source, index))


def find_input_drop(chain: BaseChain, bridge: str, port: int, *, from_bridge: bool) -> Drop | None:
    """Return what closes a port to all containers or to other hosts, in a chain that drops IPv4 by default."""
    traffic = Traffic(4, state=NEW, port=port, input=OTHER_INTERFACE, output="", packet_type=PACKET_HOST)
    if from_bridge:
        traffic = traffic._replace(input=bridge, input_index=find_link_index(bridge))
    sources = list_range_ends(bridge, 4) if from_bridge else [None]

    def find_index(model: ForwardRules, entries: Sequence[Entry]) -> int | None:
        drops = (rule for entry in entries for rule in entry if rule.verdict is Verdict.DROP)
        if all(rule.conditions or rule.per_packet for rule in drops):
            return None
        indexes = [model.find_dropping(entries, traffic._replace(source=source)) for source in sources]
        return None if None in indexes else max(index for index in indexes if index is not None)

    return _find_drop(chain, bridge, 4, find_index)


def list_range_ends(bridge: str, version: int) -> Sequence[bytes | None]:
    """Return the first and last address of each network of the bridge; a single None if it has none."""
    link = get_link(bridge)
    networks = [ip_interface(text).network for text in (list_addresses(link.index) if link else ())]
    return [network[end].packed for network in networks if network.version == version for end in (0, -1)] or [None]


def find_link_index(name: str) -> int | None:
    return link.index if (link := get_link(name)) else None


def _find_drop(
    chain: BaseChain, bridge: str, version: int, find_index: Callable[[ForwardRules, Sequence[Entry]], int | None]
) -> Drop | None:
    policy = Verdict.DROP if chain.policy is ChainPolicy.DROP else Verdict.ACCEPT
    with as_host_error(f"unable to read chain {format_chain(chain)}", *PARSER_ERRORS), NftSession() as session:
        table = NftTable(session, chain.family, chain.table)
        by_handle, model = table.read_by_handle(chain.name), ForwardRules(table.read_chain, version, bridge, policy)
        entries = [*by_handle.values(), [Rule("the policy", verdict=policy)]]
        if (index := find_index(model, entries)) is None:
            return None
        return Drop(chain, list(by_handle), index, model.find_final_logging(entries[:index]))
