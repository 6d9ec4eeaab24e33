"""Which owners a node believes, when another one's publications come through the mesh and through its Node."""

import asyncio
import math
from unittest.mock import AsyncMock, Mock

import pytest

from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName
from mesh.gossip.replication import Update, Updates, Version
from mesh.overlay.owners import OwnerCodec, OwnerTable
from tests.weave_py.npc.models import apply_object
from tests.weave_py.npc.test_model import ADDRESS, a_pod, owner, publish
from weave_py.npc.model.cluster import Model
from weave_py.npc.model.objects import Carrier, Node, PodAddresses, format_pod_addresses_annotation
from weave_py.npc.model.publications import Publication
from weave_py.npc.publication import AddressPublisher

PEER = PeerName(2)
IN_MESH = '{"boot":"now","mesh":true}'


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
        rows = Publication("n1", boot, version, pods).encode_changes(previous or {})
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


def test_annotation_of_0_3_0_overrides_the_mesh_until_the_next_upgrade():
    node = Receiver()
    node.receive(2, give_to("a"))
    publish(node.model, '{"boot":"now","pods":{"shop/b":["b","10.32.0.5"]}}')
    node.receive(3, give_to("a"))
    assert owner(node.model) == "b"
    publish(node.model, IN_MESH)
    assert owner(node.model) == "a"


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


def make_publisher(has_policies=True):
    """It has a router and a settled mesh."""
    model, client = Model(), AsyncMock()
    publish(model, IN_MESH)
    own = Node("n1", {}, frozenset(), frozenset(), "now", carrier=Carrier.MESH)
    controller = Mock(model=model, own_node=own, pod_addresses=give_to("b"), has_policies=has_policies, network=None)
    publisher = AddressPublisher(client, controller, Mock())
    publisher._set_router(Mock(is_closing=lambda: False))
    publisher._mesh_settles_at = 0.0
    return publisher, controller, client


@pytest.mark.parametrize("has_policies", [False, True])
@pytest.mark.parametrize("cause", ["none", "0.3.0", "other without router", "no router", "departure", "stale status"])
async def test_node_lists_its_pods_only_while_another_may_miss_them(cause, has_policies):
    publisher, controller, client = make_publisher(has_policies)
    model, pods = controller.model, controller.pod_addresses
    others = {"0.3.0": '{"boot":"now","pods":{}}', "other without router": '{"boot":"now","mesh":false}'}
    publish(model, others.get(cause, IN_MESH), "n2")
    if cause == "stale status":
        apply_object(model, "Pod", a_pod("a"))
        pods["shop", "a"] = PodAddresses("a", (), (ADDRESS,))
    if cause == "no router":
        publisher._set_router(None)
    publisher._router_due_at, publisher._mesh_settles_at = math.inf, math.inf if cause == "departure" else 0.0
    await publisher._follow_commit()
    await publisher._write_annotation()
    is_needed = cause == "0.3.0" or (has_policies and cause != "none")
    assert ["shop/b" in str(call) for call in client.patch.call_args_list] == [True] * is_needed


@pytest.mark.parametrize(
    ("owners", "has_policies", "waits"),
    [("ab", True, True), ("abb", True, True), ("bb", True, False), ("ab", False, False)],
)
async def test_only_an_heir_under_a_policy_waits_for_the_annotation(owners, has_policies, waits):
    publisher, controller, client = make_publisher(has_policies)
    for name in owners:
        publisher._mesh_settles_at = 0.0
        for pods in ({}, give_to(name)):
            controller.pod_addresses = pods
            await publisher._follow_commit()
    writing = asyncio.create_task(publisher.run())
    await publisher.wait_until_replaced(("shop", "b"), [ADDRESS])
    writing.cancel()
    assert ["shop/b" in str(call) for call in client.patch.call_args_list] == [True] * waits


@pytest.mark.parametrize("carrier", [Carrier.LEGACY, Carrier.ANNOTATION])
async def test_node_causes_writes_only_once_it_is_ready(carrier):
    publisher, controller, client = make_publisher()
    for is_ready in (False, True):
        controller.model.put_node(Node("n2", {}, frozenset(), frozenset(), carrier=carrier, is_ready=is_ready))
        await publisher._follow_commit()
        await publisher._write_annotation()
        assert client.patch.called == is_ready


@pytest.mark.parametrize("has_table", [False, True])
async def test_first_commit_awaits_other_nodes_only_to_protect_a_previous_table(has_table):
    _, controller, _ = make_publisher()
    publish(controller.model, IN_MESH, "n2")
    controller.table.exists.return_value = has_table
    waiting = asyncio.create_task(controller.before_first_commit())
    await asyncio.sleep(0)
    assert waiting.done() != has_table
    waiting.cancel()
