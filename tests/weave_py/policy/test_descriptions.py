"""What a node of a large cluster knows of other nodes' pods, and what another node can make it believe."""

from dataclasses import replace
from ipaddress import ip_address
from random import Random

import pytest

from mesh.base.names import PeerName
from mesh.gossip.replication import Replica, Update, Updates, Version
from mesh.overlay.owners import OwnerCodec, OwnerTable
from mesh.session.signatures import PrivateKey
from tests.mesh.sim import Network
from tests.weave_py.policy.models import apply_object
from tests.weave_py.policy.test_model import publish
from weave_py.policy.compiler.planner import Planner
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.descriptions import MAX_DESCRIPTIONS, describe_pod
from weave_py.policy.model.objects import (
    Carrier,
    Describer,
    PodAddresses,
    format_pod_addresses_annotation,
    make_lingering_key,
    parse_pod,
)
from weave_py.policy.model.publications import Publication

OWN = frozenset({"n1"})
DB = "shop", "db"
NOW, LATER = "2026-01-01T00:00:00Z", "2099-01-01T00:00:00Z"
KEYS = {node: PrivateKey(bytes((node,)) * 32) for node in range(1, 5)}


def pack(host):
    return ip_address(f"10.32.0.{host}").packed


def make_pod(name, node, host, app="web", uid="", created=NOW, **spec):
    metadata = {"namespace": "shop", "name": name, "uid": uid or f"{name}-{node}", "labels": {"app": app}}
    spec = {"nodeName": f"n{node}", "containers": [{"ports": [{"name": "http", "containerPort": 80}]}], **spec}
    status = {"podIP": f"10.32.0.{host}"}
    return parse_pod({"metadata": {**metadata, "creationTimestamp": created}, "spec": spec, "status": status})


def annotate(model, node, pods=None, version=0):
    describer = Describer(node, KEYS[node].public.hex())
    publish(model, format_pod_addresses_annotation(pods, "now", Carrier.MESH, version, describer), f"n{node}")


def make_publication(node, version, *pods, signer=0):
    entries = {pod.key: PodAddresses(pod.uid, pod.addresses) for pod in pods if not pod.host_network}
    described = {pod.key: describe_pod(pod, entries.get(pod.key)) for pod in pods}
    return Publication(f"n{node}", "now", version, entries, described).add_signature(KEYS[signer or node].sign)


class Receiver:
    """The node n1. The router of the node nN is the peer N."""

    def __init__(self, watched=OWN):
        self.model, self.sent = Model(), {}
        self.table = OwnerTable(self.model.apply_publication)
        self.model.set_watched_nodes(watched, {})
        self.model.set_namespace("shop", {})
        for node in (1, 2, 3):
            annotate(self.model, node)

    def receive(self, node, *pods, peer=0, edit=lambda rows: rows):
        previous = self.sent.get(peer := peer or node, Publication())
        new = self.sent[peer] = make_publication(node, previous.version + 1, *pods)
        return self.receive_rows(peer, edit(new.encode_changes(previous)))

    def receive_rows(self, peer, rows):
        self.table.apply(Update(Version(PeerName(peer), 7, 2), 1, rows))
        return rows

    def identify(self, host):
        pod = self.model.owner(pack(host))
        return pod and (pod.node, pod.labels["app"])

    def is_silent(self, node):
        return f"n{node}" in self.model.publications.silent_nodes


def test_replicas_share_a_template_on_the_wire_and_in_memory():
    node, first, second = Receiver(), make_pod("a", 2, 1), make_pod("b", 2, 2)
    template = "#e2b66c2a06d15bdcb5c9fb4a"
    assert node.receive(2, first) == {
        "": f"n2 now 1 {make_publication(2, 1, first).signature}",
        template: '[{"app":"web"},[["http",6,80]],[80],[],[],false,false]',
        "shop/a": f"a-2 10.32.0.1  {template[1:]} {NOW}",
    }
    node.model.take_dirty()
    assert node.receive(2, first, second).keys() == {"", "shop/b"}
    assert node.model.take_dirty().pods == {second.key}
    node.receive(3, make_pod("c", 3, 3))
    assert len({id(pod.labels) for pod in node.model.pods.values()}) == 1
    assert node.table.full_state(2)[template] is node.table.full_state(3)[template]
    assert node.receive(2) == {
        "": f"n2 now 3 {make_publication(2, 3).signature}",
        template: "",
        "shop/a": "",
        "shop/b": "",
    }


def test_description_has_what_explain_and_learn_read_of_a_pod():
    port = {"name": "dns", "protocol": "UDP", "containerPort": 53, "hostPort": 53, "hostIP": "10.0.0.2"}
    container = {"ports": [port, {"containerPort": 90}], "livenessProbe": {"tcpSocket": {"port": 91}}}
    node, pod = Receiver(), replace(make_pod("db", 2, 1, containers=[container], hostNetwork=True), is_static=True)
    node.receive(2, pod)
    seen = node.model.pods[DB]
    assert replace(seen, probes=pod.probes, is_described=False, lacks_sandbox=False) == pod
    assert (seen.probed_ports, node.identify(1)) == ({91}, None)


def test_address_in_a_status_yields_to_that_of_a_sandbox():
    node, stale = Receiver(), make_pod("stale", 2, 1, "stale", created=LATER)
    described = {stale.key: describe_pod(stale, None)}
    node.receive_rows(
        2, Publication("n2", "now", 1, {}, described).add_signature(KEYS[2].sign).encode_changes(Publication())
    )
    assert node.identify(1) == ("n2", "stale")
    node.receive(3, make_pod("db", 3, 1))
    assert node.identify(1) == ("n3", "web")


@pytest.mark.parametrize("seed", range(20))
def test_rules_equal_those_from_the_api_server_through_changes_of_pods_and_sources(seed):
    rng, nodes = Random(seed), (Receiver(None), Receiver(None))
    rule = {"ports": [{"port": "http"}], "to": [{"podSelector": {"matchLabels": {"app": "web"}}}]}
    spec = {
        "podSelector": {},
        "policyTypes": ["Ingress", "Egress"],
        "egress": [rule],
        "ingress": [{"from": rule["to"]}],
    }
    planners = [Planner(node.model, "n1") for node in nodes]
    objects, sandboxes = {DB: make_pod("db", 1, 250)}, {}
    for node in nodes:
        apply_object(node.model, "NetworkPolicy", {"metadata": {"namespace": "shop", "name": "web"}, "spec": spec})
        node.model.put_pod(objects[DB])
    for step in range(1, 40):
        key, action = ("shop", rng.choice("abc")), rng.choice(("start", "label", "delete", "force", "switch"))
        old, new = objects.get(key), None
        if action == "switch":
            watched = rng.choice((None, OWN, OWN | {"n2"}))
            nodes[1].model.set_watched_nodes(watched, objects)
        elif old is None:
            new = make_pod(key[1], rng.choice((2, 3)), step, rng.choice(("web", "db")), uid=f"u{step}")
        elif action == "label":
            new = replace(old, labels={"app": rng.choice(("web", "db"))})
        elif action in ("delete", "force"):
            del objects[key], sandboxes[key]
            if action == "force":
                sandboxes[make_lingering_key(key, old.uid)] = replace(old, key=make_lingering_key(key, old.uid))
        if new:
            objects[key] = sandboxes[key] = new
        for node, planner in zip(nodes, planners, strict=True):
            if key in objects:
                node.model.put_pod(objects[key])
            elif old:
                node.model.delete_pod(key, old.uid)
            for number in (2, 3):
                node.receive(number, *(pod for pod in sandboxes.values() if pod.node == f"n{number}"))
            node.model.expire_remote_pods(step, 300, 10)
            planner.update(node.model.take_dirty())
        assert [nodes[1].identify(host) for host in range(40)] == [nodes[0].identify(host) for host in range(40)]
        assert planners[1].plan == planners[0].plan


def test_pod_that_is_newer_than_the_list_keeps_its_labels_until_the_watch_reports_it():
    node, pod = Receiver(), make_pod("db", 2, 1)
    node.receive(2, pod)
    node.model.set_watched_nodes(None, {})
    assert (node.model.expire_remote_pods(0, 300, 10), node.identify(1)) == (10, ("n2", "web"))
    node.model.put_pod(pod)
    assert (node.model.expire_remote_pods(10, 300, 10), node.model.pods) == (None, {DB: pod})


def test_described_pod_lingers_no_longer_than_a_watched_one():
    node, pod = Receiver(), replace(make_pod("db", 2, 1), key=make_lingering_key(DB, "db-2"))
    node.receive(2, pod)
    assert node.model.expire_remote_pods(0, 300, 10) == 300
    node.model.expire_remote_pods(300, 300, 10)
    node.receive(2, pod, make_pod("other", 2, 2))
    assert node.identify(1) is None and node.model.is_unidentified(pack(1))


@pytest.mark.parametrize("is_first", [False, True])
def test_description_with_the_name_uid_and_address_of_a_local_pod_changes_nothing_for_it(is_first):
    node, local = Receiver(), make_pod("db", 1, 1, "db", uid="u")
    claim = make_pod("db", 2, 1, uid="u", created=LATER)
    claims = claim, replace(claim, key=make_lingering_key(DB, "u"))
    if is_first:
        node.receive(2, *claims)
        assert not node.model.admit(*DB, "u", [pack(1)])
    node.model.put_pod(local)
    assert node.model.admit(*DB, "u", [pack(1)])
    node.receive(2, *claims)
    node.receive(1, make_pod("db", 1, 1, uid="u"))
    assert node.model.pods[DB] is local and node.identify(1) == ("n1", "db")
    node.model.delete_pod(DB, "u")
    node.receive(2)
    assert node.identify(1) == ("n1", "db")


def test_pod_with_the_name_of_another_nodes_pod_waits_for_that_name():
    node = Receiver()
    node.receive(2, make_pod("db", 2, 1, "old"))
    node.receive(3, make_pod("db", 3, 2, "new", uid="db-2", created=LATER))
    assert (node.identify(1), node.identify(2), node.model.pods[DB].node) == (("n2", "old"), ("n3", "new"), "n2")
    node.receive(2)
    node.model.expire_remote_pods(0, 300, 10)
    assert [(key, pod.node) for key, pod in node.model.pods.items()] == [(DB, "n3")]
    node.receive(2, make_pod("db", 2, 1))
    node.receive(2)
    assert node.identify(2) == ("n3", "new")


def test_only_the_peer_that_a_node_names_describes_its_pods():
    node, pod = Receiver(), make_pod("db", 2, 1, "db")
    node.receive(2, pod)
    for peer in (3, 9):
        node.receive(2, make_pod("db", 2, 1), make_pod("extra", 2, 2), peer=peer)
    node.receive(4, make_pod("nodeless", 4, 3))
    node.table.drop(9)
    assert [node.identify(host) for host in (1, 2, 3)] == [("n2", "db"), None, None] and not node.is_silent(2)


@pytest.mark.parametrize(
    "fields",
    [
        {"labels": {"(unidentified)": ""}},
        {"labels": {"app": "\x1b[2J"}},
        {"labels": {"app": 7}},
        {"labels": []},
        {"tcp_ports": (65536,)},
        {"tcp_ports": (80.0,)},
        {"key": ("shop", "db@n3")},
        {"created": "Z"},
        {"uid": "\x1b"},
    ],
)
def test_node_that_signs_a_description_which_no_pod_could_have_is_silent(fields):
    node, first = Receiver(), make_pod("first", 2, 1)
    node.receive(2, first)
    node.receive(2, first, replace(make_pod("db", 2, 2), **fields))
    assert (node.is_silent(2), node.identify(1), node.identify(2)) == (True, ("n2", "web"), None)


@pytest.mark.parametrize("change", ["address", "template", "omission", "version"])
def test_rows_that_differ_from_the_signed_ones_do_not_count(change):
    node, first = Receiver(), make_pod("first", 2, 1)
    node.receive(2, first)
    old, new = {"address": (".0.2", ".0.3"), "template": ('"db"', '"admin"'), "version": ("now 2", "now 9")}.get(
        change, ("db-2", "")
    )

    def edit(rows):
        return {key: "" if old in text and not new else text.replace(old, new) for key, text in rows.items()}

    node.receive(2, first, make_pod("db", 2, 2, "db"), edit=edit)
    assert node.is_silent(2) and list(node.model.pods) == [first.key]


@pytest.mark.parametrize("copy", ["relabelled", "earlier", "present"])
def test_copy_that_another_peer_sends_in_the_name_of_a_node_neither_relabels_nor_freezes_its_pods(copy):
    network, node = Network(1), Receiver()
    tables = {1: node.table, 2: OwnerTable(lambda *_: None), 3: OwnerTable(lambda *_: None)}
    replicas = {}
    for number, table in tables.items():
        opener = network.add(number).router.open_channel
        replicas[number] = Replica("owners", opener, OwnerCodec(), table, on_ignored=table.notice_ignored)
        network.nodes[number].connect([network.nodes[other] for other in range(1, number)])
    network.clock.run(20)

    def encode(version, app, signer=0):
        return make_publication(2, version, make_pod("db", 2, 1, app), signer=signer).encode_changes(Publication())

    def publish_label(version, app):
        replicas[2].publish(tables[2].store(PeerName(2), encode(version, app), is_full=True))
        network.clock.run(2)

    publish_label(2, "guest")
    rows = {"relabelled": encode(3, "admin", 3), "earlier": encode(1, "admin"), "present": encode(2, "guest")}[copy]
    update = Update(replicas[2].version._replace(number=1 << 31), 0, rows)
    replicas[3].channel.unicast(PeerName(1), OwnerCodec().encode(Updates([update])))
    network.clock.run(2)
    assert (node.identify(1), node.is_silent(2)) == (("n2", "guest"), copy != "present")
    publish_label(4, "none")
    assert node.is_silent(2)
    repeated = update._replace(version=update.version._replace(number=update.version.number + 1))
    replicas[3].channel.unicast(PeerName(1), OwnerCodec().encode(Updates([repeated])))
    network.clock.run(2)
    assert node.is_silent(2)


def test_oversized_pod_is_described_without_the_ports_that_no_rule_needs_or_not_at_all():
    ports = [{"protocol": "UDP", "containerPort": port, "hostPort": port} for port in range(10000, 11000)]
    node = Receiver()
    node.receive(2, make_pod("db", 2, 1, containers=[{"ports": ports}]))
    assert (node.is_silent(2), node.identify(1)) == (False, ("n2", "web"))
    with pytest.raises(ValueError, match="exceed 8192 bytes"):
        describe_pod(make_pod("db", 2, 1, "x" * 9000), None)


def test_node_with_too_many_pods_is_silent():
    node, pod = Receiver(), make_pod("db", 2, 1, hostNetwork=True)
    node.receive(2, *(replace(pod, key=("shop", f"p{at}")) for at in range(MAX_DESCRIPTIONS + 1)))
    assert node.is_silent(2) and not node.model.pods


@pytest.mark.parametrize("absent", ["router", "weave-npc", "our router", "labels"])
def test_silent_node_keeps_its_pods_until_it_boots(absent):
    node = Receiver()
    node.receive(2, make_pod("db", 2, 1))
    if absent == "router":
        node.table.drop(2)
    elif absent == "weave-npc":
        node.receive_rows(2, {"": "n2 now 1"})
    elif absent == "our router":
        node.model.publications.forget_peers()
    else:
        publish(node.model, '{"boot":"now","mesh":false}', "n2")
    assert node.is_silent(2) and node.identify(1) == ("n2", "web")
    apply_object(node.model, "Node", {"metadata": {"name": "n2"}, "status": {"nodeInfo": {"bootID": "next"}}})
    assert not node.model.pods


def test_heir_in_a_newer_annotation_does_not_pass_for_the_described_pod():
    node, other = Receiver(), make_pod("other", 2, 2)
    node.receive(2, make_pod("db", 2, 1), other)
    annotate(node.model, 2, {("shop", "heir"): PodAddresses("heir", (pack(1),))}, version=2)
    assert (node.identify(1), node.identify(2)) == (None, ("n2", "web"))
    node.receive(2, make_pod("heir", 2, 1, "heir", uid="heir"), other)
    assert node.identify(1) == ("n2", "heir")
