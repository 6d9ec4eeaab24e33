"""Lifetimes and bounds of learned addresses."""

import pytest

from dns.message import encode_labels
from weave_py.npc.names import addresses
from weave_py.npc.names.addresses import MAX_LIFETIME_S, MAX_SET_ADDRESSES, LearnedAddresses
from weave_py.npc.names.patterns import make_set_name
from weave_py.npc.names.responses import Resolution

API, WILDCARD, EDGE = (make_set_name(pattern, 4) for pattern in ("api.example.com", "*.example.com", "edge.cdn.net"))
MIN_TTL = 300


def pack(number: int) -> bytes:
    return number.to_bytes(4, "big")


def resolve(names: str, *numbers: int, ttl: int = 0) -> Resolution:
    chain = tuple(encode_labels(name.encode().split(b".")) for name in names.split())
    return Resolution(chain, dict.fromkeys(map(pack, numbers), ttl))


@pytest.fixture
def learned() -> LearnedAddresses:
    made = LearnedAddresses(MIN_TTL)
    for set_name in (API, WILDCARD, EDGE):
        made.add_set(set_name, (), 0)
    return made


def test_addresses_count_only_for_the_name_that_was_asked(learned: LearnedAddresses) -> None:
    learned.learn(resolve("www.example.com edge.cdn.net", 1), 0)
    learned.learn(resolve("example.org api.example.com", 2), 0)
    assert learned.take_changes() == {WILDCARD: {pack(1): False}}
    assert learned.format_comment(WILDCARD, pack(1)) == "300s www.example.com"


@pytest.mark.parametrize(
    ("chain", "is_learned"),
    [
        ("edge.cdn.net.shop.svc.cluster.local edge.cdn.net api.example.com", True),
        ("edge.cdn.net.shop.svc.cluster.local other.net edge.cdn.net", False),
        ("edge.cdn.net.shop.svc.example.org edge.cdn.net", False),
        ("edge.cdn.net.shop.svc.cluster.local.example.org edge.cdn.net", False),
        ("edge.cdn.net.example.org edge.cdn.net", False),
        ("alias.shop.svc.cluster.local edge.cdn.net", True),
        ("alias.shop.svc.cluster.local other.net edge.cdn.net", False),
        ("other.net.shop.svc.cluster.local edge.cdn.net", False),
        ("shop.svc.cluster.local edge.cdn.net", False),
        ("local edge.cdn.net", False),
    ],
)
def test_only_the_clusters_own_alias_is_believed(learned: LearnedAddresses, chain: str, is_learned: bool) -> None:
    learned.learn(resolve(chain, 1), 0)
    assert learned.take_changes() == ({EDGE: {pack(1): False}} if is_learned else {})


@pytest.mark.parametrize(("ttl", "lifetime"), [(0, MIN_TTL), (3600, 3600), (2**32 - 1, MAX_LIFETIME_S)])
def test_address_lasts_from_its_last_response(learned: LearnedAddresses, ttl: int, lifetime: int) -> None:
    learned.learn(resolve("edge.cdn.net", 1, ttl=ttl), 0)
    learned.take_changes()
    learned.learn(resolve("edge.cdn.net", 1, ttl=ttl), 100)
    learned.learn(resolve("edge.cdn.net", 1, ttl=0), 100)
    learned.expire(99 + lifetime, {})
    assert learned.take_changes() == {} and not list(learned.list_candidates(99 + lifetime))
    assert list(learned.list_candidates(100 + lifetime)) == [pack(1)]
    learned.expire(100 + lifetime, {})
    assert learned.take_changes() == {EDGE: {pack(1): True}} and len(learned) == 0


def test_address_in_use_does_not_expire(learned: LearnedAddresses) -> None:
    learned.learn(resolve("edge.cdn.net", 1, 2), 0)
    learned.expire(1000, {EDGE: {pack(1)}, API: {pack(2)}})
    assert list(learned.list_addresses(EDGE)) == [pack(1)]


def test_next_process_keeps_an_address_for_its_longest_ttl(learned: LearnedAddresses) -> None:
    learned.learn(resolve("edge.cdn.net", 1, ttl=600), 0)
    learned.take_changes()
    learned.learn(resolve("edge.cdn.net", 1, ttl=3600), 0)
    assert learned.take_changes() == {EDGE: {pack(1): True}}
    successor = LearnedAddresses(MIN_TTL)
    successor.add_set(EDGE, [(pack(1), learned.format_comment(EDGE, pack(1))), (pack(2), "by hand")], 5000)
    assert [list(successor.list_candidates(now)) for now in (5299, 8599)] == [[], [pack(2)]]


def test_full_set_gives_up_its_oldest_unused_address(learned: LearnedAddresses) -> None:
    learned.learn(resolve("edge.cdn.net", *range(MAX_SET_ADDRESSES)), 0)
    assert pack(0) in learned.list_candidates(1)
    learned.expire(1, {EDGE: {pack(0)}})
    learned.take_changes()
    learned.learn(resolve("edge.cdn.net", 1, 5000), 2)
    assert learned.take_changes() == {EDGE: {pack(5000): False, pack(2): True}}
    assert (len(learned), learned.evictions) == (MAX_SET_ADDRESSES, 1)


def test_full_node_takes_from_its_largest_set(learned: LearnedAddresses, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(addresses, "MAX_NODE_ADDRESSES", 50)
    learned.learn(resolve("edge.cdn.net", 1), 0)
    for number in range(200):
        learned.learn(resolve("www.example.com", number), number)
        assert len(learned) <= 50 and pack(number) in learned.list_addresses(WILDCARD)
    assert list(learned.list_addresses(EDGE)) == [pack(1)]


def test_long_name_keeps_its_end_in_the_comment(learned: LearnedAddresses) -> None:
    learned.learn(resolve(f"{'a' * 60}.{'b' * 60}.example.com", 1, ttl=MAX_LIFETIME_S), 0)
    comment = learned.format_comment(WILDCARD, pack(1))
    assert len(comment) == 127 and comment.endswith("b.example.com")
