"""Maps, concatenations, intervals, counters, logs and comments, as nft prints them; audits; notifications."""

import errno
import re
import select
import threading
from collections.abc import Callable, Iterator, Sequence

import pytest

from linux.nft import audit
from linux.nft.elements import Key, KeyType, SetMember, encode_key
from linux.nft.events import RulesetMonitor, watch_tables
from linux.nft.expressions import (
    ConntrackState,
    PacketField,
    accept,
    counter,
    ct_state,
    drop,
    goto,
    in_interface,
    in_set,
    jump,
    limit,
    log,
    named_counter,
    protocol,
    verdict_map,
)
from linux.nft.readback import list_elements, list_sets
from linux.nft.ruleset import Description, Hook, Transaction
from linux.nft.table import Table
from linux.nft.wire import NftError, NftMessage, NftSession
from tests import namespaces
from tests.namespaces import namespace, run

TABLE = "weave_npc"
NAMED: KeyType = (Key.IPV4, Key.PROTOCOL, Key.PORT)
NAMED6: KeyType = (Key.IPV6, Key.PROTOCOL, Key.PORT)
PORTS: KeyType = (Key.PROTOCOL, Key.PORT)
PORT_FIELDS = (PacketField.PROTOCOL, PacketField.DESTINATION_PORT)


@pytest.fixture
def host() -> Iterator[str]:
    with namespace() as name:
        yield name


def listing(host: str) -> str:
    return run("ip", "netns", "exec", host, "nft", "list", "ruleset")


def change(host: str, work: Callable[[Transaction], object]) -> None:
    def commit() -> None:
        with Transaction(TABLE) as transaction:
            work(transaction)

    namespaces.within(host, commit)


def key(kind: KeyType, *values: str) -> SetMember:
    return SetMember(encode_key(kind, *values))


def ports(protocol: int, first: int, last: int) -> SetMember:
    return SetMember(encode_key(PORTS, str(protocol), str(first)), encode_key(PORTS, str(protocol), str(last)))


def add_policy_objects(change: Transaction) -> None:
    """Add one object of each kind that a network policy table contains."""
    change.replace_table(comment="who and what")
    change.add_counter("drops-1", comment="of a class")
    change.add_chain("class", comment="shop/p")
    change.add_chain("ingress", Hook.FORWARD, -4)
    change.add_set("peers", Key.IPV4, comment="app=front")
    change.add_members("peers", Key.IPV4, [key(Key.IPV4, "10.32.0.1"), key(Key.IPV4, "10.32.0.2")])
    change.add_set("blocks", Key.IPV4, interval=True)
    ranges = [SetMember(b"\x0a\0\0\0", b"\x0a\0\0\xff"), SetMember(b"\xff\xff\xff\0", b"\xff\xff\xff\xff")]
    change.add_members("blocks", Key.IPV4, ranges, interval=True)
    change.add_set("blocks6", Key.IPV6, interval=True)
    change.add_members("blocks6", Key.IPV6, [SetMember(bytes(16), b"\xff" * 16)], interval=True)
    change.add_set("named", NAMED)
    change.add_members("named", NAMED, [key(NAMED, "10.32.0.1", "6", "80"), key(NAMED, "10.32.0.2", "132", "2905")])
    change.add_set("named6", NAMED6)
    change.add_members("named6", NAMED6, [key(NAMED6, "fd00::1", "17", "53")])
    change.add_set("pairs", (Key.IPV6, Key.IPV6))
    change.add_members("pairs", (Key.IPV6, Key.IPV6), [key((Key.IPV6, Key.IPV6), "fd00::1", "fd00::1")])
    change.add_verdict_map("in4", Key.IPV4)
    change.add_members(
        "in4", Key.IPV4, [SetMember(encode_key(Key.IPV4, "10.32.0.9"), verdict=goto("class"), comment="a/b")]
    )
    few = change.add_anonymous_set(PORTS, [ports(6, 80, 90), ports(17, 53, 53), ports(132, 0, 65535)], interval=True)
    change.add_rule(
        "class", in_set((PacketField.SOURCE4,), "peers"), in_set(PORT_FIELDS, few), accept(), comment="shop/p#0"
    )
    change.add_rule("class", in_set((PacketField.SOURCE6, PacketField.DESTINATION6), "pairs"), accept())
    change.add_rule("class", in_set((PacketField.DESTINATION6, *PORT_FIELDS), "named6"), accept())
    change.add_rule("class", in_set((PacketField.DESTINATION4, *PORT_FIELDS), "named"), accept())
    change.add_rule("class", named_counter("drops-1"), limit(50, 100), log("wnpc:i:class", 86, 96))
    change.add_rule("class", counter(), drop())
    types = [SetMember(bytes((first,)), bytes((last,))) for first, last in ((130, 132), (133, 137), (143, 143))]
    change.add_rule("ingress", ct_state(ConntrackState.ESTABLISHED | ConntrackState.RELATED), accept())
    quiet = change.add_anonymous_set(Key.ICMPV6_TYPE, types, interval=True)
    change.add_rule("ingress", protocol(58), in_set((PacketField.ICMPV6_TYPE,), quiet), accept())
    change.add_rule("ingress", verdict_map((PacketField.DESTINATION4,), "in4"))


PRINTED = [
    'comment "who and what"',
    'counter drops-1 { comment "of a class" packets 0 bytes 0',
    'comment "app=front"',
    "elements = { 10.32.0.1, 10.32.0.2 }",
    "elements = { 10.0.0.0/24, 255.255.255.0/24 }",
    "elements = { ::/0 }",
    "type ipv4_addr . inet_proto . inet_service",
    "10.32.0.1 . tcp . 80",
    "10.32.0.2 . sctp . 2905",
    "elements = { fd00::1 . udp . 53 }",
    "elements = { fd00::1 . fd00::1 }",
    "type ipv4_addr : verdict",
    'elements = { 10.32.0.9 comment "a/b" : goto class }',
    'ip saddr @peers meta l4proto . th dport { tcp . 80-90, udp . 53, sctp . 0-65535 } accept comment "shop/p#0"',
    "ip6 saddr . ip6 daddr @pairs accept",
    "ip6 daddr . meta l4proto . th dport @named6 accept",
    "ip daddr . meta l4proto . th dport @named accept",
    'counter name "drops-1" limit rate 50/second burst 100 packets log prefix "wnpc:i:class" group 86 snaplen 96',
    "counter packets 0 bytes 0 drop",
    "ct state established,related accept",
    "icmpv6 type { 130-132, 133-137, mld2-listener-report } accept",
    "ip daddr vmap @in4",
    "hook forward priority filter - 4; policy accept;",
]


def test_policy_objects_are_printed_by_nft_as_intended(host: str) -> None:
    change(host, add_policy_objects)
    printed = re.sub(r"\s+", " ", listing(host)).replace("meta nfproto ipv4 ", "").replace("meta nfproto ipv6 ", "")
    assert [line for line in PRINTED if line not in printed] == [], printed


def find_differences(host: str) -> list[str]:
    def compare() -> list[str]:
        wanted = Description(TABLE)
        add_policy_objects(wanted)
        return audit.explain_differences(Table(TABLE).compare(wanted))

    return namespaces.within(host, compare)


def test_audit_of_an_unchanged_table_finds_no_difference(host: str) -> None:
    assert find_differences(host) == ["the table is gone"]
    change(host, add_policy_objects)
    assert find_differences(host) == []


FOREIGN = [
    ("add rule inet weave_npc ingress accept", ["rules of chain ingress"]),
    ("insert rule inet weave_npc class accept", ["rules of chain class"]),
    ("flush chain inet weave_npc class", ["rules of chain class"]),
    ("flush chain inet weave_npc ingress", ["rules of chain ingress"]),
    ("delete element inet weave_npc in4 { 10.32.0.9 }", ["set in4: 1 elements missing, 0 too many"]),
    ("add element inet weave_npc peers { 10.32.0.7 }", ["set peers: 0 elements missing, 1 too many"]),
    ("add chain inet weave_npc theirs", ["chain theirs: foreign"]),
    ("add set inet weave_npc theirs { type ipv4_addr; }", ["set theirs: foreign"]),
    ("add counter inet weave_npc theirs", ["counter theirs: foreign"]),
    ("flush table inet weave_npc", ["rules of chain class", "rules of chain ingress"]),
    ("delete table inet weave_npc", ["the table is gone"]),
    ("add table inet weave_npc { flags dormant; }", ["the table is dormant"]),
    ("add chain inet weave_npc ingress { policy drop; }", ["chain ingress: changed"]),
]


@pytest.mark.parametrize(("command", "expected"), FOREIGN, ids=[command for command, _ in FOREIGN])
def test_audit_names_a_foreign_change(host: str, command: str, expected: list[str]) -> None:
    change(host, add_policy_objects)
    run("ip", "netns", "exec", host, "nft", command)
    assert find_differences(host) == expected


def test_monitor_reports_foreign_changes_and_ignores_our_own(host: str) -> None:
    def read_changes(events: RulesetMonitor) -> set[str]:
        return set(events.read_changes()) if select.select([events], [], [], 5)[0] else set()

    def work() -> None:
        channel = NftSession()
        events = RulesetMonitor(channel.port)
        made = Transaction(TABLE)
        add_policy_objects(made)
        channel.commit(made.messages)
        assert list(events.read_changes()) == []
        run("ip", "netns", "exec", host, "nft", "add table ip other")
        assert read_changes(events) == {"other"}
        run("ip", "netns", "exec", host, "nft", "flush ruleset")
        assert TABLE in read_changes(events)
        events.close()
        channel.close()

    namespaces.within(host, work)


def test_monitors_ignore_unwatched_sessions(host: str) -> None:
    def work() -> None:
        with (
            NftSession() as own,
            RulesetMonitor(own.port) as monitor,
            watch_tables("weave") as watcher,
            watch_tables("weave", include_unwatched=True) as complete_watcher,
            NftSession(unwatched=True) as first,
            NftSession(unwatched=True) as second,
            NftSession() as other,
        ):
            for number, channel in enumerate((first, second, other)):
                change = Transaction(f"weave{number}")
                change.ensure_table()
                channel.commit(change.messages)
                seen = [session.drain() for session in (monitor, watcher, complete_watcher)]
                assert seen == [channel is other, channel is other, True]

    namespaces.within(host, work)


def test_channel_is_usable_after_a_refused_transaction(host: str) -> None:
    def work() -> None:
        with NftSession() as channel:
            refused = Transaction(TABLE)
            for number in range(2000):
                refused.add_rule(f"none{number}", drop())
            with pytest.raises(NftError, match="a rule of chain inet weave_npc none0: No such file"):
                channel.commit(refused.messages)
            made = Transaction(TABLE)
            add_policy_objects(made)
            channel.commit(made.messages)
            channel.commit(made.messages)

    namespaces.within(host, work)
    assert find_differences(host) == []


def test_ten_thousand_elements_of_each_kind_are_written_and_read_back(host: str) -> None:
    def work(change: Transaction) -> None:
        change.replace_table()
        addresses = [f"10.{number >> 8}.{number & 255}.1" for number in range(10_000)]
        change.add_set("many", Key.IPV4)
        change.add_members("many", Key.IPV4, [key(Key.IPV4, one) for one in addresses])
        change.add_set("named", NAMED)
        change.add_members("named", NAMED, [key(NAMED, one, "6", "80") for one in addresses])
        change.add_set("blocks", Key.IPV4, interval=True)
        change.add_elements("blocks", Key.IPV4, [f"{one}/32" for one in addresses], interval=True)

    change(host, work)

    def counts() -> dict[str, int]:
        with NftSession() as channel:
            return {name: len(set(list_elements(TABLE, name))) for name in list_sets(channel, TABLE)}

    assert namespaces.within(host, counts) == {"many": 10_000, "named": 10_000, "blocks": 20_000}


def test_audit_detects_a_changed_interface_name(host: str) -> None:
    """Interface names are compared in full, not by prefix."""

    def work(change: Transaction) -> None:
        change.replace_table()
        change.add_chain("class")
        change.add_chain("ingress", Hook.FORWARD, -4)
        change.add_rule("ingress", in_interface("weave"), jump("class"))

    def compare(other: str) -> list[str]:
        wanted = Description(TABLE)
        wanted.replace_table()
        wanted.add_chain("class")
        wanted.add_chain("ingress", Hook.FORWARD, -4)
        wanted.add_rule("ingress", in_interface(other), jump("class"))
        return audit.explain_differences(Table(TABLE).compare(wanted))

    change(host, work)
    assert namespaces.within(host, lambda: compare("weave")) == []
    assert namespaces.within(host, lambda: compare("weave2")) == ["rules of chain ingress"]


def test_table_is_read_and_written_during_concurrent_transactions(host: str) -> None:
    """Foreign transactions interrupt dumps and compete with commits; neither is an error."""
    over = threading.Event()

    def disturb() -> None:
        with NftSession() as channel:
            while not over.is_set():
                change = Transaction("other")
                change.replace_table()
                change.add_set("many", Key.IPV4)
                change.add_elements("many", Key.IPV4, [f"10.0.{number}.1" for number in range(200)])
                channel.commit(change.messages)

    def work() -> None:
        made = Description(TABLE)
        add_policy_objects(made)
        others = [threading.Thread(target=disturb) for _ in range(2)]
        for other in others:
            other.start()
        try:
            with NftSession() as channel:
                for _ in range(60):
                    channel.commit(made.messages)
                    assert Table(TABLE).compare(made, channel) == []
        finally:
            over.set()
            for other in others:
                other.join()

    namespaces.within(host, work)


@pytest.mark.parametrize("number", [errno.EBUSY, errno.ENOBUFS, errno.EINTR])
def test_commit_retries_transient_errors_a_few_times(host: str, number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    really, refusals = NftSession._send_batch, [number] * 3

    def busy(self: NftSession, messages: Sequence[NftMessage]) -> None:
        if refusals:
            raise NftError("unable to change table weave_npc", refusals.pop())
        really(self, messages)

    monkeypatch.setattr(NftSession, "_send_batch", busy)

    def judge(transaction: Transaction) -> None:
        transaction.replace_table()
        transaction.add_chain("once")
        transaction.add_rule("once", accept())

    change(host, judge)
    assert not refusals and listing(host).count("accept") == 1
    refusals.extend([number] * 9)
    with pytest.raises(NftError, match="unable to change table weave_npc"):
        change(host, lambda transaction: transaction.add_chain("never"))
    assert "never" not in listing(host)
