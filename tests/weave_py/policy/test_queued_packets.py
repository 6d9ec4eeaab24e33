"""The kernel drops all queued packets when a base chain is deleted, so a node with rules for names deletes none.

The tests hold a packet in a queue of their own, since weave-npc releases those that wait for its learner after 1 s.
"""

import contextlib
import select
import socket
from collections.abc import Iterator

import pytest

from lab.router import socket_in, wait_until
from linux.nft import expressions as nf
from linux.nft.nfqueue import PacketQueue
from linux.nft.ruleset import Hook, Transaction
from linux.nft.wire import NftError
from tests.weave_py.policy import test_ended_connections
from tests.weave_py.policy.cluster_policies import ALL_NODES, cluster_policy, egress
from tests.weave_py.policy.daemons import nft
from tests.weave_py.policy.test_ended_connections import is_ended
from tests.weave_py.policy.test_running_connections import DB, FRONT, Document, Path, Rules, Scene
from tests.weave_py.shared.kube_api.resources import CLUSTER_POLICIES
from weave_py.policy.kernel import flows

pytestmark = pytest.mark.release
scene = test_ended_connections.scene
_TIMEOUT_S = 30
_QUEUE, _PORT = 99, 9999


def add_queue_rule(target: nf.Expression) -> None:
    with Transaction("holder") as change:
        change.ensure_table()
        change.add_chain("hold", Hook.OUTPUT)
        change.add_rule("hold", nf.source_port(nf.TransportProtocol.UDP, _PORT), target)


@contextlib.contextmanager
def hold_packet(scene: Scene) -> Iterator[None]:
    """Queue a datagram on n1, and check that it is delivered after the block."""
    try:
        scene.place.on_host("n1", lambda: add_queue_rule(nf.queue(_QUEUE)))
    except NftError:
        scene.place.on_host("n1", lambda: add_queue_rule(nf.xt_queue(_QUEUE)))
    queue = scene.place.on_host("n1", lambda: PacketQueue.bind(_QUEUE))
    with contextlib.closing(queue), socket_in(scene.place.hosts["n1"], socket.SOCK_DGRAM) as sock:
        queue.set_length(1)
        sock.bind(("127.0.0.1", _PORT))
        sock.sendto(b"held", sock.getsockname())
        (held,) = queue.read_packets(1)
        yield
        queue.accept_through(held.packet_id)
        assert select.select([sock], [], [], _TIMEOUT_S)[0], "the packet was dropped"


def test_queued_packet_survives_the_end_and_the_release_of_connections(scene: Scene) -> None:
    connection = scene.connect(Path(FRONT, DB, DB))
    with hold_packet(scene):
        scene.change(Rules([]))
        connection.await_end()
        spec: Document = {"podSelector": {}, "ingress": [{}], "egress": [{}]}
        scene.api.objects.put("networkpolicies", {"metadata": {"namespace": "shop", "name": "open"}, "spec": spec})
        wait_until("no connection is ended", lambda: not scene.place.on_host("n1", flows.list_ended), _TIMEOUT_S)
    assert connection.passes_reply(_TIMEOUT_S)


def test_queued_packet_survives_the_end_of_a_base_chain(scene: Scene) -> None:
    objects, daemon = scene.api.objects, scene.daemons[0]
    objects.install(CLUSTER_POLICIES)
    daemon.stop()
    daemon.start()

    def has_rules() -> bool:
        return "Admin/nodes" in nft(scene.place, "list table inet weave_npc")

    def has_chain() -> bool:
        return "chain to-node" in nft(scene.place, "list chains inet")

    with hold_packet(scene):
        for _ in range(2):
            objects.put(CLUSTER_POLICIES.plural, cluster_policy("nodes", egress("Deny", ALL_NODES)))
            wait_until("the policy is in force", has_rules, _TIMEOUT_S)
            assert not daemon.ask({"ask": "check"})["answer"]
            objects.remove(CLUSTER_POLICIES.plural, "nodes")
            wait_until("its rules are gone", lambda: not has_rules(), _TIMEOUT_S)
            assert has_chain() and not daemon.ask({"ask": "check"})["answer"]
    objects.remove("networkpolicies", "all", "shop")
    wait_until("the empty chain is gone", lambda: not has_chain(), _TIMEOUT_S)
    assert not daemon.ask({"ask": "check"})["answer"] and not daemon.status()["repairs"]


@pytest.mark.parametrize(
    "damage",
    [
        "add table inet {0} {{ flags dormant; }}",
        "add chain inet {0} foreign",
        "delete table inet {0}; table inet {0} {{ chain ended {{ type filter hook input priority 0; }}; }}",
    ],
    ids=["dormant", "foreign chain", "other hook"],
)
def test_damaged_table_of_ended_connections_is_replaced(scene: Scene, damage: str) -> None:
    connection = scene.connect(Path(FRONT, DB, DB))
    nft(scene.place, damage.format(flows.TABLE))
    scene.change(Rules([]))
    assert is_ended(scene, "n1") and "foreign" not in nft(scene.place, "list chains inet")
    connection.await_end()
