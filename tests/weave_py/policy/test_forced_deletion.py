"""A force-deleted pod while the weave-npc of its node is down, upgraded or rolled back."""

import signal
from functools import partial
from pathlib import Path

import pytest

from lab.net import run
from lab.releases import LATEST_RELEASE, extract_source, find_missing_source
from lab.router import wait_until
from tests.weave_py.policy import test_owners
from tests.weave_py.policy.daemons import make_program
from tests.weave_py.policy.test_owners import TIMEOUT_S, Place, connect

pytestmark = pytest.mark.release
place = test_owners.place


def isolate_town(place: Place) -> None:
    """Admit only the pods of `yard`. Both nodes must have a pod in `town`."""
    peer = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "yard"}}}
    spec = {"podSelector": {}, "ingress": [{"from": [peer]}]}
    place.server.objects.put("networkpolicies", {"metadata": {"namespace": "town", "name": "in"}, "spec": spec})
    for node in place.daemons:
        wait_until("the policy is in force", partial(place.count_rules, node, "town/in"), TIMEOUT_S)


def test_pod_of_a_silent_node_loses_its_permissions_and_still_closes_its_connections(place: Place) -> None:
    observer = place.daemons[2]
    observer.stop()
    observer.program = make_program(unconfirmed_linger_limit=1)
    observer.start()
    place.start_pod("town/near", 1)
    far, forced, marker = place.start_pod("town/far", 2), place.start_pod("yard/a", 1), place.start_pod("yard/b", 2)
    isolate_town(place)
    place.await_result(forced, far, True)
    pairs = connect(place, forced, far), connect(place, far, forced)[::-1]
    connect(place, marker, far)
    place.daemons[1].stop(signal.SIGKILL)
    place.server.objects.remove("pods", "a", "yard")
    place.await_result(forced, far, False)
    # The end of the marker's connection shows that the node has reviewed its connections since.
    place.server.objects.put(
        "networkpolicies", {"metadata": {"namespace": "town", "name": "in"}, "spec": {"podSelector": {}}}
    )
    wait_until("the review is over", lambda: observer.status()["flowsCut"], TIMEOUT_S)
    for own, other in pairs:
        own.sendall(b"bye")
        own.close()
        assert (other.recv(3), other.recv(1)) == (b"bye", b"")


def test_upgrade_and_rollback_keep_verdicts_and_connections(place: Place, tmp_path: Path) -> None:
    if missing := find_missing_source(LATEST_RELEASE):
        pytest.skip(missing)
    (source := tmp_path / "release").mkdir()
    extract_source(LATEST_RELEASE, source)

    def start_release() -> None:
        with pytest.MonkeyPatch.context() as environment:
            environment.setenv("PYTHONPATH", str(source))
            environment.setenv("PYTHONSAFEPATH", "1")
            place.restart_daemons()

    def check() -> None:
        for server in servers:
            assert place.probe(allowed, server.addresses, True) and place.probe(denied, server.addresses, False)
        # Only its own node has stored the labels of a deleted pod.
        assert all(place.probe(client, servers[0].addresses, True) for client in (early, late))
        for own, other in pairs:
            own.sendall(b"x")
            assert other.recv(1) == b"x"
        for daemon in place.daemons.values():
            assert daemon.ask({"ask": "check"}) == {"answer": []}

    start_release()
    servers = [place.start_pod(f"town/server{node}", node) for node in (1, 2)]
    allowed, denied, early, late = (place.start_pod(pod, 1) for pod in ("yard/a", "shop/b", "yard/early", "yard/late"))
    isolate_town(place)
    place.await_result(late, servers[1], True)
    pairs = [connect(place, allowed, server) for server in servers]
    place.force_deletion("yard/early", 1)
    check()

    # While only one node is upgraded, each must learn the other's pods, whose status has no address.
    place.daemons[1].stop()
    place.daemons[1].start()
    for node, server in zip((2, 1), servers, strict=True):
        place.await_result(place.start_pod(f"yard/mixed{node}", node), server, True)

    place.restart_daemons()
    place.force_deletion("yard/late", 1)
    check()

    start_release()
    check()


def test_failed_address_resolution_does_not_count_as_an_answer(place: Place) -> None:
    client, gone = place.start_pod("town/a", 1), place.start_pod("town/b", 1)
    place.delete_sandbox(gone)
    for table in ("arp_cache", "ndisc_cache"):
        run("ip", "-n", client.netns, "ntable", "change", "name", table, "dev", "eth0", "retrans", "20")
    # The kernel reports the failure to the socket through the loopback interface.
    run("ip", "-n", client.netns, "link", "set", "lo", "up")
    assert place.probe(client, gone.addresses, False)
