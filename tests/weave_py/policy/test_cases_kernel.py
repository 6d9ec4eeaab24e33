"""The table of cases in the kernel: real packets between namespaces, IPv4 and IPv6, two hosts.

Policies are applied as weave-npc does it, each step as the change of what was there.
"""

import socket
from functools import partial
from typing import Any

import pytest

from lab.net import run
from linux.netns import run_in_namespace
from tests.weave_py.policy.cases import CASES, Cluster
from tests.weave_py.policy.nodes_kernel import Node
from tests.weave_py.policy.probing import count_received, run_case
from tests.weave_py.policy.site import Site
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Hook
from weave_py.policy.model.cluster import Model

pytestmark = pytest.mark.release

Document = dict[str, Any]


@pytest.mark.gate
@pytest.mark.parametrize("case", [pytest.param(case, id=case["name"]) for case in CASES])
def test_rules_at_forward_give_the_expected_verdicts(place: Site, case: Document) -> None:
    run_case(place, case, Options())


def test_answer_to_one_probe_does_not_count_for_another(place: Site) -> None:
    """The denied probe's raw socket is open when the ICMP error for the allowed probe arrives, and receives it too."""
    case = next(case for case in CASES if case["name"] == "sctp-rule-is-not-tcp")
    run_case(place, {**case, "probes": case["probes"][::-1]}, Options())


# The two hooks differ only in whom a node sees and may trust.
_AT_POSTROUTING = ("own-node", "node", "host-network", "self", "default-deny", "icmp", "ipblock")


@pytest.mark.parametrize(
    "case", [pytest.param(case, id=case["name"]) for case in CASES if any(w in case["name"] for w in _AT_POSTROUTING)]
)
def test_rules_at_postrouting_give_the_expected_verdicts(place: Site, case: Document) -> None:
    run_case(place, case, Options(hook=Hook.POSTROUTING))


def test_pod_that_spoofs_its_nodes_address_is_dropped(place: Site) -> None:
    """Behind routing a node's own packets are known by their source: a pod must not be able to pretend."""
    case = next(case for case in CASES if case["name"] == "default-deny-ingress")
    model = Model()
    Cluster(case, model)
    nodes = [Node(place, name, model, Options(hook=Hook.POSTROUTING)) for name in place.hosts]
    dirty = model.take_dirty()
    for node in nodes:
        node.start(dirty)
    attacker, victim = place.pods["10.32.3.1"], place.pods["10.32.1.3"]
    try:
        run("ip", "-n", attacker, "addr", "add", "192.0.2.11/32", "dev", "lo")
        assert count_received(victim, partial(call, attacker, "10.32.3.1")) == 0
        assert count_received(victim, partial(call, attacker, "192.0.2.11")) == 0
        assert count_received(victim, partial(call, place.hosts["n1"], "192.0.2.11")) > 0
    finally:
        run("ip", "-n", attacker, "addr", "del", "192.0.2.11/32", "dev", "lo")
        for node in nodes:
            node.close()


def call(namespace: str, source: str) -> None:
    """Send the victim of the test above a datagram."""

    def work() -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.bind((source, 0))
            sock.sendto(b"forged", ("10.32.1.3", 4242))

    run_in_namespace(f"/run/netns/{namespace}", work)
