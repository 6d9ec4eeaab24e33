"""Which pod owns a sandbox, when statuses are late or stale."""

from dataclasses import replace

from weave_py.kube.resource import POD_ADDRESSES
from weave_py.npc.model.objects import Pod, PodAddresses, format_pod_addresses_annotation, parse_node, parse_pod
from weave_py.npc.standalone.owners import RECLAIM_AFTER_S, Sandbox, SandboxOwners

A, B, A6 = bytes((10, 0, 0, 2)), bytes((10, 0, 0, 3)), bytes(15) + b"\2"
FIRST, SECOND = Sandbox(1, "veth1", (A,)), Sandbox(2, "veth2", (A,))


def pod(uid: str, *addresses: bytes) -> Pod:
    return Pod(("shop", uid), uid, "", {}, addresses, "n1", False, False, ())


def follow(*steps: tuple[list[Pod], list[Sandbox]], is_current: bool = True) -> SandboxOwners:
    owners = SandboxOwners()
    for number, step in enumerate(steps):
        owners.update(*step, number * RECLAIM_AFTER_S, is_current=is_current)
    return owners


def test_stale_status_gets_no_sandbox_while_another_pod_may_own_it() -> None:
    steps = ([pod("old", A)], [FIRST]), *[([pod("old", A), pod("new")], [SECOND])] * 3
    assert (follow(*steps).owned, follow(*steps).missing) == ({}, {})
    assert follow(*steps, ([pod("old", A), pod("new", A)], [SECOND])).owned == {"new": SECOND}


def test_pod_that_gets_its_address_again_reclaims_it_unless_pods_are_missed() -> None:
    steps = ([pod("a", A)], [FIRST]), *[([pod("a", A)], [SECOND])] * 2
    assert follow(*steps[:2]).owned == follow(*steps, is_current=False).owned == {}
    assert follow(*steps).owned == {"a": SECOND}


def test_pods_that_swap_addresses_follow_their_statuses() -> None:
    both = [FIRST, other := Sandbox(2, "veth2", (B,))]
    assert follow(([pod("a", A), pod("b", B)], both), ([pod("a", B), pod("b", A)], both)).owned == {
        "a": other,
        "b": FIRST,
    }


def test_sandbox_is_an_orphan_from_the_end_of_its_pod_to_its_own() -> None:
    steps = ([pod("a", A)], [FIRST]), ([pod("b")], [FIRST])
    assert follow(*steps).orphans == {FIRST}
    assert follow(*steps, ([], [])).orphans == set()


def test_new_pod_does_not_take_the_orphan_that_still_has_its_address() -> None:
    owners = follow(([pod("old", A)], [FIRST]), ([], [FIRST]), ([pod("new", A)], [FIRST, SECOND]))
    assert (owners.owned, owners.orphans) == ({"new": SECOND}, {FIRST})


def test_status_without_a_sandbox_is_missing_since_it_was_first_seen() -> None:
    assert follow(*[([pod("a", A), pod("pending")], [])] * 3).missing == {"a": 0.0}


def test_pod_gets_a_family_that_its_status_lacks_but_no_further_address() -> None:
    owners = follow(([pod("a", A)], [Sandbox(1, "veth1", (A, B, A6))]))
    assert owners.list_addresses(pod("a", A)) == (A, A6)


def test_address_that_was_reused_between_two_processes_has_no_owner() -> None:
    owners = SandboxOwners()
    owners.restore({("shop", "old"): PodAddresses("old", (A,))}, [SECOND])
    owners.update([pod("old", A), pod("new")], [SECOND], 0.0, is_current=True)
    assert owners.owned == {}


def test_container_start_between_two_processes_claims_the_new_sandbox_beside_a_pending_pod() -> None:
    text = format_pod_addresses_annotation({("shop", "a"): PodAddresses("a", (A,), started=5)}, "")
    node = parse_node({"metadata": {"name": "n1", "annotations": {POD_ADDRESSES: text}}})
    for started, owned in ((5, {}), (6, {"a": SECOND})):
        owners = SandboxOwners()
        owners.restore(node.pod_addresses, [SECOND])
        owners.update([replace(pod("a", A), started=started), pod("pending")], [SECOND], 0.0, is_current=True)
        assert owners.owned == owned


def test_later_status_takes_a_sandbox_for_good() -> None:
    steps = ([pod("old", A), pod("new", B)], [FIRST]), ([pod("old", A), pod("new", A)], [FIRST])
    assert follow(*steps).owned == {"new": FIRST}
    assert follow(*steps, *[([pod("old", A)], [FIRST])] * 3).orphans == {FIRST}


def test_late_status_with_an_earlier_start_takes_no_sandbox() -> None:
    old, new = replace(pod("old", A), started=1), replace(pod("new", A), started=2)
    assert follow(([new], [FIRST]), ([old, new], [FIRST])).owned == {"new": FIRST}


def test_status_of_an_earlier_boot_or_without_a_sandbox_neither_claims_nor_misses_one() -> None:
    for status in (
        {"containerStatuses": [{"state": {"running": {"startedAt": "1970-01-01T00:01:00Z"}}}]},
        {"conditions": [{"type": "PodReadyToStartContainers", "status": "False"}]},
    ):
        old = parse_pod({"metadata": {"namespace": "shop", "name": "a"}, "status": {"podIP": "10.0.0.2", **status}})
        owners = SandboxOwners(booted=100)
        owners.update([old], [FIRST], 0.0, is_current=True)
        assert (owners.owned, owners.missing) == ({}, {})


def test_status_that_outlasts_a_step_of_the_clock_counts_beside_a_pending_pod() -> None:
    pods = [replace(pod("a", A), started=1), replace(pod("portless", B), started=1), pod("pending")]
    owners = SandboxOwners(booted=100)
    for now in (0.0, RECLAIM_AFTER_S):
        owners.update(pods, [FIRST], now, is_current=True)
        assert owners.is_undecided(pods[0]) == (now == 0)
    assert (owners.owned, set(owners.missing)) == ({"a": FIRST}, {"portless"})


def test_undecided_status_claims_only_an_earlier_sandbox_with_its_address() -> None:
    owners, other = SandboxOwners(booted=100), Sandbox(3, "veth3", (B,))
    for sandbox, claimed in ((FIRST, [FIRST]), (SECOND, [])):
        owners.update([replace(pod("a", A), started=1)], [sandbox, other], 0.0, is_current=True)
        assert (owners.owned, owners.list_claimed()) == ({}, claimed)
