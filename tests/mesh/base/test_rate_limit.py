"""Token buckets, and the sources that they limit."""

import pytest

from mesh.base.rate_limit import SourceLimiter, TokenBucket, source_of


@pytest.mark.parametrize(
    ("host", "source"),
    [
        ("192.0.2.1", "192.0.2.1"),
        ("::ffff:192.0.2.1", "192.0.2.1"),
        ("2001:db8::ffff:1", "2001:db8::"),
        ("2001:db8:0:1:8000::1", "2001:db8:0:1::"),
        ("fe80::1%eth0", "fe80::"),
        ("no:address", "no:address"),
    ],
)
def test_source_is_ipv4_address_or_ipv6_network(host: str, source: str) -> None:
    assert source_of(host) == source


def test_bucket_allows_burst_then_rate() -> None:
    bucket = TokenBucket(2, 0.5)
    assert [bucket.take(now) for now in (0, 0, 0, 1, 2, 2)] == [True, True, False, False, True, False]
    assert [bucket.take(1000) for _ in range(3)] == [True, True, False]


def test_refused_take_costs_nothing() -> None:
    bucket = TokenBucket(10, 1)
    assert [bucket.take(0, cost) for cost in (6, 5, 4, 1)] == [True, False, True, False]


def test_bucket_in_debt_delays_until_repaid() -> None:
    bucket = TokenBucket(1, 2)
    bucket.charge(10, 1)
    assert bucket.delay(10) == 0
    bucket.charge(10, 6)
    assert [bucket.delay(now) for now in (10, 12, 13, 20)] == [3, 1, 0, 0]


def test_full_limiter_forgets_least_recently_seen_source() -> None:
    limiter = SourceLimiter(1, 0.001, max_sources=2)
    assert [limiter.take(source, 0) for source in "abacab"] == [True, True, False, True, False, True]
