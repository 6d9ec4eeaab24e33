"""Which nodes are dialled, at which address, and changes of that list."""

import pytest

from tests.weave_py.shared.kube_api.nodes import node
from weave_py.kubernetes.node.peers import DialTargets, address_of, peer_addresses, runs_router, trim_node
from weave_py.shared.kube_api.resource import Object

IN, EX = "InternalIP", "ExternalIP"


@pytest.mark.parametrize(
    ("addresses", "dialled"),
    [
        ([(IN, "10.0.0.1"), ("Hostname", "n"), (EX, "192.0.2.1")], "10.0.0.1"),
        ([(IN, "10.0.0.1"), (IN, "10.0.0.2")], "10.0.0.2"),  # the last one, as 2.8
        ([(EX, "192.0.2.1"), ("Hostname", "n")], "192.0.2.1"),
        ([(IN, "10.0.0.1"), (IN, "fd00::1")], "10.0.0.1"),
        ([(IN, "fd00::1"), (EX, "192.0.2.1")], "192.0.2.1"),
        ([(IN, "fd00::1"), (EX, "2001:db8::1")], "[fd00::1]"),  # 2.8 loses this node
        ([(EX, "2001:db8::1")], "[2001:db8::1]"),
        ([("Hostname", "10.0.0.1"), (IN, "n.example")], ""),
        ([], ""),
    ],
)
def test_dial_address_prefers_ipv4_and_internal_ip(addresses: list[tuple[str, str]], dialled: str) -> None:
    assert address_of(node("n", *addresses)) == dialled
    assert address_of(trim_node(node("n", *addresses))) == dialled


def test_own_node_is_not_dialled() -> None:
    nodes = [
        node("by-name", (IN, "10.0.0.1")),
        node("by-address", (IN, "10.0.0.2")),
        node("by-another-of-its-addresses", (IN, "10.0.0.3"), (EX, "192.0.2.3")),
        node("other", (IN, "10.0.0.4")),
        node("same-address", (IN, "10.0.0.4")),
        node("windows", (IN, "10.0.0.5"), windows=True),
        node("nowhere"),
        {"metadata": {"name": "bare"}},
    ]
    assert peer_addresses(nodes, "by-name", {"10.0.0.2", "192.0.2.3", "127.0.0.1"}) == ["10.0.0.4"]


def test_kubelet_heartbeat_does_not_change_the_trimmed_node() -> None:
    before = node("n", (IN, "10.0.0.1"), ready="True")
    after = node("n", (IN, "10.0.0.1"), ready="True")
    after["status"]["conditions"][0]["lastHeartbeatTime"] = "later"
    after["status"]["images"] = [{"names": ["x"]}]
    assert trim_node(before) == trim_node(after)


def cluster(*numbers: int) -> list[Object]:
    return [node(f"n{number}", (IN, f"10.0.0.{number}")) for number in numbers]


def test_targets_are_added_at_once_and_replaced_when_allowed() -> None:
    """Those who come are added; when one goes, the whole list replaces what there was."""
    targets = DialTargets("n1", ())
    assert targets.update(cluster(1, 2), dropping=True) == (["10.0.0.2"], False)
    assert targets.update(cluster(1, 2), dropping=True) is None
    assert targets.update(cluster(1, 2, 3, 4), dropping=True) == (["10.0.0.3", "10.0.0.4"], False)
    assert targets.update(cluster(1, 3, 4), dropping=False) is None
    assert targets.update(cluster(1, 3, 4, 5), dropping=False) == (["10.0.0.5"], False)
    assert targets.update(cluster(1, 3, 4, 5), dropping=True) == (["10.0.0.3", "10.0.0.4", "10.0.0.5"], True)
    assert targets.update(cluster(1), dropping=True) == ([], True)


def test_node_list_without_our_node_removes_no_target() -> None:
    targets = DialTargets("n1", ())
    targets.update(cluster(1, 2, 3), dropping=True)
    assert targets.update([], dropping=True) is None
    assert targets.update(cluster(4), dropping=True) == (["10.0.0.4"], False)
    assert targets.update(cluster(1, 4), dropping=True) == (["10.0.0.4"], True)


@pytest.mark.parametrize(("system", "expected"), [("linux", True), ("windows", False)])
def test_trimmed_node_still_shows_whether_it_runs_a_router(system: str, expected: bool) -> None:
    assert runs_router(trim_node({"metadata": {"name": "n1", "labels": {"kubernetes.io/os": system}}})) == expected


def test_only_a_changed_address_or_our_own_new_node_needs_all_nodes() -> None:
    targets, (own, second, third) = DialTargets("n1", ()), cluster(1, 2, 3)
    targets.update([second], dropping=True)
    assert [targets.add(one) for one in (second, third, third, own)] == [[], ["10.0.0.3"], [], None]
    assert targets.add(node("n3", ("InternalIP", "10.0.0.9"))) is None
