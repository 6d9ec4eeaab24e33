"""Transactions have the intended result in `nft list ruleset`, and can be read back."""

import errno
import re
from collections.abc import Callable, Iterator

import pytest

from linux.nft import readback
from linux.nft.elements import Key, SetMember, parse_interval
from linux.nft.expressions import (
    Expression,
    TransportProtocol,
    accept,
    counter,
    destination_in,
    destination_port,
    drop,
    from_this_host,
    in_interface,
    ip_destination,
    ip_source,
    jump,
    mark,
    masquerade,
    out_interface,
    return_to_caller,
    source_port,
)
from linux.nft.ruleset import ChainPolicy, ChainType, Family, Hook, Transaction
from linux.nft.wire import NftError
from tests.namespaces import namespace, run, within


@pytest.fixture
def host() -> Iterator[str]:
    with namespace() as name:
        yield name


def listing(host: str) -> str:
    return run("ip", "netns", "exec", host, "nft", "list", "ruleset")


def change(host: str, work: Callable[[Transaction], None], table: str = "weave") -> None:
    def commit() -> None:
        with Transaction(table) as transaction:
            work(transaction)

    within(host, commit)


RULES = [
    ((in_interface("ethwe"), drop()), 'iifname "ethwe" drop'),
    ((in_interface("weave", negate=True), accept()), 'iifname != "weave" accept'),
    ((out_interface("weave"), drop()), 'oifname "weave" drop'),
    ((out_interface("weave", negate=True), drop()), 'oifname != "weave" drop'),
    ((mark(0x20000), accept()), "meta mark 0x00020000 accept"),
    ((mark(0x20000, 0x20000), accept()), "meta mark & 0x00020000 == 0x00020000 accept"),
    ((ip_source("10.32.0.0/12"), drop()), "ip saddr 10.32.0.0/12 drop"),
    ((ip_source("10.32.0.0/12", negate=True), drop()), "ip saddr != 10.32.0.0/12 drop"),
    ((ip_source("10.32.0.9"), drop()), "ip saddr 10.32.0.9 drop"),
    ((ip_destination("224.0.0.0/4"), drop()), "ip daddr 224.0.0.0/4 drop"),
    ((ip_destination("10.1.2.3", negate=True), drop()), "ip daddr != 10.1.2.3 drop"),
    ((ip_source("fd00::/64"), drop()), "ip6 saddr fd00::/64 drop"),
    ((ip_destination("fd00::5"), drop()), "ip6 daddr fd00::5 drop"),
    ((destination_port(TransportProtocol.TCP, 6784), drop()), "tcp dport 6784 drop"),
    ((destination_port(TransportProtocol.UDP, 53), accept()), "udp dport 53 accept"),
    ((source_port(TransportProtocol.UDP, 6783), accept()), "udp sport 6783 accept"),
    ((source_port(TransportProtocol.TCP, 80), drop()), "tcp sport 80 drop"),
    ((jump("other"),), "jump other"),
    ((in_interface("x"), return_to_caller()), 'iifname "x" return'),
    ((counter(), drop()), "counter packets 0 bytes 0 drop"),
    ((destination_in("four", 4, negate=True), accept()), "ip daddr != @four accept"),
    ((destination_in("six", 6), accept()), "ip6 daddr @six accept"),
    ((from_this_host(negate=True), drop()), "fib saddr type != local drop"),
]


@pytest.mark.parametrize(("expressions", "printed"), RULES, ids=[printed for _, printed in RULES])
def test_encoded_rule_is_printed_by_nft_as_intended(
    host: str, expressions: tuple[Expression, ...], printed: str
) -> None:
    def work(transaction: Transaction) -> None:
        transaction.ensure_table()
        transaction.add_set("four", Key.IPV4)
        transaction.add_set("six", Key.IPV6)
        transaction.add_set("links", Key.INTERFACE)
        transaction.add_chain("other")
        transaction.add_chain("input", Hook.INPUT)
        transaction.add_rule("input", *expressions)

    change(host, work)
    # nft prints the family that an address rule checks only where it is not implied.
    assert re.sub(r"meta nfproto ipv[46] ", "", listing(host)).split("\n").count(f"\t\t{printed}") == 1


def test_chain_type_policy_comment_and_rule_order_reach_the_kernel(host: str) -> None:
    def work(transaction: Transaction) -> None:
        transaction.replace_table()
        transaction.add_chain("post", Hook.POSTROUTING, 100, kind=ChainType.NAT)
        transaction.add_rule("post", ip_source("10.2.0.0/16"), ip_destination("10.2.0.0/16", negate=True), masquerade())
        transaction.add_chain("forward", Hook.FORWARD, -10, policy=ChainPolicy.DROP)
        transaction.add_rule("forward", out_interface("weave"), accept(), comment="second")
        transaction.add_rule("forward", in_interface("weave"), accept(), comment="first", first=True)

    change(host, work)
    printed = listing(host)
    assert "type nat hook postrouting priority srcnat; policy accept;" in printed
    assert "ip saddr 10.2.0.0/16 ip daddr != 10.2.0.0/16 masquerade" in printed
    assert "hook forward priority filter - 10; policy drop;" in printed
    assert printed.index('comment "first"') < printed.index('comment "second"')


def test_table_deletion_is_idempotent(host: str) -> None:
    for _ in range(2):
        change(host, lambda transaction: transaction.delete_table())
        assert listing(host) == ""
    change(host, lambda transaction: transaction.ensure_table())
    change(host, lambda transaction: transaction.ensure_table(), table="foreign")
    change(host, lambda transaction: transaction.delete_table())
    assert within(host, readback.list_tables) == ("foreign",)


def test_chains_of_any_family_read_back(host: str) -> None:
    def work() -> None:
        for family in (Family.INET, Family.IP):
            with Transaction("filter", family) as transaction:
                transaction.ensure_table()
                transaction.add_chain("FORWARD", Hook.FORWARD, policy=ChainPolicy.DROP)
                transaction.add_chain("mine")
                transaction.add_rule("FORWARD", out_interface("a"), in_interface("b", negate=True), jump("mine"))
                ten = (ip_destination("10.0.0.0/8", bare=True), destination_port(TransportProtocol.UDP, 53))
                transaction.add_rule("FORWARD", *ten, accept(), comment="ten")

    within(host, work)
    found = within(host, lambda: readback.list_base_chains(Hook.FORWARD))
    assert [(one.family, one.table, one.name, one.policy) for one in found] == [
        (family, "filter", "FORWARD", ChainPolicy.DROP) for family in (Family.INET, Family.IP)
    ]
    assert within(host, lambda: readback.list_base_chains(Hook.INPUT)) == ()
    first, second = within(host, lambda: readback.list_rules("filter", "FORWARD", Family.IP))
    assert (first.comment, second.comment) == ("", "ten")
    listing = run("ip", "netns", "exec", host, "nft", "list chain ip filter FORWARD")
    assert 'oifname "a" iifname != "b" jump mine' in listing and "udp dport 53 accept" in listing
    assert within(host, lambda: readback.list_rules("filter", "FORWARD", Family.IP6)) == ()


def test_rules_are_read_back_and_deleted_by_handle(host: str) -> None:
    def work(transaction: Transaction) -> None:
        transaction.ensure_table()
        transaction.add_chain("out", Hook.OUTPUT)
        transaction.add_rule("out", counter(), comment="everything")
        transaction.add_rule("out", out_interface("none"), drop())

    change(host, work)
    run("ip", "netns", "exec", host, "ping", "-c", "2", "-i", "0.01", "127.0.0.1")
    counted, dropped = within(host, lambda: readback.list_rules("weave", "out"))
    assert (counted.expressions, counted.comment) == (("counter",), "everything")
    assert (counted.packets, counted.byte_count) == (4, 4 * 84)
    assert dropped.expressions == ("meta", "cmp", "immediate")
    change(host, lambda transaction: transaction.delete_rule("out", counted.handle))
    assert [rule.handle for rule in within(host, lambda: readback.list_rules("weave", "out"))] == [dropped.handle]
    change(host, lambda transaction: transaction.flush_chain("out"))
    assert within(host, lambda: readback.list_rules("weave", "out")) == ()
    change(host, lambda transaction: transaction.delete_chain("out"))
    assert within(host, lambda: readback.list_chains("weave")) == ()


def test_missing_objects_read_as_empty(host: str) -> None:
    assert within(host, readback.list_tables) == ()
    assert within(host, lambda: readback.list_chains("weave")) == ()
    assert within(host, lambda: readback.list_rules("weave", "input")) == ()
    assert within(host, lambda: readback.list_elements("weave", "members")) == ()


def test_set_elements_are_added_read_back_and_flushed(host: str) -> None:
    def work(transaction: Transaction) -> None:
        transaction.ensure_table()
        for name, key, values in (
            ("four", Key.IPV4, ["10.0.0.1", "10.0.0.2"]),
            ("six", Key.IPV6, ["fd00::1"]),
            ("ports", Key.PORT, ["53", "6784"]),
            ("links", Key.INTERFACE, ["weave", "ethwe"]),
        ):
            transaction.add_set(name, key)
            transaction.add_elements(name, key, values)

    for _ in range(2):
        change(host, work)
    printed = listing(host)
    for expected in ("{ 10.0.0.1, 10.0.0.2 }", "{ fd00::1 }", "{ 53, 6784 }"):
        assert f"elements = {expected}" in printed
    change(host, lambda transaction: transaction.delete_members("four", Key.IPV4, [SetMember(b"\x0a\0\0\1")]))
    assert [element.key for element in within(host, lambda: readback.list_elements("weave", "four"))] == [b"\x0a\0\0\2"]
    change(host, lambda transaction: transaction.flush_set("four"))
    assert within(host, lambda: readback.list_elements("weave", "four")) == ()
    change(host, lambda transaction: transaction.delete_set("four"))
    assert "set four" not in listing(host)


def test_interval_set_holds_networks(host: str) -> None:
    networks = ["10.0.0.0/24", "10.0.1.0/24", "10.32.0.0/12", "192.168.1.7/32", "255.255.255.0/24"]

    def work(transaction: Transaction) -> None:
        transaction.ensure_table()
        transaction.add_set("ranges", Key.IPV4, interval=True)
        transaction.add_elements("ranges", Key.IPV4, networks, interval=True)

    change(host, work)
    printed = listing(host)
    for text in ("10.0.0.0/24", "10.0.1.0/24", "10.32.0.0/12", "192.168.1.7", "255.255.255.0/24"):
        assert text in printed
    gone = [parse_interval(Key.IPV4, text) for text in ("10.0.0.0/24", "255.255.255.0/24")]
    change(host, lambda transaction: transaction.delete_members("ranges", Key.IPV4, gone, interval=True))
    printed = listing(host)
    assert "10.0.0.0" not in printed
    assert "10.0.1.0/24" in printed
    assert "255.255.255.0" not in printed


def test_many_elements_are_one_transaction(host: str) -> None:
    addresses = [f"10.{number >> 8}.{number & 255}.1" for number in range(5000)]

    def work(transaction: Transaction) -> None:
        transaction.ensure_table()
        transaction.add_set("many", Key.IPV4)
        transaction.add_elements("many", Key.IPV4, addresses)

    change(host, work)
    assert len(within(host, lambda: readback.list_elements("weave", "many"))) == 5000


def test_a_refused_transaction_names_the_object_and_changes_nothing(host: str) -> None:
    def work(transaction: Transaction) -> None:
        transaction.ensure_table()
        transaction.add_chain("input", Hook.INPUT)
        transaction.add_rule("nosuch", in_interface("x"), drop())
        transaction.add_rule("input", in_interface("x"), drop())

    with pytest.raises(NftError, match="a rule of chain inet weave nosuch: No such file") as raised:
        change(host, work)
    assert raised.value.errno == errno.ENOENT
    assert listing(host) == ""
    with pytest.raises(NftError, match="elements of set inet weave none"):
        change(host, lambda transaction: transaction.add_elements("none", Key.IPV4, ["10.0.0.1"]))


def test_an_exception_in_the_block_sends_nothing(host: str) -> None:
    def work(transaction: Transaction) -> None:
        transaction.ensure_table()
        raise KeyError("stop")

    with pytest.raises(KeyError):
        change(host, work)
    assert listing(host) == ""
