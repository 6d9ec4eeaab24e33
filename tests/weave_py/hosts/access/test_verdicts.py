"""What `explain` and the tests of a file say, with the policy engine but without a kernel."""

import subprocess
import sys
from ipaddress import ip_address

import pytest

from weave_py.hosts.access.addresses import Owner
from weave_py.hosts.access.explanation import Mesh, explain_connection
from weave_py.hosts.access.rules import AccessError, parse_rules
from weave_py.hosts.access.verdicts import Judge

HOSTS = {1: ("laptop", "admins"), 2: ("one", "servers"), 3: ("two", "servers"), 4: ("office",), 5: ("visitor", "staff")}
OWNERS = {
    "10.32.0.1": Owner(1),
    "10.32.0.2": Owner(2, "aa", ("db",)),
    "fd00::2": Owner(2, "aa"),
    "10.32.0.3": Owner(3, "bb", ("app", "shop-app-1")),
    "10.32.0.4": Owner(1, "cc", ("app",)),
}
ROUTES = [(4, "192.168.7.0/24"), (4, "198.51.100.0/24"), (2, "exit")]
RULES = """\
allow admins -> *                tcp:22
allow servers,admins -> servers  tcp:9100,8000-8100
allow admins -> container:db     tcp:5432
allow container:app@servers -> container:db tcp:5432
allow staff -> 192.168.7.0/24    tcp:631
allow admins -> exit *
"""


def explain(question, state="current"):
    owners = {ip_address(address).packed: owner for address, owner in OWNERS.items()}
    source, destination, *port = question.split()
    mesh = Mesh(1, "enforce", RULES, HOSTS, owners, ROUTES)
    return explain_connection(mesh, source, destination, "".join(port), lambda host: {host: (state, "")})


@pytest.mark.parametrize(
    ("question", "expected"),
    [
        ("laptop db:5432", 3),
        ("laptop [fd00::2]:5432", 3),
        ("10.32.0.1 container:db@one tcp:22", 1),
        ("laptop db:5432/udp", False),
        ("laptop db ping", 1),
        ("visitor db ping", False),
        ("shop-app-1 db:5432", 4),
        ("container:app@laptop db:5432", False),
        ("two db:5432", False),
        ("one db:1", True),
        ("db one:9100", False),
        ("db one udp:53", True),
        ("two one:8050", 2),
        ("two db:8050", False),
        ("10.32.0.99 one:22", False),
        ("visitor 192.168.7.9:631", 5),
        ("laptop 192.168.7.9:22", False),
        ("laptop 198.51.100.9:22", False),
        ("office 192.168.7.9:22", True),
        ("laptop 192.0.2.1:443", 6),
        ("container:app@laptop [2001:db8:1::1]:443", 6),
        ("visitor 192.0.2.1:443", False),
    ],
)
def test_explain_names_the_first_line_that_allows(question, expected):
    (answer,) = explain(question)
    assert repr(answer["Line"] or answer["Allowed"]) == repr(expected)


def test_explain_answers_for_each_container_of_a_name_and_doubts_a_lagging_host():
    answers = explain("app db:5432", "lagging")
    assert {one["Source"]: one["Allowed"] for one in answers} == {
        "container:app@laptop": False,
        "container:app@two": True,
    }
    assert answers[0]["Notes"] == ["one decides, and has not confirmed these rules: it is lagging"]


@pytest.mark.parametrize(
    ("question", "error"),
    [("laptop db", "needs a port"), ("laptop container:db", "needs a port"), ("lapop db:1", "is called lapop")],
)
def test_explain_refuses_an_incomplete_question(question, error):
    with pytest.raises(AccessError, match=error):
        explain(question)


@pytest.mark.parametrize(
    ("test", "failure"),
    [
        ("admins -> * tcp:22 allowed", ""),
        ("servers -> servers tcp:22 denied", ""),
        ("servers -> servers tcp:9100 denied", "one -> two is allowed by line 2"),
        ("guests -> * ping denied", ""),
        ("guests -> office tcp:22 allowed", "guests -> office is denied"),
        ("container:app@* -> container:db tcp:5432 allowed", "container:app@laptop -> container:db@laptop is denied"),
        ("container:*@two -> * tcp:5432 denied", "container:app@two -> container:db@laptop is allowed by line 4"),
        ("staff -> 192.168.7.128/25 tcp:631 allowed", ""),
        ("staff -> 192.168.0.0/16 tcp:631 denied", "visitor -> 192.168.7.0 is allowed by line 5"),
        ("staff -> exit tcp:443 denied", ""),
        ("one -> one tcp:1 denied", "one -> one is allowed"),
    ],
)
def test_test_of_a_file_must_hold_for_all_that_it_names(test, failure):
    failures = list(Judge(parse_rules(f"{RULES}test {test}"), HOSTS, []).list_failed_tests())
    expected = f"line 7: the test fails, since {failure}"
    assert [text[: len(expected)] for text in failures] == [expected] * bool(failure)


def test_weave_npc_for_access_rules_imports_no_client_of_an_api_server():
    program = "import sys, weave_py.hosts.access.npc; sys.exit('aiohttp' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)
