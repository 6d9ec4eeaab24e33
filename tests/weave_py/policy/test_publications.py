"""Which owners a node believes, when another one's publications come through the mesh and through its Node."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName
from mesh.gossip.replication import Update, Updates, Version
from mesh.overlay.owners import OwnerCodec, OwnerTable
from tests.weave_py.policy.models import apply_object
from tests.weave_py.policy.test_model import ADDRESS, a_pod, owner, publish
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Carrier, Node, PodAddresses, format_pod_addresses_annotation
from weave_py.policy.model.publications import Publication
from weave_py.policy.publication import Annotation, PublicationState
from weave_py.policy.publisher import AddressPublisher
from weave_py.policy.timing import TIMING

PEER = PeerName(2)
IN_MESH = '{"boot":"now","mesh":true}'
WITHOUT_ROUTER = '{"boot":"now","mesh":false}'
SETTLED = TIMING.mesh_settles_after


def give_to(name):
    return {("shop", name): PodAddresses(name, (ADDRESS,))}


class Receiver:
    def __init__(self):
        self.model = Model()
        self.table = OwnerTable(self.model.apply_publication)
        for name in "ab":
            apply_object(self.model, "Pod", a_pod(name, ""))
        publish(self.model, IN_MESH)

    def receive(self, version, pods, previous=None, boot="now", peer=PEER):
        rows = Publication("n1", boot, version, pods).encode_changes(Publication(pods=previous or {}))
        message = OwnerCodec().encode(Updates([Update(Version(peer, 7, 2), int(bool(previous)), rows)]))
        self.table.apply(*OwnerCodec().decode(peer, message).updates)
        return message


@pytest.mark.parametrize(("annotated", "expected"), [(1, "a"), (3, "b")])
def test_newer_copy_counts_in_any_order_and_outlasts_both_carriers(annotated, expected):
    node = Receiver()
    node.receive(2, give_to("a"))
    publish(node.model, format_pod_addresses_annotation(give_to("b"), "now", Carrier.MESH, annotated))
    assert owner(node.model) == expected
    node.table.drop(PEER)
    publish(node.model, IN_MESH)
    assert owner(node.model) == expected
    node.receive(2, give_to("a"))
    assert owner(node.model) == expected


def test_node_is_awaited_until_a_publication_of_its_present_boot_arrives():
    node = Receiver()
    node.receive(9, give_to("b"), boot="other", peer=PeerName(3))
    assert (owner(node.model), node.model.publications.list_awaited_nodes()) == (None, ["n1"])
    node.receive(1, give_to("a"))
    assert (owner(node.model), node.model.publications.list_awaited_nodes()) == ("a", [])


def test_ended_pod_does_not_regain_its_address_while_its_deletion_is_on_the_way():
    node = Receiver()
    apply_object(node.model, "Pod", a_pod("a"))
    node.receive(1, {("shop", "a"): PodAddresses("a", (), (ADDRESS,))})
    node.receive(2, give_to("unknown-heir"))
    assert owner(node.model) is None


def test_address_is_unidentified_while_any_unknown_pod_has_it():
    node = Receiver()
    for version, pods in enumerate((give_to("x") | give_to("y"), give_to("y"), {})):
        node.receive(version, pods)
        assert node.model.is_unidentified(ADDRESS) == bool(pods)


@pytest.mark.parametrize("count", [1, 100])
def test_start_of_a_pod_sends_and_examines_only_that_pod(count):
    node = Receiver()
    others = {("shop", f"p{at}"): PodAddresses(f"p{at}", (bytes((10, 33, 0, at)),)) for at in range(count)}
    for _, name in others:
        apply_object(node.model, "Pod", a_pod(name, ""))
    node.receive(1, others)
    node.model.take_dirty()
    message = node.receive(2, others | give_to("a"), others)
    assert message == b'\1\4[[2,7,2,1,{"":"n1 now 2","shop/a":"a 10.32.0.5 "}]]'
    assert node.model.take_dirty().pods == {("shop", "a")}
    node.model._is_unpublished = Mock(wraps=node.model._is_unpublished)
    assert (node.model.list_unpublished_nodes(), node.model._is_unpublished.call_count) == ([], 1)


def test_row_beyond_the_limit_withdraws_its_pod():
    node = Receiver()
    node.receive(1, give_to("a"))
    node.receive(2, {("shop", "a"): PodAddresses("a" * (1 << 20), (ADDRESS,))})
    assert (owner(node.model), list(node.table.full_state(PEER))) == (None, [""])


@pytest.mark.parametrize("body", [b"", b"7", b"[[2,7,1,0]]", b"[[2,-7,1,0,{}]]", b'[[2,7,1,0,{"":1}]]'])
def test_malformed_update_is_refused(body):
    with pytest.raises(ProtocolError, match="invalid update"):
        OwnerCodec().decode(PEER, b"\1\4" + body)


def make_cluster(has_policies=True):
    model = Model()
    publish(model, IN_MESH)
    own = Node("n1", {}, frozenset(), frozenset(), "now", carrier=Carrier.MESH)
    return Mock(model=model, own_node=own, pod_addresses={}, has_policies=has_policies, expects_router=True)


def connect_router(cluster):
    """Return the state of a node without pods, whose mesh has settled at SETTLED."""
    state = PublicationState(cluster, 0.0)
    state.on_router_connected(0.0)
    commit(state, {}, SETTLED)
    return state


def commit(state, pods, now):
    state.on_commit(pods, now)
    return state.take_changes(now)


def test_carrier_follows_the_router_after_a_delay():
    state = PublicationState(make_cluster(has_policies=False), 0.0)
    commit(state, {}, 1.0)
    absent = TIMING.router_absent_after
    assert (state.plan_write(absent - 1), state.find_deadline(1.0)) == (None, absent)
    assert state.plan_write(absent) == Annotation(Carrier.ANNOTATION, None)
    state.on_written(state.plan_write(absent))
    state.on_router_connected(100.0)
    assert state.plan_write(100.0) == Annotation(Carrier.MESH, None)
    state.on_written(state.plan_write(100.0))
    state.on_router_lost(200.0)
    assert state.plan_write(200.0 + absent - 1) is None
    assert state.plan_write(200.0 + absent) == Annotation(Carrier.ANNOTATION, None)


def test_node_on_another_plugins_network_awaits_no_router():
    cluster = make_cluster(has_policies=False)
    cluster.expects_router = False
    state = PublicationState(cluster, 0.0)
    commit(state, {}, 0.0)
    assert state.plan_write(0.0) == Annotation(Carrier.ANNOTATION, None)


def test_router_gets_each_change_once_and_everything_after_a_reconnection():
    state = connect_router(make_cluster())
    assert commit(state, give_to("a"), SETTLED) == {"": f"n1 now {state.own.version}", "shop/a": "a 10.32.0.5 "}
    assert commit(state, give_to("a"), SETTLED + 1) is None
    state.on_router_lost(SETTLED + 2)
    assert state.take_changes(SETTLED + 2) is None
    state.on_router_connected(SETTLED + 3)
    assert "shop/a" in state.take_changes(SETTLED + 3)


@pytest.mark.parametrize("has_policies", [False, True])
@pytest.mark.parametrize("cause", ["none", "other without router", "no router", "new router", "departure"])
def test_node_lists_its_pods_only_while_another_may_miss_them(cause, has_policies):
    state = connect_router(cluster := make_cluster(has_policies))
    publish(cluster.model, WITHOUT_ROUTER if cause == "other without router" else IN_MESH, "n2")
    if cause in ("no router", "new router"):
        state.on_router_lost(SETTLED)
    if cause == "new router":
        state.on_router_connected(SETTLED)
    if cause == "departure":
        state.on_peer_left(SETTLED)
    commit(state, give_to("b"), SETTLED + 1)
    is_needed = has_policies and cause != "none"
    assert state.plan_write(SETTLED + 1) == (Annotation(Carrier.MESH, give_to("b")) if is_needed else None)


def test_list_of_pods_is_withdrawn_when_the_mesh_has_settled():
    state = connect_router(make_cluster())
    state.on_peer_left(SETTLED)
    commit(state, give_to("b"), SETTLED)
    state.on_written(state.plan_write(SETTLED))
    assert state.plan_write(SETTLED) is None
    settled = state.find_deadline(SETTLED)
    state.take_changes(settled)
    assert (settled, state.plan_write(settled)) == (2 * SETTLED, Annotation(Carrier.MESH, None))


@pytest.mark.parametrize(
    ("owners", "has_policies", "waits"),
    [("ab", True, True), ("abb", True, True), ("bb", True, False), ("ab", False, False)],
)
def test_only_an_heir_under_a_policy_waits_for_the_annotation(owners, has_policies, waits):
    state = connect_router(make_cluster(has_policies))
    for number, name in enumerate(owners, 2):
        for pods in ({}, give_to(name)):
            commit(state, pods, now := number * SETTLED)
    assert (not state.is_published(now) and state.may_be_mistaken(("shop", "b"), [ADDRESS])) == waits


def test_node_causes_writes_only_once_it_is_ready():
    state = connect_router(cluster := make_cluster())
    for is_ready in (False, True):
        cluster.model.put_node(Node("n2", {}, frozenset(), frozenset(), carrier=Carrier.ANNOTATION, is_ready=is_ready))
        assert (state.plan_write(SETTLED) is not None) == is_ready


async def test_waiting_pod_starts_once_the_annotation_lists_it():
    controller, client = make_cluster(), AsyncMock()
    controller.after_commit, controller.pod_addresses = [], give_to("b")
    publisher = AddressPublisher(client, controller, Mock())
    await controller.after_commit[0]()
    writing = asyncio.create_task(publisher.run())
    await publisher.wait_until_replaced(("shop", "b"), [ADDRESS])
    writing.cancel()
    assert ["shop/b" in str(call) for call in client.patch.call_args_list] == [True]


@pytest.mark.parametrize("has_table", [False, True])
async def test_first_commit_awaits_other_nodes_only_to_protect_a_previous_table(has_table):
    publisher = AddressPublisher(AsyncMock(), controller := make_cluster(), Mock())
    publish(controller.model, IN_MESH, "n2")
    controller.table.exists.return_value = has_table
    waiting = asyncio.create_task(publisher.await_other_nodes())
    await asyncio.sleep(0)
    assert waiting.done() != has_table
    waiting.cancel()


@pytest.mark.parametrize("other", [WITHOUT_ROUTER, '{"boot":"now","mesh":false,"describer":[2,"k"]}'])
def test_absent_router_causes_no_write_once_all_nodes_describe_their_pods(other):
    state = connect_router(cluster := make_cluster())
    state.peer, state.public_key = 1, "k"
    publish(cluster.model, '{"boot":"now","mesh":true,"describer":[1,"k"]}')
    publish(cluster.model, other, "n2")
    state.on_commit(give_to("b"), SETTLED, {})
    state.on_peer_left(SETTLED)
    state.take_changes(SETTLED)
    assert state.plan_write(SETTLED) == (Carrier.MESH, give_to("b") if other == WITHOUT_ROUTER else None, (1, "k"))
