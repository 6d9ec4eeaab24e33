"""A table is kept equal to its description, by writing only what differs."""

from collections.abc import Iterator
from unittest.mock import patch

import pytest

from lab.net import inside, run
from linux.nft import expressions as nf
from linux.nft import readback
from linux.nft.elements import Key
from linux.nft.ruleset import Description, Hook
from linux.nft.table import Table
from linux.nft.wire import NftSession
from tests.namespaces import namespace, within

WHOLE, SHARED = Table("t"), Table("t", is_shared=True)


def describe() -> Description:
    rules = WHOLE.describe()
    rules.add_counter("refused")
    rules.add_set("nets", Key.IPV4, interval=True)
    rules.add_elements("nets", Key.IPV4, ["10.0.0.0/24", "10.0.2.0/24"], interval=True)
    for name in ("ports", "learned"):
        rules.add_set(name, Key.PORT)
        rules.add_elements(name, Key.PORT, ["80"])
    rules.open_sets.add("learned")
    rules.add_chain("guard")
    rules.add_chain("idle")
    rules.add_chain("input", Hook.INPUT)
    rules.add_rule("input", nf.destination_in("nets", 4), nf.jump("guard"))
    rules.add_rule("guard", nf.named_counter("refused"), nf.drop(), comment="all")
    rules.absent_chains.add("retired")
    rules.absent_sets.add("retired")
    return rules


@pytest.fixture
def host() -> Iterator[str]:
    with namespace() as name:
        ensure(name, WHOLE)
        yield name


def ensure(host: str, table: Table) -> list[str]:
    return [one.name for one in within(host, lambda: table.ensure(describe()))]


def nft(host: str, commands: str) -> str:
    return run(*inside(host, "nft", commands))


def list_lines(host: str) -> list[str]:
    """A restored object is listed last, so the order is left out."""
    return sorted(nft(host, "list ruleset").splitlines())


DAMAGE = [
    "flush table inet t",
    "add table inet t { flags dormant; }",
    "add chain inet t input { policy drop; }",
    'flush chain inet t guard; add rule inet t guard counter name refused accept comment "all"',
    'flush chain inet t guard; add rule inet t guard counter name refused drop comment "other"',
    "flush chain inet t guard; delete counter inet t refused",
    "delete chain inet t idle",
    "flush set inet t learned",
    "add element inet t ports { 81 }",
    "flush set inet t nets; add element inet t nets { 10.0.0.0-10.0.2.255 }",
    "delete set inet t ports; add set inet t ports { type ipv4_addr; }",
    "delete chain inet t idle; add chain inet t idle { type filter hook output priority 0; }",
    "table inet t { set retired { type ipv4_addr; }; chain retired { ip saddr @retired jump guard; }; }",
]


@pytest.mark.parametrize("table", [WHOLE, SHARED], ids=["whole", "shared"])
def test_damage_is_repaired_without_removing_the_hook(host: str, table: Table) -> None:
    intact, hook = list_lines(host), within(host, lambda: readback.find_chain("t", "input"))
    handle = within(host, readback.list_all_tables)
    for damage in DAMAGE:
        nft(host, damage)
        assert ensure(host, table), damage
        assert (list_lines(host), ensure(host, table)) == (intact, []), damage
        assert within(host, lambda: (readback.find_chain("t", "input"), readback.list_all_tables())) == (hook, handle)


@pytest.mark.parametrize(
    "addition",
    [
        "chain theirs { type filter hook input priority 0; policy drop; }",
        "counter theirs { }",
        "chain theirs { }; map theirs { type ipv4_addr : verdict; elements = { 10.0.0.1 : jump theirs }; }",
        "chain theirs { ip saddr { 10.0.0.1, 10.0.0.3 } jump { drop; }; }",
    ],
)
def test_unknown_objects_stay_only_in_a_shared_table(host: str, addition: str) -> None:
    intact = list_lines(host)
    nft(host, f"table inet t {{ {addition}; }}")
    assert ensure(host, SHARED) == []
    assert "theirs" in ensure(host, WHOLE)
    assert list_lines(host) == intact


def test_repair_leaves_other_rules_and_the_elements_of_an_open_set(host: str) -> None:
    nft(host, "flush set inet t learned; add element inet t learned { 443 }; flush chain inet t guard")
    selectors = within(host, lambda: readback.list_rules("t", "input"))
    assert ensure(host, WHOLE) == ["guard", "learned"]
    assert "{ 80, 443 }" in nft(host, "list set inet t learned")
    assert within(host, lambda: readback.list_rules("t", "input")) == selectors


def test_chain_that_appears_after_the_comparison_gets_its_rules_once(host: str) -> None:
    intact = list_lines(host)
    nft(host, "flush ruleset")
    differences = within(host, lambda: SHARED.compare(describe()))
    for _ in range(2):
        within(host, lambda: SHARED.repair(describe(), differences))
    assert list_lines(host) == intact


@pytest.mark.parametrize("table", [WHOLE, SHARED], ids=["whole", "shared"])
def test_intact_table_costs_no_transaction_and_no_dump_of_chains(host: str, table: Table) -> None:
    with within(host, NftSession) as session, patch.object(session, "dump", wraps=session.dump) as dump:
        generation = session.get_generation()
        assert table.ensure(describe(), session) == []
        assert session.get_generation() == generation
    kinds = {call.args[0] for call in dump.call_args_list}
    assert readback.GETRULE in kinds and readback.GETCHAIN not in kinds


def test_removed_table_is_not_created_for_an_empty_description(host: str) -> None:
    assert within(host, WHOLE.remove)
    assert within(host, lambda: WHOLE.ensure(WHOLE.describe())) == []
    assert not within(host, WHOLE.remove)
