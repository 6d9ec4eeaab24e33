"""Random clusters: an updated plan equals a new one, and agrees with the model."""

from dataclasses import replace
from ipaddress import ip_address, ip_network
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.effort import effort
from tests.weave_py.policy.clusters import PAIRS, World, changes, cluster_changes, connections
from tests.weave_py.policy.nodes import Nodes
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.groups import HAS_NO_TAG
from weave_py.policy.compiler.plan import Base, Hook
from weave_py.policy.compiler.planner import Planner
from weave_py.policy.explain.simulate import plan_accepts
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.traffic import Protocol
from weave_py.policy.model.verdict import PolicyConnection, judge

pytestmark = pytest.mark.release

RANGES = (ip_network("10.32.0.0/16"), ip_network("fd00::/64"))
histories = st.lists(st.lists(changes, min_size=1, max_size=4), min_size=2, max_size=8)
tiered_histories = st.lists(
    st.tuples(st.lists(cluster_changes, max_size=2), st.lists(changes, max_size=3)).map(
        lambda parts: parts[0] + parts[1]
    ),
    min_size=3,
    max_size=8,
)
options = st.builds(Options, st.sampled_from((Hook.FORWARD, Hook.POSTROUTING)), closed=st.sampled_from(((), RANGES)))
probes = st.lists(connections(), min_size=5, max_size=15).map(lambda drawn: [*PAIRS, *drawn])


@pytest.mark.timeout(600)
@settings(max_examples=effort(60, 8), deadline=None)
@given(histories | tiered_histories, probes, st.lists(st.integers(0, 99), max_size=10), options, st.booleans())
def test_incremental_plan_equals_a_new_plan_and_agrees_with_the_model(
    history: list[list[tuple[Any, ...]]],
    probes: list[PolicyConnection],
    order: list[int],
    options: Options,
    has_networks: bool,
) -> None:
    world = World()
    world.populate()
    world.model.set_pod_networks(RANGES if has_networks else ())
    nodes = Nodes(world.model, "n1", "n2", options=options)
    nodes.update()
    datagrams = [replace(pair, protocol=Protocol.UDP, port=53) for pair in PAIRS]
    for batch in history:
        passed = {probe for probe in probes if nodes.passes(probe)}
        sent = [probe for probe in datagrams if plan_accepts(nodes.kernels["n1"], probe, world.model.learned)]
        for change in batch:
            world.change(change)
        made = nodes.update()
        model = world.rebuild_model(order)
        model.set_pod_networks(world.model.pod_networks)
        dirty = model.take_dirty()
        for name, planner in nodes.planners.items():
            fresh = Planner(model, name, options)
            fresh.remote_ingress.is_tracking = planner.remote_ingress.is_active and not planner._ingress_filtered
            fresh.update(dirty)
            assert planner.plan == fresh.plan
            assert nodes.kernels[name] == planner.plan
        for probe in probes:
            verdict = judge(world.model, probe, closed=options.closed)
            assert nodes.passes(probe) == verdict.allowed
            assert judge(model, probe, closed=options.closed) == verdict
            if probe in passed and not nodes.passes(probe):
                assert verdict.closed or any(
                    {probe.source, probe.destination} & change.review for change in made.values()
                )
        for probe in () if options.closed else sent:
            is_reviewed = {probe.source, probe.destination} & made["n1"].review
            assert is_reviewed or plan_accepts(nodes.kernels["n1"], probe, world.model.learned)
        for probe in (*probes, *datagrams):
            check_senders_node(nodes, probe, options)


def check_senders_node(nodes: Nodes, probe: PolicyConnection, options: Options) -> None:
    """It refuses a datagram that a remote pod denies, unless its own pod accepts all that could come back."""
    verdict = judge(nodes.model, probe, closed=options.closed)
    sender, receiver = verdict.egress.pod, verdict.ingress.pod
    if probe.protocol == Protocol.UDP and sender and receiver and sender.node in nodes.kernels.keys() - {receiver.node}:
        back = judge(nodes.model, replace(probe, source=probe.destination, destination=probe.source))
        if verdict.allowed or not back.ingress.allowed:
            assert plan_accepts(nodes.kernels[sender.node], probe, nodes.model.learned) == verdict.allowed


def check_copy(planner: Planner, model: Model, copy: PolicyConnection) -> None:
    """The receiver's node applies the sender's egress rules, and the sender's node passes what a receiver may get."""
    verdict, rules = judge(model, copy), planner.plan
    sender = verdict.egress.pod
    if sender is None or verdict.ingress.pod is None or verdict.exemption:
        return
    if copy.destination in planner.group_egress.receivers:
        chain = replace(rules.chains["group-egress-copy"], base=Base(Hook.INPUT, 0))
        # An untagged copy of a local sender would be the node's own.
        tagged = tuple(rule for rule in chain.rules if HAS_NO_TAG not in rule.matches)
        alone = {name: replace(one, base=None) for name, one in rules.chains.items()}
        alone[chain.name] = replace(chain, rules=tagged)
        assert plan_accepts(replace(rules, chains=alone), copy, to_node=True) == verdict.egress.allowed
    if sender.node == "n1":
        datagram = replace(copy, destination=copy.group, group=b"")
        assert plan_accepts(rules, datagram) == judge(model, datagram).allowed


@settings(max_examples=effort(20, 4))
@given(histories | tiered_histories)
def test_incremental_plan_of_the_ports_equals_a_new_one(history: list[list[tuple[Any, ...]]]) -> None:
    def compare_plans() -> None:
        planner.update(model.take_dirty())
        fresh = Planner(model, "n1")
        fresh.remote_ingress.is_tracking = planner.remote_ingress.is_active and not planner._ingress_filtered
        fresh.group_egress.is_tracking = planner.group_egress.is_active and not planner.group_egress.receivers
        fresh.update(model.all_keys())
        assert (planner.plan, planner.plan.frames) == (fresh.plan, fresh.plan.frames)
        for pair in PAIRS:
            group = ip_address("224.2.2.3" if len(pair.source) == 4 else "ff0e::2").packed
            check_copy(planner, model, replace(pair, protocol=Protocol.UDP, port=53, group=group))

    world = World(pods_linger=True)
    world.populate()
    model, planner = world.model, Planner(world.model, "n1")
    for pod in model.pods.values():
        model.admit(*pod.key, pod.uid, pod.addresses)
    for step, batch in enumerate(history):
        for change in batch:
            world.change(change)
        compare_plans()
        # None of these comes with the change of a pod.
        held = list(filter(None, map(model.addresses, sorted(model.pods))))
        model.ports = {f"veth{at}": addresses for at, addresses in enumerate(held[step % 2 :])}
        compare_plans()
        model.set_pod_networks(RANGES[step % 2 :])
        compare_plans()
