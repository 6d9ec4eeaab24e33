"""What `explain` and the tests of a file say, with the policy engine but without a kernel."""

import subprocess
import sys
from ipaddress import ip_address

import pytest

from weave_py.hosts.access.addresses import Owner
from weave_py.hosts.access.explanation import explain_connection
from weave_py.hosts.access.mesh import Mesh
from weave_py.hosts.access.rules import AccessError, parse_rules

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


MESH = Mesh(
    1,
    "enforce",
    RULES,
    HOSTS,
    {ip_address(address).packed: owner for address, owner in OWNERS.items()},
    ROUTES,
    {4: [ip_address("192.168.7.1").packed]},
    ["10.32.0.0/12", "fd00::/64"],
    "weave.local",
)


def explain(question, state="current", mesh=MESH):
    source, destination, *port = question.split()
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
        ("laptop 192.168.7.1:22", 1),
        ("container:app@laptop 192.168.7.1:22", 1),
        ("visitor 192.168.7.1:631", False),
        ("laptop.weave.local db.weave.local:5432", 3),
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
    assert answers[0]["Notes"] == ["one decides, and has not confirmed this: it is lagging"]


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
    failures = list(MESH.create_judge(parse_rules(f"{RULES}test {test}")).list_failed_tests())
    expected = f"line 7: the test fails, since {failure}"
    assert [text[: len(expected)] for text in failures] == [expected] * bool(failure)


def test_explain_doubts_a_host_that_may_have_kept_removed_rules():
    (answer,) = explain("laptop db:1", "unable", MESH._replace(mode="off"))
    assert answer["Allowed"] and "one decides, and has not confirmed" in answer["Notes"][0]
    assert not explain("laptop db:1", "unable", MESH._replace(mode="off", had_rules=False))[0]["Notes"]


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("test laptop -> 10.32.0.2 tcp:22 denied", "no gateway forwards to 10.32.0.2/32: name its hosts or containers"),
        ("allow laptop -> 10.32.0.0/12 *", "no gateway forwards to 10.32.0.0/12: name its hosts or containers"),
        ("allow laptop -> fd00::7 *", "no gateway forwards to fd00::7/128: name its hosts or containers"),
        ("allow laptop -> 192.168.7.1 *", "no gateway forwards to 192.168.7.1/32: name its hosts or containers"),
        ("allow laptop -> container:db.weave.local *", "leave out the domain, as in container:db"),
        ("allow container:db.weave.local.@one -> two *", "leave out the domain, as in container:db"),
        ("allow laptop -> 10.0.0.0/8,192.168.7.2,container:db.shop *", ""),
    ],
)
def test_word_that_would_match_nothing_is_an_error(line, error):
    assert list(MESH.list_errors(parse_rules(RULES + line))) == [f"line 7: {error}"] * bool(error)


def test_mistyped_container_is_named():
    assert MESH.list_absent_containers(parse_rules(RULES + "allow container:*@one -> container:bd *")) == ["bd"]


def test_weave_npc_for_access_rules_imports_no_client_of_an_api_server():
    program = "import sys, weave_py.hosts.access.npc; sys.exit('aiohttp' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)
