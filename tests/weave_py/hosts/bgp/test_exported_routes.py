"""The exported routes in the kernel: only ours are changed, and only in a table that nothing uses."""

from collections.abc import Iterator
from ipaddress import ip_network

import pytest

from tests.namespaces import namespace, run, within
from weave_py.hosts.bgp.exported_routes import describe_table_conflict, list_prefixes, remove_routes, write_prefixes
from weave_py.router.daemon.hand_back import hand_back
from weave_py.router.daemon.reset import reset_host

PREFIXES = [ip_network(text) for text in ("10.32.0.0/13", "10.40.0.7/32", "fd32::a20:0/109")]


@pytest.fixture
def host() -> Iterator[str]:
    with namespace() as name:
        yield name


def list_blackholes(host: str) -> list[str]:
    """Return `PREFIX table TABLE` of each blackhole route, as iproute2 shows it."""
    listing = run("ip", "-n", host, "-N", "route", "show", "table", "all", "type", "blackhole")
    rows = [line.split() for line in listing.splitlines()]
    return sorted(f"{row[1]} table {row[row.index('table') + 1]}" for row in rows)


@pytest.mark.parametrize("table", [200, 4000000000])
def test_routes_are_replaced_and_other_programs_keep_theirs(host: str, table: int) -> None:
    run("ip", "-n", host, "route", "add", "blackhole", "10.32.0.0/13", "table", "7")
    assert within(host, lambda: write_prefixes(8, PREFIXES))
    assert within(host, lambda: write_prefixes(table, PREFIXES[1:]))
    assert not within(host, lambda: write_prefixes(table, PREFIXES[1:]))
    assert list_blackholes(host) == ["10.32.0.0/13 table 7", f"10.40.0.7 table {table}", f"{PREFIXES[2]} table {table}"]
    assert within(host, lambda: (list_prefixes(table), describe_table_conflict(table))) == (PREFIXES[1:], "")
    assert within(host, lambda: (remove_routes(), remove_routes())) == (["exported routes"], [])
    assert list_blackholes(host) == ["10.32.0.0/13 table 7"]


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("rule add fwmark 1 lookup 6783 priority 9", "rule 9 of 'ip rule' uses table 6783"),
        ("-6 rule add lookup 6783 priority 9", "rule 9 of 'ip rule' uses table 6783"),
        ("route add 192.0.2.0/24 dev lo table 6783", "table 6783 is in use, with a route to 192.0.2.0/24"),
        ("-6 route add blackhole default table 6783", "table 6783 is in use, with a route to ::/0"),
    ],
)
def test_table_with_a_rule_or_a_foreign_route_is_in_use(host: str, command: str, reason: str) -> None:
    run("ip", "-n", host, *command.split())
    assert within(host, lambda: describe_table_conflict(6783)).startswith(reason)
    assert within(host, lambda: describe_table_conflict(6784)) == ""


def test_reset_and_rollback_remove_the_routes(host: str) -> None:
    for clean_up in (lambda: reset_host("weave"), lambda: hand_back("weave")):
        within(host, lambda: write_prefixes(200, PREFIXES))
        assert "exported routes" in " ".join(within(host, clean_up))
        assert list_blackholes(host) == []
