"""Reading the file of `weave npc try`."""

import codecs
import json

import pytest
import yaml

from tests.weave_py.policy.cases import CASES, CLUSTER_CASES
from weave_py.policy.flows.policy_file import MAX_FILE_BYTES, PolicyFileError, read_policy_file

CLEAN = """\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: db
spec:
  podSelector:
    matchLabels: {app: db, since: "2026-01-01"}
  ingress:
  - from:
    - ipBlock:
        cidr: 10.0.0.0/8
    ports:
    - port: 5432
---
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata:
  name: guard
spec:
  tier: Admin
  priority: 1
  subject:
    namespaces: {}
"""
OBJECTS = list(yaml.safe_load_all(CLEAN))
LIST = {"apiVersion": "v1", "kind": "List", "items": OBJECTS}
SPELLINGS = {
    "CRLF": CLEAN.replace("\n", "\r\n").encode(),
    "BOM": codecs.BOM_UTF8 + CLEAN.encode(),
    "BOM of each concatenated file": ("\ufeff" + CLEAN.replace("---\n", "---\n\ufeff")).encode(),
    "UTF-16": CLEAN.replace("\n", "\r\n").encode("utf-16"),
    "comments": ("# one\n---\n# two\n--- # three\n" + CLEAN.replace("\n", "  # why\n") + "---\n...\n").encode(),
    "tabs": CLEAN.replace(": ", ":\t").replace("\n", "\t\n").encode(),
    "no final newline": CLEAN.rstrip().encode(),
    "unquoted date": CLEAN.replace('"', "").encode(),
    "null fields": CLEAN.replace("  ingress:", "  egress:\n  ingress:")
    .replace("name: db", "name: db\n  uid: x")
    .encode(),
    "merge key": CLEAN.replace("{app: db,", "{<<: {app: db},").encode(),
    "other kinds": ("apiVersion: v1\nkind: Service\n---\n" + CLEAN).encode(),
    "YAML list": yaml.dump(LIST).encode(),
    "flow style": yaml.dump(LIST, default_flow_style=True).encode(),
    "JSON list": codecs.BOM_UTF8 + json.dumps(LIST, indent="\t").replace("\n", "\r\n").encode(),
    "JSON stream": "\n".join(map(json.dumps, OBJECTS)).replace("5432", "5432.0").encode(),
    "JSON documents": "\n---\n".join(map(json.dumps, OBJECTS)).encode(),
}


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_every_spelling_gives_the_policies_of_the_clean_file(spelling: str) -> None:
    expected = [{**OBJECTS[0], "metadata": {"name": "db", "namespace": "shop"}}, OBJECTS[1]]
    assert read_policy_file(SPELLINGS[spelling], "f", "shop").policies == expected


def test_items_of_a_typed_list_get_its_kind_and_other_plugins_policies_are_skipped() -> None:
    typed = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicyList", "items": [{"metadata": {"name": "a"}}]}
    calico = {"apiVersion": "projectcalico.org/v3", "kind": "NetworkPolicy", "spec": {"selector": "all()"}}
    result = read_policy_file(yaml.dump_all([typed, calico]).encode(), "f", "shop")
    assert ([one["kind"] for one in result.policies], result.skipped) == (
        ["NetworkPolicy"],
        {"NetworkPolicy.projectcalico.org"},
    )


def test_all_valid_policies_of_the_vectors_are_accepted() -> None:
    cases = [case for case in (*CASES, *CLUSTER_CASES) if case.get("valid", True) and case["policies"]]
    refused = set()
    for case in cases:
        try:
            read_policy_file(json.dumps({**LIST, "items": case["policies"]}).encode(), "f", "shop")
        except PolicyFileError:
            refused.add(case["name"])
    assert len(cases) > 100
    # The API server accepts these, but they would fail closed.
    assert refused == {"invalid-selector-in-peer", "invalid-subject", "name-in-deny-rule"}


@pytest.mark.release
@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("- from:", "- form:", "document 1: spec.ingress[0].form: unknown field; did you mean from?"),
        ("10.0.0.0/8", "10.0.0/8", "document 1: spec.ingress[0].from[0].ipBlock.cidr: '10.0.0/8' is not a valid CIDR"),
        ("10.0.0.0/8", "10.0.0.1", "document 1: spec.ingress[0].from[0].ipBlock: '10.0.0.1' has no prefix length"),
        ("/8", "/8\n        except: [11.0.0.0/16]", "document 1: spec.ingress[0].from[0].ipBlock.except: 11.0.0.0/16"),
        ("app: db", "a b: db", "document 1: spec.podSelector.matchLabels: 'a b' is not valid in a label"),
        ("app: db", "app: c d", "document 1: spec.podSelector.matchLabels: 'c d' is not valid in a label"),
        ("app: db", "app: y", "document 1: spec.podSelector.matchLabels.app: expected a string, got True; put it in q"),
        ("- port: 5432", "  port: 5432", "document 1: spec.ingress[0].ports: expected a list, got an object"),
        ("5432", "65536", "document 1: spec.ingress[0].ports[0]: 65536 to 65536 is not a valid port range"),
        ("5432", '"5432"', "document 1: spec.ingress[0].ports[0].port: '5432' is no name of a port"),
        ("tier: Admin", "tier: admin", "document 2: spec.tier: 'admin' is not one of Admin, Baseline"),
        ("  name: guard", "  labels: {}", "document 2: metadata.name: missing"),
        ("  priority: 1", "\tpriority: 1", "document 2: line 21, column 1: "),
        ("kind: NetworkPolicy", "kind: Networkpolicy", "document 1: kind: 'Networkpolicy' is not one of NetworkPolicy"),
        ("kind: NetworkPolicy", "kind: NetworkPolicy.", "document 1: kind: 'NetworkPolicy.' is not valid"),
        ("networking.k8s.io/v1\n", "Networking.K8s.Io/V1\n", "document 1: apiVersion: 'Networking.K8s.Io/V1' is not"),
        ("kind: NetworkPolicy", "", "document 1: kind: missing"),
        ("networking.k8s.io/v1\n", "v1\n", "document 1: apiVersion: expected networking.k8s.io/v1, got 'v1'"),
        ("---\n", "---\n- 1\n---\n", "document 2: expected an object"),
        ("name: db", "name: !!python/name:os.getpid ''", "document 1: line 4, column 9: could not determine"),
        ("name: db", '"\\e[2J\\n": db', "document 1: metadata.\\x1b[2J\\n: unknown field"),
        (CLEAN, "# nothing", "there is no NetworkPolicy or ClusterNetworkPolicy"),
        (CLEAN, json.dumps(LIST).replace("tier", "teir"), "document 1, items[1]: spec.teir: unknown field"),
        (CLEAN, json.dumps(OBJECTS[0]) + '\n{"a": }', "document 2: line 2, column 7: Expecting value"),
        (CLEAN, "{" * 2000, "document 1: it is nested too deeply"),
        (CLEAN, "#" * (MAX_FILE_BYTES + 1), "the file is larger than 4 MiB"),
    ],
    ids=lambda text: text[:20],
)
def test_malformed_file_gets_one_line_with_file_document_and_field(old: str, new: str, message: str) -> None:
    with pytest.raises(PolicyFileError) as refused:
        read_policy_file(CLEAN.replace(old, new).encode(), "my.yaml", "shop")
    assert str(refused.value).startswith(f"my.yaml: {message}")
    assert str(refused.value).isprintable()


@pytest.mark.release
def test_aliases_cannot_multiply_the_work_without_bound() -> None:
    def repeat(anchor: str, item: str) -> str:
        return f"[&{anchor} {item}{f', *{anchor}' * 200}]"

    selector = "{matchExpressions: " + repeat("e", "{values: " + repeat("v", "x") + "}") + "}"
    rules = repeat("r", "{from: " + repeat("p", f"{{podSelector: {selector}}}") + "}")
    with pytest.raises(PolicyFileError, match="more than 500000 values"):
        read_policy_file((CLEAN.partition("  ingress:")[0] + f"  ingress: {rules}").encode(), "f", "shop")
    merges = "".join(f"  m{n + 1}: &m{n + 1} {{<<: [*m{n}, *m{n}, *m{n}]}}\n" for n in range(40))
    assert read_policy_file(f"status:\n  m0: &m0 {{a: b}}\n{merges}{CLEAN}".encode(), "f", "shop").policies
