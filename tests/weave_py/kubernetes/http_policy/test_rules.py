"""Parsing, the expressions, the plan and the sessions, without a proxy."""

import json
import re
import subprocess
import sys
from ipaddress import ip_address, ip_network
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from weave_py.kubernetes.http_policy.model import parse_policy
from weave_py.kubernetes.http_policy.planner import ProxyPlanner
from weave_py.kubernetes.http_policy.rules import compile_pod, format_subject
from weave_py.kubernetes.http_policy.sessions import AgentSessions
from weave_py.kubernetes.http_policy.wire import SESSION_TIMEOUT_S, Denial, ProxyReport, encode_address
from weave_py.policy.api_proxy import is_request_allowed
from weave_py.policy.flows.policy_file import PolicyFileError, read_policy_file
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import parse_pod

MATCH = {"method": "GET", "path": {"type": "Exact", "value": "/a"}, "headers": [{"name": "A", "value": "b"}]}
PEERS = [
    {"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}},
    {"podSelector": {"matchLabels": {}}, "namespaceSelector": {"matchExpressions": []}},
]


def make_policy(*rules, name="p", audit="false", **spec):
    metadata = {"namespace": "shop", "name": name, "annotations": {"weave.works/audit": audit}}
    return {"metadata": metadata, "spec": {"podSelector": {}, "ports": [80], "rules": list(rules), **spec}}


def make_pod(name="server", address="10.32.0.1", node="n1", **labels):
    metadata = {"namespace": "shop", "name": name, "labels": labels}
    return parse_pod({"metadata": metadata, "spec": {"nodeName": node}, "status": {"podIP": address}})


def judge(*policies, client="10.0.0.1", target="/a", port=80):
    rules = compile_pod(make_pod(), list(map(parse_policy, policies)), ())
    return rules.judge_request(format_subject(port, ip_address(client).packed, (), "GET", target, [("A", "b")])).action


def test_each_misspelt_field_is_reported_and_allows_nothing():
    policy = make_policy({"from": PEERS, "matches": [MATCH]})
    assert judge(policy) == "allow" and not parse_policy(policy).faults
    text = json.dumps(policy["spec"])
    for key in re.finditer(r'(?<!ports)":', text):
        misspelt = {**policy, "spec": json.loads(f"{text[: key.start()]}x{text[key.start() :]}")}
        assert judge(misspelt) == "deny" and parse_policy(misspelt).faults, misspelt


@pytest.mark.parametrize(
    ("rule", "fault"),
    [
        ({"matches": [{"method": "GET|PUT"}]}, "one method"),
        ({"matches": [{"method": ""}]}, "one method"),
        ({"matches": [{"path": "/a"}]}, "expected an object"),
        ({"matches": [{"path": {"type": "PathPrefix"}}]}, "path.value"),
        ({"matches": [{"path": {"value": "/a/*"}}]}, "wildcard"),
        ({"matches": [{"path": {"type": "RegularExpression", "value": "/a"}}]}, "Exact or PathPrefix"),
        ({"matches": [{"headers": [{"name": "A", "value": "b\n"}]}]}, "ASCII"),
        ({"matches": [{"headers": [{"name": "a", "value": "c"}, {"name": "A", "value": "b"}]}]}, "twice"),
        ({"matches": [{"queryParams": []}]}, "unknown field"),
        ({"matches": [{}] * 257}, "at most 256"),
        ({"from": PEERS[:1] * 33}, "at most 64"),
        ({"from": [{}]}, "neither"),
        ({"matches": [{"method": None}]}, "no value"),
        ({"from": None}, "no value"),
        ({"matches": [{"headers": [{"name": name, "value": "v" * 500} for name in "abc"]}]}, "at most 1280"),
        (None, "expected an object"),
    ],
)
def test_invalid_rule_allows_nothing_and_leaves_the_others(rule, fault):
    policy = make_policy(rule, {"matches": [{"path": {"value": "/other"}}]})
    assert (judge(policy), judge(policy, target="/other")) == ("deny", "allow")
    assert fault in parse_policy(policy).faults[0]


_KEYS = st.sampled_from(re.findall(r'"(\w+)":', json.dumps(make_policy({"from": PEERS, "matches": [MATCH]})["spec"])))
_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=3),
    lambda values: st.lists(values, max_size=2) | st.dictionaries(_KEYS, values, max_size=2),
)


@given(_VALUES)
def test_no_value_makes_the_parser_raise(value):
    for policy in (make_policy(value, {"from": [value]}, {"matches": [value]}), make_policy(podSelector=value)):
        assert parse_policy(policy).ports == (80,)


@pytest.mark.parametrize("port", [80, "80", 80.0])
def test_port_is_proxied_in_each_spelling(port):
    assert judge(make_policy(ports=[port])) == "deny"


@given(st.ip_addresses(), st.data())
def test_ip_block_matches_exactly_its_addresses(base, draw):
    length, bit = (draw.draw(st.integers(0, base.max_prefixlen - end)) for end in (0, 1))
    network, client = ip_network((base.packed, length), strict=False), type(base)(int(base) ^ 1 << bit)
    inside = make_policy({"from": [{"ipBlock": {"cidr": str(network)}}]})
    assert (judge(inside, client=client) == "allow") == (client in network)
    assert judge(inside, client="::" if base.version == 4 else "0.0.0.0") == "deny"
    if length:
        outside = {"cidr": str(network.supernet(new_prefix=0)), "except": [str(network)]}
        assert (judge(make_policy({"from": [{"ipBlock": outside}]}), client=client) == "deny") == (client in network)


def test_audited_policy_opens_nothing_that_an_enforced_one_covers():
    policies = make_policy({"matches": [MATCH]}, name="a", audit="true", ports=[80, 81]), make_policy()
    assert [judge(*policies, port=port) for port in (80, 81)] == ["deny", "allow"]
    assert [judge(*policies, port=port, target="/a/../b") for port in (80, 81)] == ["ambiguous", "audit"]


@pytest.mark.parametrize("other", [4573, 61080])
def test_ports_with_one_listener_are_refused(other):
    assert "both need port 61080" in compile_pod(make_pod(), [parse_policy(make_policy(ports=[80, other]))], ()).error


def test_audited_policy_closes_no_enforced_port():
    policies = make_policy({}), make_policy(name="a", audit="true", ports=[61080])
    assert (
        judge(*policies) == "allow" and "61080" in compile_pod(make_pod(), [*map(parse_policy, policies)], ()).warning
    )


def test_prefix_of_two_slashes_is_not_the_root():
    assert [judge(make_policy({"matches": [{"path": {"value": path}}]})) for path in ("/", "//")] == ["allow", "deny"]


@pytest.mark.parametrize(
    ("match", "allowed"),
    [
        ({}, {"override", "dots", "asterisk", "tunnel"}),
        ({"headers": MATCH["headers"]}, {"override", "dots", "asterisk"}),
        ({"method": "OPTIONS"}, {"dots", "asterisk"}),
        ({"path": {"value": "/a"}}, {"override"}),
        ({"path": MATCH["path"]}, {"override"}),
        ({"method": "OPTIONS", "path": {"value": "/a"}}, set()),
        ({"method": "CONNECT"}, set()),
    ],
)
def test_ambiguity_defeats_only_the_matches_that_depend_on_it(match, allowed):
    rules = compile_pod(make_pod(), [parse_policy(make_policy({"matches": [match]}))], ())
    for name, method, target, *fields in (
        ("override", "OPTIONS", "/a", ("X-HTTP-Method-Override", "PUT")),
        ("dots", "OPTIONS", "/a/../b"),
        ("asterisk", "OPTIONS", "*"),
        ("tunnel", "CONNECT", "api:80"),
    ):
        found = rules.judge_request(format_subject(80, bytes(4), (), method, target, [("A", "b"), *fields]))
        assert found.action == ("allow" if name in allowed else "ambiguous"), name


@pytest.mark.parametrize(
    ("declared", "allowed"), [("/a", "/a /a/"), ("a/?b", "/a /a/"), ("//a", "/a /a/ //a"), ("/", "/")]
)
def test_probe_may_be_redirected_only_for_its_slashes(declared, allowed):
    container = {"livenessProbe": {"httpGet": {"port": 80, "path": declared}}}
    pod = parse_pod({"metadata": {"namespace": "shop", "name": "a"}, "spec": {"containers": [container]}})
    rules = compile_pod(pod, [parse_policy(make_policy())], [kubelet := bytes(4)])
    for path in ("/", "/a", "/a/", "//a", "/a/b", "/ab"):
        found = rules.judge_request(format_subject(80, kubelet, (), "GET", path, ()))
        assert found.action == ("allow" if path in allowed.split() else "deny"), path


@pytest.mark.parametrize("match", [{"path": {"value": "/a"}}, {"path": MATCH["path"]}, {"method": "CONNECT"}])
def test_tunnel_with_a_path_matches_no_condition(match):
    rules = compile_pod(make_pod(), [parse_policy(make_policy({"matches": [match]}))], ())
    for target in ("/a", "http://api/a"):
        assert rules.judge_request(format_subject(80, bytes(4), (), "CONNECT", target, ())).action == "deny"


def test_grpc_target_may_list_several_addresses():
    assert judge(make_policy({}), target="http://10.0.0.1:80,10.0.0.2:80/a") == "allow"


@given(st.lists(st.lists(st.tuples(st.sampled_from("abc"), st.integers(2, 4), st.sampled_from(["", "front", "x"])))))
def test_peers_follow_pods_that_exchange_addresses(batches):
    model = Model()
    model.put_pod(make_pod())
    planner = ProxyPlanner(model, "n1")
    planner.put_policy(parse_policy(make_policy({"from": [{"podSelector": {"matchLabels": {"app": "front"}}}]})))
    for batch in batches:
        for name, host, app in batch:
            model.put_pod(make_pod(name, f"10.32.0.{host}", "n2", app=app)) if app else model.delete_pod(("shop", name))
        planner.update(model.take_dirty())
        keys = [key for key, pod in model.pods.items() if pod.labels.get("app") == "front"]
        assert list(planner.peers.values()) == [{encode_address(one) for key in keys for one in model.addresses(key)}]


def test_port_name_that_no_pod_declares_is_a_fault():
    model, policy = Model(), parse_policy(make_policy(ports=["htp"]))
    assert not list(ProxyPlanner(model, "n1").list_faults(policy))
    model.put_pod(make_pod())
    assert "'htp'" in next(ProxyPlanner(model, "n1").list_faults(policy))


def test_port_is_open_only_while_all_running_proxies_enforce_it():
    sessions, proxy = (
        AgentSessions(),
        SimpleNamespace(error="", addresses=[b"a"], spec=SimpleNamespace(enforced=[80], addresses=["a"])),
    )

    def is_open(**reports):
        for agent, report in reports.items():
            sessions.record_request(agent, 0, {"g": report}, False, 0.0)
        return not list(sessions.list_closed_ports("g", proxy))

    working = ProxyReport([80], True, ["a"])
    assert not is_open() and not is_open(old=ProxyReport([80], False, ["a"])) and is_open(old=working)
    assert not is_open(new=ProxyReport([], True, ["a"])) and is_open(new=ProxyReport([], error="no proxy"))
    for end, argument in (
        (sessions.limit_reports, {}),
        (sessions.forget_reports, ["g"]),
        (sessions.expire_sessions, SESSION_TIMEOUT_S),
    ):
        assert is_open(old=working)
        end(argument)
        assert not is_open()


def test_answers_have_only_changes_unless_one_was_lost():
    sessions = AgentSessions()

    def ask(serial, *addresses):
        return sessions.record_request("a", serial, {}, False, 0).encode_changes({}, {"p": frozenset(addresses)})

    assert ask(0, "A", "B")["whole"] and ask(1, "B", "C")["peers"] == {"p": [["C"], ["A"]]}
    assert ask(1, "C") == {"serial": 1, "whole": True, "guards": {}, "peers": {"p": [["C"], []]}}


def test_try_says_that_it_cannot_judge_requests():
    with pytest.raises(PolicyFileError, match="apply it for audit"):
        read_policy_file(b"{apiVersion: weave.works/v1alpha1, kind: HTTPPolicy}", "file", "shop")


@pytest.mark.parametrize("scope", ["", "/namespaces/shop"])
def test_weave_npc_may_only_read_the_policies(scope):
    path = f"/apis/weave.works/v1alpha1{scope}/httppolicies"
    assert [is_request_allowed(method, path, {}, "n1") for method in ("GET", "DELETE")] == [True, False]


def test_weave_npc_imports_only_the_hook():
    code = "import sys, weave_py.programs.npc; print(*(name for name in sys.modules if 'http_policy.' in name))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True).split() == [
        "weave_py.kubernetes.http_policy.policy"
    ]


@pytest.mark.parametrize(
    ("target", "action"), [("/a%C3%A9b", "allow"), ("/a%c3%a9b", "allow"), ("/a%C3%a9B", "deny"), ("/A%C3%a9b", "deny")]
)
def test_path_ignores_the_case_of_percent_encodings_only(target, action):
    assert judge(make_policy({"matches": [{"path": {"value": "/a%C3%a9b"}}]}), target=target) == action


def test_denial_keeps_the_keys_that_the_other_program_reads():
    assert list(Denial("g", 80, "deny")._asdict())[:3] == ["guard", "port", "action"]
