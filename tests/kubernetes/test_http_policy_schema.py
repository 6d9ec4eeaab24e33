"""The CRD of HTTPPolicy on a real API server. It must agree with weave-npc's parser on which policies have a fault."""

import json

import pytest
import yaml

from lab.kubernetes.cluster import TIMEOUT_S
from lab.kubernetes.product import CHART
from lab.kubernetes.programs import parse_minor_version
from lab.router import wait_until
from tests.weave_py.kubernetes.http_policy.test_rules import MATCH, make_pod, make_policy
from weave_py.kubernetes.http_policy.model import parse_policy
from weave_py.kubernetes.http_policy.rules import compile_pod

pytestmark = [pytest.mark.release, pytest.mark.timeout(1800)]

_SELECTOR = {"matchLabels": {"a.b/c": "d"}, "matchExpressions": [{"key": "a", "operator": "In", "values": ["b"]}]}
_BLOCK = {"cidr": "10.0.0.1/8", "except": ["10.1.0.0/16"]}
_RULE = {
    "from": [{"podSelector": _SELECTOR, "namespaceSelector": {}}, {"ipBlock": _BLOCK}],
    "matches": [{**MATCH, "headers": [{"type": "Exact", "name": "A", "value": "b"}]}],
}


def _list_mutations(value):
    """Yield copies in which one field is absent or misspelt, or one value is replaced."""
    yield from (None, "", "a b", "a\n", "ä", 1, [], {})
    if isinstance(value, dict):
        for key, item in value.items():
            others = {name: value[name] for name in value if name != key}
            yield from (others, {**others, f"{key}_": item})
            yield from ({**value, key: changed} for changed in _list_mutations(item))
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from ([*value[:index], changed, *value[index + 1 :]] for changed in _list_mutations(item))


def _list_specs(minor):
    def make_headers(count, size):
        return {"headers": [{"name": f"h{number}", "value": "v" * size} for number in range(count)]}

    paths = ("/public/*", "/a?b", "/%2f", "/%2", "/(a+);$'", "/" * 1024, "/" * 1025)
    matches = [{"path": {"value": path}} for path in paths] + [{"method": one} for one in ("get", "M-SEARCH", "*")]
    matches += [make_headers(*sizes) for sizes in ((8, 157), (9, 1), (1, 512), (1, 513))]
    matches += [{"headers": MATCH["headers"] * 2}, {"path": {"type": "RegularExpression", "value": "/"}}]
    cidrs = ("10.0.0.1", "10.0.0.0/33", "010.0.0.0/8", "0.0.0.0/0", "::/0", "FD00:0001::/64", "::ffff:10.0.0.0/104")
    blocks = [{"cidr": cidr} for cidr in cidrs] + [{**_BLOCK, "except": [_BLOCK["cidr"]]}]
    rules = [_RULE, *_list_mutations(_RULE), *({"matches": [match]} for match in matches)]
    rules += [{"from": [{"ipBlock": block}]} for block in blocks] + [{"from": [{"ipBlock": _BLOCK, "podSelector": {}}]}]
    rules += [{"from": [{"ipBlock": _BLOCK}] * 32}]
    if minor >= 34:
        rules += [{"from": [{"ipBlock": {**_BLOCK, "except": [outside]}}]} for outside in ("11.0.0.0/16", "fd00::/64")]
        rules += [{"from": [{"ipBlock": _BLOCK}] * 33}, {"matches": [make_headers(8, 158)]}]
        yield {"rules": [{"matches": [{}] * 205}] * 5}
    yield from ({"rules": [rule]} for rule in rules)
    yield {"rules": [{**_RULE, "matches": [make_headers(8, 1)] * 16}] * 64}
    yield from ({"ports": [80, port]} for port in (80, 81, "http", "65535", "65536", "0", 4573, 61080))
    yield from ({"podSelector": one} for one in (_SELECTOR, {"app": "a"}, {"matchLabels": {"a": "*"}}))
    yield {"rule": []}


def _is_enforceable(document):
    policy = parse_policy(document)
    return not (policy.faults or compile_pod(make_pod(), [policy], ()).error)


def _create_policies(cluster, namespace, policies, *options):
    """Return kubectl's errors. Without validation of fields, as most clients ask, the server would prune them."""
    items = [{**one, "metadata": {**one["metadata"], "namespace": namespace}} for one in policies]
    text = "\n".join(json.dumps({"apiVersion": "weave.works/v1alpha1", "kind": "HTTPPolicy", **one}) for one in items)
    return cluster.run("kubectl", "create", "--validate=false", *options, "-f", "-", stdin=text).stderr


def test_api_server_refuses_new_faults_and_keeps_stored_ones(start_cluster):
    cluster = start_cluster(nodes=0)
    version = cluster.artifacts.version
    options = ("--set=httpPolicy.enabled=true", "--show-only=templates/http-policy/crd.yaml")
    crd = cluster.helm("template", "weave-net", CHART, f"--kube-version={version}.0", *options)
    specs = _list_specs(parse_minor_version(version))
    policies = {f"p{number}": make_policy(name=f"p{number}", **spec) for number, spec in enumerate(specs)}
    wildcard = make_policy({"matches": [{"path": {"value": "/public/*"}}]})

    def try_wildcard():
        return _create_policies(cluster, "default", [wildcard], "--dry-run=server")

    def read_policies(namespace):
        return {one["metadata"]["name"]: one for one in cluster.list_objects("httppolicies", namespace=namespace)}

    # This stores all that any earlier CRD has accepted.
    lax, anything = yaml.safe_load(crd), {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    lax["spec"]["versions"][0]["schema"]["openAPIV3Schema"] = anything
    cluster.apply(lax)
    wait_until("the lax CRD is served", lambda: not try_wildcard(), TIMEOUT_S, 1)
    assert not _create_policies(cluster, "kube-public", policies.values())
    before = read_policies("kube-public")
    cluster.kubectl("apply", "-f", "-", stdin=crd)
    wait_until("the chart's CRD is served", try_wildcard, TIMEOUT_S, 1)
    assert "there are no wildcards" in try_wildcard()
    tunnel = make_policy({"matches": [{"method": "CONNECT"}]})
    assert "needs a rule without matches" in _create_policies(cluster, "default", [tunnel], "--dry-run=server")

    _create_policies(cluster, "default", policies.values())
    accepted, stored = read_policies("default"), read_policies("kube-public")
    assert not [one["spec"] for name, one in policies.items() if (name in accepted) != _is_enforceable(one)]
    assert all(one["spec"] == policies[name]["spec"] for name, one in accepted.items())
    for name, policy in before.items():
        assert parse_policy(stored[name]).rules == parse_policy(policy).rules, policy["spec"]
    # Each stored fault can be corrected.
    corrected = (json.dumps({**one, "spec": make_policy(_RULE)["spec"]}) for one in stored.values())
    cluster.kubectl("replace", "-f", "-", stdin="\n".join(corrected))
