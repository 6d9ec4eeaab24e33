"""Writes, changes and reads the nftables table of network policy.

Every packet must meet either the old or the new rules. A change is therefore applied in steps that leave no gap, and
while the whole table is replaced, a second table (the stand-in) is in force. Both tables stay when weave-npc exits.
The methods block, for less than a millisecond if a few elements change. Call them from one thread at a time; they act
on the network namespace of the thread that created the object.
"""

import contextlib
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial

from linux.nft import own_tables
from linux.nft.audit import explain_differences
from linux.nft.elements import SetMember
from linux.nft.events import RulesetMonitor
from linux.nft.grace import wait_for_grace_period
from linux.nft.readback import list_elements, read_counters
from linux.nft.ruleset import Transaction
from linux.nft.wire import NftError, NftSession
from weave_py.policy.compiler import nft_rules as rules
from weave_py.policy.compiler.control_ports import CONTROL_SETS
from weave_py.policy.compiler.plan import (
    POLICY,
    REMOTE_POLICY,
    STAND_IN,
    TABLE,
    Accept,
    Action,
    Base,
    Chain,
    Change,
    DialledInSet,
    ElementSet,
    InSet,
    Jump,
    Plan,
    SetDestination,
    TrackedFromSet,
)
from weave_py.policy.kernel.frames import FRAME_TABLE, FrameTable
from weave_py.policy.names.patterns import get_address_size, is_name_set
from weave_py.policy.names.sets import ADDRESS_KEYS, list_name_sets, read_covered_members
from weave_py.router.bridge.foreign_rules.services import SERVICE_TABLES

# If the kernel refuses more objects than this, the whole table is refused.
_MAX_REFUSED = 20


class PolicyTable:
    """The table `inet weave_npc`, and with it that for the frames which it cannot judge.

    `refused` maps the objects of the current plan that the kernel refused to its error messages. The context
    `pause_learning` encloses each replacement of the table, during which newly learned addresses may be lost.
    """

    name = TABLE

    def __init__(self) -> None:
        """Raises OSError."""
        self._channel = NftSession()
        # Counters have their own socket, since they may be read while another thread writes the table.
        self._counter_channel = NftSession()
        self.events = RulesetMonitor(self._channel.port, SERVICE_TABLES)
        self._frames = FrameTable(self._channel)
        self.refused: dict[str, str] = {}
        # Base chains that have left the plan. They stay, empty, while DNS responses may be queued, since the kernel
        # drops those when any base chain is deleted.
        self._idle_chains: dict[str, Base] = {}
        self.pause_learning: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext

    def close(self) -> None:
        """Close the connection to the kernel; the table stays."""
        self.events.close()
        self._channel.close()
        self._counter_channel.close()

    def exists(self) -> bool:
        """Whether the table exists, possibly from a previous process. Raises NftError."""
        return own_tables.POLICY.exists(self._channel)

    def replace(self, plan: Plan) -> None:
        """Write the whole table. Objects that the kernel refuses are left out, and their pods stay isolated.

        Raises NftError if the rest is refused, too; the old table then stays.
        """
        with self.pause_learning():
            self._replace_table(plan)
            try:
                self._frames.replace(plan.frames)
            except NftError as error:
                self.refused[FRAME_TABLE] = f"{error}: VLAN tags pass the policies (is CONFIG_NF_TABLES_BRIDGE set?)"

    def _replace_table(self, plan: Plan) -> None:
        has_stand_in = own_tables.POLICY_STAND_IN.exists(self._channel)
        if self.exists() and not has_stand_in:
            self._write_table(plan, STAND_IN)
            self._retire_table(TABLE)
            has_stand_in = True
        self._write_table(plan, TABLE)
        self._idle_chains = {}
        if has_stand_in:
            self._retire_table(STAND_IN)
            own_tables.POLICY_STAND_IN.remove(self._channel)

    def _write_table(self, plan: Plan, table: str) -> None:
        counted = read_counters(self._channel, TABLE)
        carried = self._read_name_sets(plan)
        new_patterns = {plan.sets[name].comment for name in carried.keys() - list_name_sets(self._channel)}
        carried |= read_covered_members(self._channel, new_patterns)
        for name in CONTROL_SETS:
            carried[name] = [SetMember(kept.key) for kept in list_elements(TABLE, name, channel=self._channel)]
        refused: dict[str, str] = {}
        while True:
            try:
                self._channel.commit(rules.full_table(plan, counted, refused, table, carried).messages)
            except NftError as error:
                if not _is_dispensable(error.name, plan, refused) or len(refused) >= _MAX_REFUSED:
                    raise
                refused[error.name] = str(error)
                continue
            self.refused = refused
            return

    def _read_name_sets(self, plan: Plan) -> dict[str, list[SetMember]]:
        return {
            name: [
                SetMember(kept.key, comment=kept.comment) for kept in list_elements(TABLE, name, channel=self._channel)
            ]
            for name, planned in plan.sets.items()
            if isinstance(planned, ElementSet) and planned.external
        }

    def read_learned(self, plan: Plan) -> dict[str, frozenset[bytes]]:
        """The addresses of each DNS name pattern of the plan. Raises NftError."""
        learned: dict[str, frozenset[bytes]] = {}
        for name, members in self._read_name_sets(plan).items():
            pattern = plan.sets[name].comment
            learned[pattern] = learned.get(pattern, frozenset()) | {member.key for member in members}
        return learned

    def _retire_table(self, table: str) -> None:
        """Flush a table while the other one is in force. Packets in flight are awaited before and after."""
        wait_for_grace_period()
        transaction = Transaction(table)
        transaction.flush_table()
        self._channel.commit(transaction.messages)
        wait_for_grace_period()

    def apply(self, change: Change, after: Plan) -> None:
        """Apply a change to the plan that is in the kernel. After an NftError the whole table must be written."""
        steps = [partial(self._update_frames, after), partial(self._apply_change, change, after)]
        # A port that is closed until it is known must open last.
        for step in reversed(steps) if after.frames.closes_unknown else steps:
            step()

    def _update_frames(self, after: Plan) -> None:
        if FRAME_TABLE not in self.refused:
            self._frames.update(after.frames)

    def _apply_change(self, change: Change, after: Plan) -> None:
        gone = {name: base for name, base in self._idle_chains.items() if name not in after.chains} | change.gone_chains
        idle = {name: base for name, base in gone.items() if base}
        if idle and not any(map(is_name_set, after.sets)):
            idle = {}
            change = replace(change, gone_chains=gone)
        creation, *later_steps = rules.translate_change(change, after, idle)
        # A rule that is widened must allow the known addresses from its first moment.
        new_patterns = {planned.comment for name, planned in change.new_sets.items() if is_name_set(name)}
        for name, members in read_covered_members(self._channel, new_patterns).items():
            creation.add_members(name, ADDRESS_KEYS[get_address_size(name)], members)
        for step in (creation, *later_steps):
            self._channel.commit(step.messages)
        self._idle_chains = idle

    def audit(self, plan: Plan) -> list[str]:
        """The objects that differ from the plan; empty if none. Raises NftError."""
        if not self.exists():
            return ["the table is gone"]
        idle = {name: Chain(name, (), base) for name, base in self._idle_chains.items()}
        table = rules.full_table(replace(plan, chains=idle | plan.chains), None, self.refused)
        table.open_sets.update(filter(is_name_set, plan.sets))
        leftovers = [f"table {STAND_IN}: left over"] if own_tables.POLICY_STAND_IN.exists(self._channel) else []
        frames = [] if FRAME_TABLE in self.refused else self._frames.audit(plan.frames)
        return leftovers + frames + explain_differences(own_tables.POLICY.compare(table, self._channel))

    def counters(self) -> dict[str, tuple[int, int]]:
        """Packets and bytes of each counter; empty without a table. Fast enough for the event loop. Raises NftError."""
        return read_counters(self._counter_channel, TABLE)

    def remove(self) -> bool:
        """Remove the tables that enforce policy; returns whether there were any. Raises NftError."""
        present = self.exists()
        for table in own_tables.list_declared(TABLE):
            # The owner of that table first stops its learner.
            if table is not own_tables.POLICY_NAMES:
                table.remove(self._channel)
        self._frames = FrameTable(self._channel)
        self.refused = {}
        return present


def _is_dispensable(name: str, plan: Plan, refused: Collection[str]) -> bool:
    """Whether the table still isolates its pods without this object. Only what allows traffic can be left out."""
    if name in refused:
        return False
    if name not in plan.sets:
        return name in plan.chains and name.startswith((POLICY, REMOTE_POLICY))
    return all(
        _only_allows(rule.actions[-1]) and not isinstance(part, DialledInSet)
        for chain in plan.chains.values()
        for rule in chain.rules
        for part in rule.matches + rule.actions
        if isinstance(part, InSet | TrackedFromSet | DialledInSet | SetDestination) and part.name == name
    )


def _only_allows(action: Action) -> bool:
    return isinstance(action, Accept) or (isinstance(action, Jump) and action.chain.startswith(REMOTE_POLICY))
