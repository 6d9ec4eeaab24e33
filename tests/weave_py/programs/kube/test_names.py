"""Names of pods follow the pods."""

from ipaddress import IPv4Network
from typing import Any

import pytest

from weave_py.programs.kube.names import PodNames, PodRecord, trim_pod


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
