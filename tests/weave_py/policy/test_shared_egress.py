"""The egress rules by which a node judges copies of multicast cost once, however many namespaces repeat them."""

from ipaddress import ip_address
from itertools import product
from typing import Any

import pytest

from tests.weave_py.policy.models import apply_object
from tests.weave_py.policy.test_random import check_copy
from weave_py.policy.compiler.plan import Change, ElementSet
from weave_py.policy.compiler.planner import Planner
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.traffic import Protocol
from weave_py.policy.model.verdict import PolicyConnection

Document = dict[str, Any]

_OWN: Document = {"podSelector": {}}
_SERVERS = {"namespaceSelector": {"matchLabels": {"name": "s0"}}}
_GROUP = ip_address("224.2.2.3").packed


def udp(port: int) -> Document:
    return {"ports": [{"protocol": "UDP", "port": port}]}


_RULES = {
    "any peer": [{"to": [_OWN]}, udp(53)],
    "selected peers": [{"to": [_OWN]}, {"to": [_SERVERS], **udp(53)}],
    "one rule": [{"to": [_OWN, _SERVERS], **udp(53)}],
}


class Tenants:
    """The view from n1 of namespaces with the pods `a` and `b` and equal policies. Only s0/a and s1/a are local."""

    def __init__(self, count: int, rules: list[Document]) -> None:
        self.model = Model()
        self.addresses: list[bytes] = []
        for number in range(count):
            name = f"s{number}"
            self.model.set_namespace(name, {"name": name})
            self.put_policy(name, "p", rules)
            for host, app in enumerate("ab", 1):
                address, is_local = f"10.32.{number}.{host}", number < 2 and app == "a"
                pod = {
                    "metadata": {"namespace": name, "name": app, "uid": address, "labels": {"app": app}},
                    "spec": {"nodeName": "n1" if is_local else "n2", "containers": []},
                    "status": {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}]},
                }
                apply_object(self.model, "Pod", pod)
                self.addresses.append(ip_address(address).packed)
                if is_local:
                    self.model.ports[f"veth{number}"] = (self.addresses[-1],)
        self.planner = Planner(self.model, "n1")
        self.update()

    def put_policy(self, namespace: str, name: str, rules: list[Document], app: str = "") -> None:
        spec = {"podSelector": {"matchLabels": {"app": app} if app else {}}, "policyTypes": ["Egress"], "egress": rules}
        apply_object(self.model, "NetworkPolicy", {"metadata": {"namespace": namespace, "name": name}, "spec": spec})

    def update(self) -> Change:
        return self.planner.update(self.model.take_dirty())

    def count_objects(self) -> tuple[int, int, int]:
        plan = self.planner.plan
        return len(plan.chains), sum(len(chain.rules) for chain in plan.chains.values()), len(plan.sets)

    def count_elements(self) -> int:
        return sum(len(one.elements) for one in self.planner.plan.sets.values() if isinstance(one, ElementSet))

    def check(self) -> None:
        self.update()
        fresh = Planner(self.model, "n1")
        fresh.update(self.model.all_keys())
        assert self.planner.plan == fresh.plan
        receivers = self.planner.group_egress.receivers
        assert len(receivers) == 2
        for sender, receiver, port in product(self.addresses, receivers, (53, 123)):
            check_copy(self.planner, self.model, PolicyConnection(sender, receiver, Protocol.UDP, port, group=_GROUP))


@pytest.mark.parametrize("rules", _RULES)
def test_further_namespace_costs_three_elements_a_pod_and_nothing_else(rules: str) -> None:
    small, large = Tenants(50, _RULES[rules]), Tenants(200, _RULES[rules])
    assert large.count_objects() == small.count_objects()
    assert large.count_elements() - small.count_elements() == 3 * (len(large.addresses) - len(small.addresses))


def test_policy_of_remote_pods_that_repeats_a_rule_costs_one_element_a_pod() -> None:
    tenants = Tenants(50, _RULES["any peer"])
    tenants.put_policy("s9", "q", [udp(123)], "a")
    assert tenants.update().new_chains
    tenants.put_policy("s9", "r", [udp(123)], "b")
    assert tenants.update().size() == 1


@pytest.mark.parametrize("rules", _RULES)
def test_shared_rule_allows_only_the_pods_whose_policies_still_have_it(rules: str) -> None:
    tenants = Tenants(4, _RULES[rules])
    tenants.check()
    for namespace, name, egress, app in (
        ("s2", "q", [udp(123), udp(123)], "a"),
        ("s3", "q", [udp(123)], "a"),
        ("s2", "q", [udp(123)], "b"),
        ("s2", "r", [udp(123)], ""),
        ("s2", "r", [], ""),
        ("s2", "p", [udp(123)], ""),
        *((f"s{number}", policy, [], "") for number in range(4) for policy in "pq"),
    ):
        tenants.put_policy(namespace, name, egress, app)
        tenants.check()
    assert not any(name.startswith("rp-") for name in (*tenants.planner.plan.chains, *tenants.planner.plan.sets))
