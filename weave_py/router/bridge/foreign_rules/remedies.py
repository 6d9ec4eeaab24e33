"""Builds the commands that accept packets in another program's chain, and leave its earlier rules in force."""

from collections.abc import Sequence
from typing import NamedTuple

from weave_py.router.bridge.foreign_rules.closing_rule import ChainEnding
from weave_py.router.bridge.foreign_rules.model import Chain


class Remedy(NamedTuple):
    """Advice for the operator."""

    text: str
    commands: Sequence[str] = ()  # set if `weave doctor --fix` may follow the advice


class Drop(NamedTuple):
    """The place where a chain drops packets."""

    chain: Chain
    cause: int  # the index of the entry that drops them
    place: int  # accept rules belong before the entry with this index

    @property
    def is_policy(self) -> bool:
        """Whether the cause is the policy. `weave doctor --fix` may replace a policy, but not overrule a rule."""
        return self.cause == len(self.chain.rules)

    def build_nft_remedy(self, *matches: str) -> Remedy:
        cause = "" if self.is_policy else f"the rule with handle {self.chain.rules[self.cause].handle}"
        return self._build_remedy(cause, [format_nft_accept(self.chain, self.place, match) for match in matches])

    def build_iptables_remedy(self, name: str, *matches: str, program: str = "iptables") -> Remedy:
        place = f"-I {name} {self.place + 1}" if self.place < len(self.chain.rules) else f"-A {name}"
        commands = [f"{program} {place} {match} -j ACCEPT" for match in matches]
        return self._build_remedy(f"rule {self.cause + 1}", commands)

    def _build_remedy(self, cause: str, commands: Sequence[str]) -> Remedy:
        line = " && ".join(commands)
        return Remedy(line, commands) if self.is_policy else Remedy(f"accept them before {cause}, with {line}")


def locate_drop(chain: Chain, cause: int, bridge: str, version: int = 4) -> Drop:
    """Place the accept rules before the entry at `cause`, and before the rules that log what it drops."""
    return Drop(chain, cause, ChainEnding(chain, version, bridge).find_final_logging(chain.entries[:cause]))


def format_nft_accept(chain: Chain, place: int, match: str) -> str:
    """Return the command that accepts packets directly before an entry."""
    if place < len(chain.rules):
        return f"nft insert rule {chain.name} position {chain.rules[place].handle} {match} accept"
    return f"nft add rule {chain.name} {match} accept"
