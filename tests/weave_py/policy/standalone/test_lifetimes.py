"""Over another network, allowed traffic survives the start and the end of a Pod, of a policy and of weave-npc."""

import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.releases import LATEST_RELEASE, extract_source, find_missing_source
from lab.router import socket_in, wait_until
from tests.weave_py.policy.daemons import nft
from tests.weave_py.policy.site import Probe
from tests.weave_py.policy.standalone.bed import (
    ALL_WAYS,
    FREE,
    GATEWAY,
    NEW,
    REMOTE,
    THIRD,
    WAIT_S,
    Bed,
    add_ipv6,
    in_ipv6,
)
from weave_py.policy.model.objects import PodAddresses, format_pod_addresses_annotation
from weave_py.policy.problems import find_unenforced_policy
from weave_py.shared.kube_api.resource import POD_ADDRESSES
from weave_py.shared.runtime.check import CheckedHost

pytestmark = pytest.mark.release
each_plugin = pytest.mark.parametrize("bed", ["bridge", "ptp"], indirect=True)
_SERVICE = "10.96.0.9"


def has_gate(bed: Bed) -> bool:
    return "gate" in nft(bed.place, "list tables")


def list_passing_probes(bed: Bed, address: str) -> list[bool]:
    """Connect as the kubelet does."""
    probes = [Probe(bed.place.hosts["n1"], *pair, "TCP", 80) for pair in add_ipv6(((GATEWAY, address),))]
    return bed.place.reached(probes, [False, False])


def await_earlier_events(bed: Bed) -> None:
    """A later pod opens only after the commits and the deletions of conntrack entries that were due."""
    bed.add_pod("shop/third", THIRD)
    bed.await_pod("shop/third")
    bed.expect_open((THIRD, GATEWAY))


@contextlib.contextmanager
def connect_via_service(bed: Bed, source: str, target: str) -> Iterator[tuple[socket.socket, socket.socket]]:
    rule = f"type nat hook prerouting priority -100; ip daddr {_SERVICE} dnat to {target};"
    nft(bed.place, f"add table ip t; add chain ip t p {{ {rule} }}")
    pods = bed.place.pods
    with socket_in(pods[source], socket.SOCK_STREAM) as client, socket_in(pods[target], socket.SOCK_STREAM) as server:
        server.bind(("", 0))
        server.listen()
        client.settimeout(WAIT_S)
        client.connect((_SERVICE, server.getsockname()[1]))
        with server.accept()[0] as accepted:
            yield client, accepted


@pytest.mark.gate("no-policy")
@pytest.mark.parametrize("is_audited", [False, True], ids=["no-policy", "audited"])
def test_new_pod_needs_no_controller_while_no_policy_is_enforced(bed: Bed, is_audited: bool) -> None:
    deny = bed.objects.get("networkpolicies", "deny", "jail")
    bed.objects.remove("networkpolicies", "deny", "jail")
    if is_audited:
        deny["metadata"]["annotations"] = {"weave.works/audit": "true"}
        bed.objects.put("networkpolicies", deny)
    bed.add_pod("shop/free", FREE)
    bed.start()
    assert not has_gate(bed)
    bed.daemon.stop()
    bed.add_sandbox(NEW)
    bed.expect_open(*ALL_WAYS)
    bed.start()
    bed.expect_open(*ALL_WAYS)


@pytest.mark.gate("bridge")
@each_plugin
def test_closed_pod_fails_its_probes(bed: Bed) -> None:
    bed.start()
    bed.daemon.stop()
    bed.add_pod("jail/new", NEW)
    assert not any(list_passing_probes(bed, NEW))
    bed.start()
    wait_until("the probes pass", lambda: all(list_passing_probes(bed, NEW)), WAIT_S)


def test_first_policy_closes_no_running_pod_and_the_last_one_leaves_none_closed(bed: Bed) -> None:
    deny = bed.objects.get("networkpolicies", "deny", "jail")
    bed.objects.remove("networkpolicies", "deny", "jail")
    # No pod of this namespace is ever confirmed.
    bed.api.fail(503, path="/shop/networkpolicies", times=1000)
    bed.start()
    bed.add_pod("shop/free", FREE)
    bed.await_pod("shop/free")
    with connect_via_service(bed, FREE, REMOTE) as (client, server):
        bed.objects.put("networkpolicies", deny)
        wait_until("the gate exists", lambda: has_gate(bed), WAIT_S)
        bed.add_pod("shop/new", NEW)
        bed.expect_closed(*ALL_WAYS)
        server.send(b"x")
        assert client.recv(1) == b"x"
    bed.objects.remove("networkpolicies", "deny", "jail")
    wait_until("the gate is gone", lambda: not has_gate(bed), WAIT_S)
    bed.expect_open(*ALL_WAYS)


@pytest.mark.gate("remote-policy")
@pytest.mark.parametrize("has_policy", [False, True], ids=["no-policy", "policy"])
@pytest.mark.parametrize(("name", "address"), [("new", NEW), ("remote", REMOTE)], ids=["local", "remote"])
def test_force_deleted_pod_closes_its_connection(bed: Bed, has_policy: bool, name: str, address: str) -> None:
    if has_policy:
        peers = [{"podSelector": {}}]
        spec = {"podSelector": {}, "ingress": [{"from": peers}], "egress": [{"to": peers}]}
        bed.objects.put("networkpolicies", {"metadata": {"name": "own", "namespace": "shop"}, "spec": spec})
        addresses = socket.inet_aton(REMOTE), socket.inet_pton(socket.AF_INET6, in_ipv6(REMOTE))
        text = format_pod_addresses_annotation({("shop", "remote"): PodAddresses("remote", addresses)}, "")
        metadata = {"name": "n2", "annotations": {POD_ADDRESSES: text}}
        bed.objects.put("nodes", bed.objects.get("nodes", "n2") | {"metadata": metadata})
    else:
        bed.objects.remove("networkpolicies", "deny", "jail")
    bed.add_pod("shop/free", FREE)
    bed.add_pod("shop/new", NEW)
    bed.start()
    with connect_via_service(bed, FREE, address) as (client, server):
        bed.objects.remove("pods", name, "shop")
        await_earlier_events(bed)
        server.close()
        assert client.recv(1) == b""


@each_plugin
def test_deleted_pods_keep_their_rules_across_a_restart_until_del(bed: Bed) -> None:
    def expect_last_rules() -> None:
        bed.expect_open((FREE, REMOTE), (REMOTE, FREE), (GATEWAY, NEW))
        bed.expect_closed((NEW, REMOTE), (REMOTE, NEW), (NEW, FREE))

    bed.add_pod("shop/free", FREE)
    bed.add_pod("jail/new", NEW)
    bed.start()
    bed.objects.remove("pods", "new", "jail")
    await_earlier_events(bed)
    expect_last_rules()
    bed.daemon.stop()
    bed.objects.remove("pods", "free", "shop")
    bed.objects.remove("networkpolicies", "deny", "jail")
    bed.objects.remove("namespaces", "jail")
    bed.start()
    expect_last_rules()
    bed.remove_sandbox(NEW)
    wait_until("the last policy has ended with its pod", lambda: not has_gate(bed), WAIT_S)
    wait_until("the address is withdrawn", lambda: NEW not in str(bed.objects.get("nodes", "n1")), WAIT_S)


def test_doctor_reports_that_a_silent_node_closes_new_pods_only_under_a_policy(bed: Bed) -> None:
    def diagnose() -> str:
        (finding,) = find_unenforced_policy(CheckedHost(), bed.daemon.socket)
        return finding.what

    bed.start()
    assert "on n2" in diagnose() and "new pods there have no network" in diagnose()
    bed.objects.remove("networkpolicies", "deny", "jail")
    wait_until("the finding changes", lambda: "no network" not in diagnose(), WAIT_S)


@pytest.mark.parametrize("has_policy", [False, True], ids=["no-policy", "policy"])
def test_upgrade_and_rollback_take_over_the_gate(bed: Bed, has_policy: bool, tmp_path: Path) -> None:
    def start_release() -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", str(tmp_path))
            patch.setenv("PYTHONSAFEPATH", "1")
            bed.start()

    if reason := find_missing_source(LATEST_RELEASE):
        pytest.skip(reason)
    extract_source(LATEST_RELEASE, tmp_path)
    if not has_policy:
        bed.objects.remove("networkpolicies", "deny", "jail")
    bed.add_pod("shop/free", FREE)
    start_release()
    bed.add_sandbox(NEW)
    with connect_via_service(bed, FREE, REMOTE) as (client, server):
        bed.start()
        assert has_gate(bed) == has_policy
        if has_policy:
            bed.expect_closed(*ALL_WAYS)
            assert not any(list_passing_probes(bed, NEW))
            bed.put_pod("shop/new", NEW)
        bed.expect_open(*ALL_WAYS)
        start_release()
        server.send(b"x")
        assert client.recv(1) == b"x"
