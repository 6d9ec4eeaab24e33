"""Names of pods follow the pods."""

from ipaddress import IPv4Network
from typing import Any

import pytest

from weave_py.kubernetes.node.names import PodNames, PodRecord, parse_requested_names, trim_pod
from weave_py.router.cni.annotations import DNS_NAMES


def pod(name: str = "web", address: str = "10.32.0.5", **more: Any) -> dict[str, Any]:
    """As the API server sends it."""
    return {
        "metadata": {"name": name, "namespace": "shop", "uid": f"uid-{name}", "resourceVersion": "7", "labels": {}},
        "spec": {"hostNetwork": more.get("host", False), "nodeName": "node-1"},
        "status": {"podIP": address, "phase": more.get("phase", "Running")},
    }


def names() -> PodNames:
    return PodNames(IPv4Network("10.32.0.0/12"), "weave.local.")


def kept(document: dict[str, Any]) -> dict[str, Any]:
    found = trim_pod(document)
    assert found is not None
    return found


WEB = PodRecord("web.shop.weave.local.", "pod:uid-web", "10.32.0.5")


def test_record_follows_a_pods_address_until_its_deletion() -> None:
    made = names()
    assert list(made.on_applied(kept(pod()))) == [(True, WEB)]
    assert list(made.on_applied(kept(pod()))) == []
    moved = PodRecord(WEB.hostname, WEB.holder, "10.32.0.6")
    assert list(made.on_applied(kept(pod(address="10.32.0.6")))) == [(False, WEB), (True, moved)]
    assert list(made.on_deleted(kept(pod()))) == [(False, moved)]
    assert list(made.on_deleted(kept(pod()))) == []


def test_dual_stack_pod_gets_a_record_for_each_address() -> None:
    made, both = names(), pod()
    both["status"]["podIPs"] = [{"ip": "10.32.0.5"}, {"ip": "fd12:3456:789a::a20:5"}]
    six = WEB._replace(address="fd12:3456:789a::a20:5")
    assert list(made.on_applied(kept(both))) == [(True, WEB), (True, six)]
    assert list(made.on_deleted(kept(both))) == [(False, WEB), (False, six)]


@pytest.mark.parametrize("other", [pod(address=""), pod(host=True), pod(phase="Succeeded"), pod(phase="Failed")])
def test_pod_without_its_own_address_is_ignored(other: dict[str, Any]) -> None:
    assert trim_pod(other) is None


def test_pods_outside_the_overlay_have_no_name() -> None:
    made = names()
    for address in ("192.168.1.5", "fd00::5"):
        assert list(made.on_applied(kept(pod(address=address)))) == []


def test_trimmed_pod_has_only_identity_and_addresses() -> None:
    assert kept(pod()) == {
        "metadata": {"name": "web", "namespace": "shop", "uid": "uid-web"},
        "status": {"addresses": ["10.32.0.5"]},
    }


def test_new_sandbox_with_the_same_address_is_registered_again() -> None:
    made, restarted = names(), pod()
    restarted["status"]["containerStatuses"] = [{"restartCount": 1}]
    assert list(made.on_applied(kept(pod()))) == [(True, WEB)]
    assert list(made.on_applied(kept(restarted))) == [(True, WEB)]


def test_stored_name_of_a_deleted_pod_is_stale_although_its_address_is_in_use() -> None:
    made = names()
    list(made.on_applied(kept(pod())))
    stale = PodRecord("job.shop.weave.local.", "pod:uid-job", WEB.address)
    assert made.find_stale([WEB, stale, ("www.weave.local.", "weave:extern", WEB.address)]) == [stale]


DB = WEB._replace(hostname="db.shop.weave.local.")


def annotated(text: str, *, ready: bool = True, terminating: bool = False, host: bool = False) -> dict[str, Any]:
    document = pod(host=host)
    document["metadata"]["annotations"] = {DNS_NAMES: text}
    document["status"]["conditions"] = [{"type": "Ready", "status": str(ready)}]
    if terminating:
        document["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    return kept(document)


def test_requested_name_follows_readiness_while_the_pods_own_name_stays() -> None:
    made = names()
    assert list(made.on_applied(annotated("db, web", ready=False))) == [(True, WEB)]
    assert list(made.on_applied(annotated("db, web"))) == [(True, DB)]
    assert list(made.on_applied(annotated("db, web", ready=False))) == [(False, DB)]
    assert list(made.on_applied(annotated("db, web"))) == [(True, DB)]
    assert list(made.on_applied(annotated("db, web", terminating=True))) == [(False, DB)]


def test_changed_annotation_replaces_the_requested_names() -> None:
    made, cache = names(), DB._replace(hostname="cache.shop.weave.local.")
    list(made.on_applied(annotated("db")))
    assert list(made.on_applied(annotated("cache"))) == [(False, DB), (True, cache)]
    assert list(made.on_applied(kept(pod()))) == [(False, cache)]


def test_names_may_be_labels_or_full_names_in_any_case_and_layout() -> None:
    text = " DB,\r\n\tdb.shop.weave.local. v2.api.Shop.weave.local,"
    assert parse_requested_names(text, "shop", "weave.local.") == ((DB.hostname, "v2.api.shop.weave.local."), "")


@pytest.mark.parametrize(
    "name", ["db.bank", "db.bank.weave.local", "db.weave.local", "shop.weave.local", "db.workshop.weave.local", "db."]
)
def test_name_outside_the_namespace_is_refused_and_the_others_stay(name: str) -> None:
    problem = f"'{name}' is outside this pod's namespace: use one label, or a name ending in .shop.weave.local"
    assert parse_requested_names(f"{name} db", "shop", "weave.local.") == ((DB.hostname,), problem)


@pytest.mark.parametrize("name", ["*", "-db", "my_db", "a" * 64, '["db"]', "\u212a", "a..shop.weave.local", "\x1b[m"])
def test_invalid_name_is_refused(name: str) -> None:
    hostnames, problem = parse_requested_names(name, "shop", "weave.local.")
    assert not hostnames
    assert "is not a DNS name" in problem
    assert problem.isprintable()


def test_several_wrong_names_are_all_reported() -> None:
    problem = parse_requested_names("db.bank db a_b", "shop", "weave.local.").problem
    assert "'db.bank' is outside" in problem and "'a_b' is not" in problem


def test_number_of_requested_names_is_limited() -> None:
    hostnames, problem = parse_requested_names(" ".join(f"n{n}" for n in range(33)), "shop", "weave.local.")
    assert (len(hostnames), problem) == (32, "only the first 32 of 33 names are used: remove the others")


def test_wrong_annotation_is_reported_once_until_it_changes() -> None:
    made = names()
    assert made.take_new_problem(annotated("a_b", ready=False)).startswith(f"annotation {DNS_NAMES}: 'a_b' is not")
    assert made.take_new_problem(annotated("a_b")) == ""
    assert made.take_new_problem(annotated("db")) == ""
    assert "'a_b'" in made.take_new_problem(annotated("a_b"))


def test_pod_on_the_host_network_gets_a_report_in_place_of_names() -> None:
    made, on_host = names(), annotated("db", host=True)
    assert list(made.on_applied(on_host)) == []
    assert "hostNetwork" in made.take_new_problem(on_host)
