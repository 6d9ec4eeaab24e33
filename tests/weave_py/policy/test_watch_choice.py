"""When a node watches all pods, and which single nodes it watches otherwise."""

from random import Random

import pytest

from mesh.session.signatures import PrivateKey
from weave_py.policy.model.objects import Carrier, Describer, Node
from weave_py.policy.model.publications import Publication, Publications
from weave_py.policy.timing import TIMING
from weave_py.policy.watch_choice import MAX_NODE_WATCHES, WatchChoice

SETTLED, DELAY = TIMING.mesh_settles_after, TIMING.full_watch_delay
SIZE = 300
KEY = PrivateKey(bytes(32))
SPREAD = Random(1).random() * TIMING.full_watch_spread * SIZE


class Cluster:
    """The view of the node n1."""

    def __init__(self, size=SIZE, **fields):
        self.publications = Publications()
        for number in range(1, size + 1):
            self.put_node(number, **fields)
            self.describe(number)
        self.restart()

    def restart(self):
        self.choice = WatchChoice(self.publications, "n1", 256, Random(1))

    def put_node(self, number, **fields):
        fields = {"carrier": Carrier.MESH, "describer": Describer(number, KEY.public.hex()), **fields}
        self.publications.put_node(Node(f"n{number}", {}, frozenset(), frozenset(), "boot", **fields))

    def describe(self, number, is_signed=True):
        sent = Publication(f"n{number}", "boot", 1)
        sent = sent.add_signature(KEY.sign) if is_signed else sent
        self.publications.apply_changes(number, sent.encode_changes(Publication()))

    def choose(self, *times, **state):
        for now in times:
            self.choice.update(now, **{"is_sparse": True, "has_all": False, "is_starting": False, **state})
        return None if self.choice.wants_all else self.choice.nodes


def test_cluster_is_large_above_256_nodes_until_192():
    assert [Cluster(size, describer=None).publications.is_large(256) for size in (256, 257)] == [False, True]
    cluster = Cluster(200, describer=None)
    cluster.put_node(2)
    assert not cluster.publications.is_large(256)
    cluster = Cluster(193)
    assert cluster.choose(0) == set()
    cluster.publications.delete_node("n2")
    assert cluster.choose(0) is None and cluster.choose(1, 1 + DELAY) is None


def test_silent_node_is_watched_unless_it_only_restarts():
    cluster = Cluster()
    cluster.describe(2, is_signed=False)
    assert cluster.choose(0, SETTLED - 1) == set() and cluster.choose(SETTLED) == {"n2"}
    cluster.describe(2)
    assert cluster.choose(SETTLED, differing=["n2"]) == {"n2"} and cluster.choose(SETTLED) == set()


def test_many_silent_nodes_resume_the_watch_of_all_pods_sooner_at_the_start_and_later_after_an_outage():
    cluster = Cluster()
    cluster.publications.forget_peers()
    assert cluster.choose(0, SETTLED) == set()
    cluster.choice.restart_delays(999)
    assert cluster.choose(1000, 1000 + SETTLED) == set()
    assert cluster.choose(999 + TIMING.outage_settles_after, is_starting=True) is None


def test_nodes_that_return_late_from_an_outage_of_the_api_server_get_no_watch():
    cluster = Cluster()
    cluster.describe(2, is_signed=False)
    cluster.choice.restart_delays(0)
    assert cluster.choose(1, 40) == set() and cluster.choose(TIMING.outage_settles_after) == {"n2"}


def test_older_node_is_watched_at_once_and_all_pods_after_a_random_delay():
    cluster = Cluster()
    cluster.put_node(2, describer=None)
    assert cluster.choose(0, SPREAD - 0.1) == {"n2"} and cluster.choose(SPREAD + 0.1) is None
    cluster.restart()
    assert cluster.choose(100, 100 + DELAY, has_all=True) is None
    cluster.put_node(2)
    cluster.describe(3, is_signed=False)
    assert cluster.choose(200, 199 + DELAY, has_all=True) is None
    assert cluster.choose(200 + DELAY, has_all=True) == {"n3"}


def test_all_pods_are_watched_while_the_mesh_is_not_sparse():
    cluster = Cluster()
    assert cluster.choose(0, SETTLED - 1, is_sparse=False) == cluster.choose(SETTLED) == set()
    assert cluster.choose(20, 20 + SETTLED, is_sparse=False) is None
    assert cluster.choose(100, 100 + DELAY, is_sparse=False) is None


@pytest.mark.parametrize("fields", [{}, {"is_ready": False}, {"is_ready": False, "carrier": Carrier.NONE}])
def test_many_silent_nodes_resume_the_watch_of_all_pods_only_if_they_are_ready(fields):
    cluster = Cluster()
    for number in range(2, MAX_NODE_WATCHES + 3):
        cluster.publications.apply_changes(number, {"": ""})
        cluster.put_node(number, **fields)
    assert cluster.choose(0, SETTLED, SETTLED + DELAY) == set()
    assert cluster.choose(SETTLED + DELAY + SPREAD + 0.1) == (set() if fields else None)


def test_starting_node_awaits_descriptions_and_watches_failed_nodes_at_once():
    cluster = Cluster(0)
    for number in range(1, SIZE + 1):
        cluster.put_node(number, is_ready=number != 2)
    cluster.restart()
    assert cluster.choose(0, is_starting=True) == {"n2"} and len(cluster.choice.list_awaited_nodes()) == SIZE - 1
    for number in range(3, SIZE + 1):
        cluster.describe(number)
    assert cluster.choice.list_awaited_nodes() == {"n2"}
