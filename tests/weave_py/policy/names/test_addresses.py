"""Lifetimes and bounds of learned addresses."""

import pytest

from dns.message import encode_labels
from weave_py.policy.names import addresses
from weave_py.policy.names.addresses import MAX_LIFETIME_S, MAX_SET_ADDRESSES, LearnedAddresses
from weave_py.policy.names.aliases import MAX_PATTERN_ALIASES
from weave_py.policy.names.patterns import make_set_name
from weave_py.policy.names.responses import Resolution

API, WILDCARD, EDGE = (make_set_name(pattern, 4) for pattern in ("api.example.com", "*.example.com", "edge.cdn.net"))
MIN_TTL = 300


def pack(number: int) -> bytes:
    return number.to_bytes(4, "big")


def resolve(names: str, *numbers: int, ttl: int = 0, alias_ttl: int = 0) -> Resolution:
    chain = tuple(encode_labels(name.encode().split(b".")) for name in names.split())
    return Resolution(chain, dict.fromkeys(map(pack, numbers), ttl), (alias_ttl,) * (len(chain) - 1))


def fill_set(learned: LearnedAddresses, name: str, first: int, now: float = 0) -> None:
    for start in range(first, first + MAX_SET_ADDRESSES, 100):
        learned.learn(resolve(name, *range(start, start + 100)), now)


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
    fill_set(learned, "edge.cdn.net", 0)
    assert pack(0) in learned.list_candidates(1)
    learned.expire(1, {EDGE: {pack(0)}})
    learned.take_changes()
    learned.learn(resolve("edge.cdn.net", 1, 50_000), 2)
    assert learned.take_changes() == {EDGE: {pack(50_000): False, pack(2): True}}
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


def test_target_counts_for_a_listed_name_until_the_first_alias_expires(learned: LearnedAddresses) -> None:
    learned.learn(resolve("api.example.com a.cloud.test", alias_ttl=1000), 0)
    learned.learn(resolve("a.cloud.test b.cloud.test", 1, alias_ttl=9000), 900)
    learned.learn(resolve("b.cloud.test a.cloud.test", 2, alias_ttl=9000), 999)
    for target in ("a.cloud.test", "b.cloud.test"):
        learned.learn(resolve(target, 3), 1000)
    assert list(learned.list_addresses(API)) == list(learned.list_addresses(WILDCARD)) == [pack(1), pack(2)]


@pytest.mark.parametrize("foreign", ["own.example.net", "edge.cdn.net"], ids=["unlisted", "listed"])
def test_other_zone_adds_no_alias_and_no_address_to_a_listed_name(learned: LearnedAddresses, foreign: str) -> None:
    learned.learn(resolve("api.example.com lb.cloud.test", 1), 0)
    for chain in (f"{foreign} api.example.com x.example.net", f"{foreign} lb.cloud.test x.example.net"):
        learned.learn(resolve(chain, 2), 0)
        learned.learn(resolve("x.example.net", 3), 0)
    assert list(learned.list_addresses(API)) == [pack(1)]


def test_aliases_below_a_wildcard_displace_only_each_other(learned: LearnedAddresses) -> None:
    learned.learn(resolve("edge.cdn.net t0.cloud.test"), 0)
    for number in range(MAX_PATTERN_ALIASES + 1):
        learned.learn(resolve(f"www.example.com t{number}.cloud.test"), 0)
    learned.learn(resolve("t0.cloud.test", 1), 0)
    assert learned.take_changes() == {EDGE: {pack(1): False}}


@pytest.mark.parametrize("cause", ["eviction", "expiry"])
def test_retired_address_keeps_its_name_until_a_later_dump(learned: LearnedAddresses, cause: str) -> None:
    both = {pack(1), pack(2)}
    learned.learn(resolve("edge.cdn.net", 1, 2, ttl=9000 if cause == "eviction" else 0), 0)
    if cause == "eviction":
        fill_set(learned, "edge.cdn.net", 10, now=1001)
    learned.expire(1000, {})
    assert both.isdisjoint(learned.list_addresses(EDGE))
    assert learned.find_names(both).keys() == both <= set(learned.list_candidates(1060))
    learned.expire(1060, {EDGE: {pack(1)}})
    assert learned.find_names(both) == {pack(1): {"edge.cdn.net"}} and pack(1) in learned.list_addresses(EDGE)


def test_new_pattern_inherits_an_address_by_any_of_its_names(learned: LearnedAddresses) -> None:
    learned.learn(resolve("a.example.com", 1, 2), 0)
    learned.learn(resolve("b.example.com", 2), 0)
    learned.add_set(narrow := make_set_name("b.example.com", 4), (), 0)
    learned.inherit_addresses({"b.example.com"}, 0)
    assert list(learned.list_addresses(narrow)) == [pack(2)]


@pytest.mark.parametrize("is_evicted", [False, True])
def test_address_in_use_stays_known_to_a_wider_pattern(learned: LearnedAddresses, is_evicted: bool) -> None:
    """Another pod lists the wildcard, so no new set inherits the address when the user's rule is widened."""
    learned.learn(resolve("api.example.com", 1), 0)
    learned.learn(resolve("edge.cdn.net", 1), 0)
    if is_evicted:
        fill_set(learned, "www.example.com", 10)
    for now in (1000, 1060):
        learned.expire(now, {API: {pack(1)}})
    learned.remove_set(API)
    assert list(learned.list_addresses(WILDCARD)) == [pack(1)] and not learned.list_addresses(EDGE)


@pytest.mark.parametrize("number", [0, 20, 39])
@pytest.mark.parametrize("is_alias", [False, True])
def test_narrowed_wildcard_keeps_an_address_of_many_names(
    learned: LearnedAddresses, number: int, is_alias: bool
) -> None:
    names = [f"n{one}.example.com" for one in range(40)]
    for name in names:
        learned.learn(resolve(f"{name} lb.cloud.test") if is_alias else resolve(name, 1), 0)
    learned.learn(resolve("lb.cloud.test", 1), 0)
    learned.add_set(narrow := make_set_name(names[number], 4), (), 0)
    learned.inherit_addresses({names[number]}, 0)
    learned.remove_set(WILDCARD)
    learned.learn(resolve("lb.cloud.test", 2), 0)
    assert list(learned.list_addresses(narrow)) == [pack(1)] + [pack(2)] * is_alias


def test_names_are_bounded_until_their_addresses_expire(learned: LearnedAddresses) -> None:
    for now in (0, 2000):
        for number in range(200):
            learned.learn(resolve(f"n{number}.example.com", *range(100)), now)
        assert sum(map(len, learned.find_names(set(map(pack, range(100)))).values())) == 100 * 16 + 10_000
        learned.expire(now + 1000, {})
        learned.expire(now + 1060, {})


@pytest.mark.parametrize(("now", "expected"), [(100, {pack(1): {"a.example.com", "b.example.com"}}), (1000, {})])
def test_saved_name_counts_until_it_is_outdated(learned: LearnedAddresses, now: int, expected: object) -> None:
    for name in ("a.example.com", "b.example.com"):
        learned.learn(resolve(name, 1), 0)
    successor = LearnedAddresses(MIN_TTL)
    successor.restore(learned.encode(5000), 5000, now)
    assert successor.find_names({pack(1)}) == expected


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("now", "is_allowed", "is_named"), [(299, True, True), (301, False, True), (601, False, False)]
)
def test_recreated_set_has_its_addresses_for_the_rest_of_their_lifetime(
    learned: LearnedAddresses, restarts: bool, now: int, is_allowed: bool, is_named: bool
) -> None:
    learned.learn(resolve("edge.cdn.net", 1), 0)
    learned.remove_set(EDGE)
    if restarts:
        text, learned = learned.encode(5000), LearnedAddresses(MIN_TTL)
        learned.restore(text, 5000, now)
    learned.add_set(EDGE, (), now)
    learned.inherit_addresses({"edge.cdn.net"}, now)
    assert (bool(learned.list_addresses(EDGE)), bool(learned.find_names({pack(1)}))) == (is_allowed, is_named)


def test_crowded_set_saves_its_latest_addresses_and_displaces_no_other(learned: LearnedAddresses) -> None:
    learned.learn(resolve("edge.cdn.net", 1), 0)
    fill_set(learned, "www.example.com", 10)
    learned.learn(resolve("www.example.com", 2), 0)
    successor = LearnedAddresses(MIN_TTL)
    successor.restore(learned.encode(0), 0, 0)
    assert len(successor.find_names({pack(1), pack(2)})) == 2


@pytest.mark.parametrize("restarts", [False, True])
def test_used_address_keeps_its_name_between_two_renewals_with_a_short_least_ttl(restarts: bool) -> None:
    learned = LearnedAddresses(5)
    learned.add_set(EDGE, (), 0)
    learned.learn(resolve("edge.cdn.net", 1), 0)
    learned.expire(60, {EDGE: {pack(1)}})
    learned.remove_set(EDGE)
    if restarts:
        text, learned = learned.encode(0), LearnedAddresses(5)
        learned.restore(text, 0, 119)
    learned.add_set(EDGE, (), 119)
    learned.inherit_addresses({"edge.cdn.net"}, 119)
    assert learned.find_names({pack(1)}) == {pack(1): {"edge.cdn.net"}} and not learned.list_addresses(EDGE)
