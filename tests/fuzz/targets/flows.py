"""Fuzz targets for flows: a peer's query, a peer's page, and the file of `weave npc try`."""

import json

from tests.fuzz.target import Target
from tests.weave_py.policy.flows.samples import make_page, make_record
from weave_py.policy.flows import learning
from weave_py.policy.flows.gathering import ClusterFlows, FlowQuery, NodePages, decode_cluster_flows
from weave_py.policy.flows.policy_file import PolicyFileError, read_policy_file
from weave_py.policy.flows.wire import FormatError


def _parse_json(data: bytes) -> object:
    try:
        return json.loads(data)
    except ValueError, RecursionError:
        return None


def _parse_query(data: bytes) -> None:
    if isinstance(arguments := _parse_json(data), dict):
        json.dumps(FlowQuery.parse(arguments), allow_nan=False)


def _merge_page(data: bytes) -> None:
    """Whatever a node answers, the merged flows can be shown and learned from."""
    flows = ClusterFlows()
    for skew in (-1e9, 1e9):
        NodePages(flows, "node", FlowQuery(60)).add_page(_parse_json(data), skew)
    records, _ = decode_cluster_flows(json.loads(json.dumps(flows.encode(), allow_nan=False)))
    for record in records:
        assert "\x1b" not in f"{record.key.source}{record.describe_destination()}{record.describe_port()}{record.rule}"
    learning.learn_policies("shop", records, [])


def _read_policies(data: bytes) -> None:
    json.dumps(read_policy_file(data, "file", "default").policies, allow_nan=False)


_RECORDS = [make_record("shop/web", "shop/db", rule="a"), make_record("shop/web", "192.0.2.1", dns_names=("a.b",))]
_POLICY = (
    b"apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: a}\nspec:\n  podSelector: &s {}\n"
    b"  ingress:\n  - from: [{podSelector: *s}, {ipBlock: {cidr: 10.0.0.0/8}}]\n    ports: [{port: 80}]\n"
)

TARGETS = {
    "query": Target(_parse_query, (FormatError,), seeds=[b'{"seconds":60.5,"namespace":"shop","after":7}']),
    "page": Target(_merge_page, seeds=[json.dumps(make_page("node", _RECORDS, next=2)).encode()]),
    # YAML is parsed in Python, and the depth of its nesting multiplies the cost of a token.
    "policy_file": Target(_read_policies, (PolicyFileError,), seeds=[_POLICY], steps_per_byte=5000),
}
