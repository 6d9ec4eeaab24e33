"""Who has an address while routers come and go, and which version of the rules is the newer."""

import pytest

from weave_py.hosts.access.addresses import Owner, choose_owner
from weave_py.hosts.access.section import Version, decode_version, merge_sections

DB, OTHER, THIRD, LOCAL = Owner(2, "aa", ("db",)), Owner(3, "bb"), Owner(4), Owner(1, "cc")
UNNAMED, SUCCESSOR = DB._replace(names=()), Owner(2, "dd")


@pytest.mark.parametrize(
    ("claims", "while_settled", "while_away"),
    [
        ([], None, DB),
        ([UNNAMED], UNNAMED, DB),
        ([SUCCESSOR], SUCCESSOR, SUCCESSOR),
        ([OTHER], OTHER, OTHER),
        ([OTHER, DB], DB, DB),
        ([OTHER, THIRD], None, DB),
        ([DB, LOCAL], LOCAL, LOCAL),
    ],
)
def test_address_keeps_its_owner_while_that_host_cannot_tell(claims, while_settled, while_away):
    by_host = {owner.host: owner for owner in claims}
    assert choose_owner(DB, by_host, 1, lambda host: True) == while_settled
    assert choose_owner(DB, by_host, 1, lambda host: False) == while_away


def test_later_version_wins_a_merge_in_either_order():
    older, newer = Version(5, "enforce", "allow * -> * *")._asdict(), Version(6, "audit", "")._asdict() | {"later": 1}
    assert merge_sections(older, newer) == merge_sections(newer, older) == merge_sections(None, newer) == newer
    assert not decode_version({"time": "6"}).is_on
