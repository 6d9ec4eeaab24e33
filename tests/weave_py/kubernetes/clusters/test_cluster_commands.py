"""The steps of `kubectl weave cluster`, on the Secrets of simulated gateways."""

import io
import json
import os
from dataclasses import replace

import pytest
import yaml

from tests.kube_nodes import MANIFEST
from tests.weave_py.kubernetes.clusters.simulation import Cluster, Clusters, parse_networks
from tests.weave_py.kubernetes.clusters.test_aliases import define_node
from tests.weave_py.shared.kube_api.api_server import serving
from weave_py.kubernetes.clusters.commands.changes import ChangePlan, build_token, plan_change, plan_declaration
from weave_py.kubernetes.clusters.commands.outcome import judge_status
from weave_py.kubernetes.clusters.commands.request import parse_request
from weave_py.kubernetes.clusters.names import ClusterError
from weave_py.kubernetes.clusters.secret import ClusterSettings, encode_members, encode_settings, read_settings
from weave_py.kubernetes.clusters.state import (
    ClusterSetStatus,
    ClusterStatus,
    Exports,
    GatewayProblem,
    State,
    encode_status,
)
from weave_py.kubernetes.clusters.token import Token, decode_token, encode_token
from weave_py.kubernetes.node.plugin import run_plugin_step
from weave_py.shared.arguments.parser import UsageError
from weave_py.shared.kube_api.resource import REFUSED_ALIASES, Object

PODS = parse_networks("10.32.0.0/12")
TOKEN = encode_token(Token(b"another!", bytes(range(32)), "west", ("192.0.2.7:30783",), b"k" * 32))
INSTALLATION = [
    next(item for item in yaml.safe_load_all(MANIFEST.read_text()) if item["kind"] == "DaemonSet"),
    define_node("n1", "192.168.1.11"),
    {"kind": "Service", "metadata": {"name": "kubernetes"}, "spec": {"clusterIP": "10.96.0.1"}},
]
SETTINGS = ClusterSettings("east", bytes(32), bytes(8), bytes(32), PODS, inviter="west", revision=2)
EAST = ClusterStatus("east", State.MEMBER, parse_networks("248.16.0.0/12"), Exports(1, 2))
WEST = ClusterStatus("west", State.CONNECTED, parse_networks("248.0.0.0/12 fd01::/108"))
STATUS = ClusterSetStatus(EAST, (WEST,), "gateway-1", revision=2)


def format_input(line: str, *objects: Object) -> str:
    return "".join(f"{part}\0" for part in (json.dumps({"items": objects}), *line.split(" ")))


def plan(line: str, *objects: Object) -> ChangePlan | None:
    return plan_change(parse_request(format_input(line, *INSTALLATION, *objects)), lambda: PODS, os.urandom)


def plan_settings(line: str, *objects: Object) -> ClusterSettings:
    planned = plan(line, *objects)
    assert planned is not None and planned.is_complete
    return read_settings(planned.objects[0])


def define_object(kind: str, **keys: str) -> Object:
    return {"kind": kind, "metadata": {"name": "weave-clusters", "resourceVersion": "7", "uid": "uid"}, "data": keys}


def export_secret(cluster: Cluster) -> Object:
    stored = cluster.roster.build_stored()
    return define_object("Secret", settings=encode_settings(cluster.settings), members=encode_members(stored))


def define_service(kind: str = "NodePort", **ingress: str) -> Object:
    spec = {"type": kind, "ports": [{"port": 7783, "nodePort": 31000}]}
    status = {"loadBalancer": {"ingress": [ingress] if ingress else []}}
    return {"kind": "Service", "metadata": {"name": "weave-gateway"}, "spec": spec, "status": status}


def run_step(step: str, text: str, monkeypatch: pytest.MonkeyPatch) -> int:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
    return run_plugin_step(["cluster", step])


@pytest.fixture(scope="module")
def mesh() -> dict[str, Cluster]:
    """Two members, one refused cluster with a member's name, and one that was removed."""
    world = Clusters()
    west, east, removed = world.start_star("west", "east", "old")
    west.remove(removed)
    world.run(2)
    refused = world.add("east", west.invite())
    world.run(2)
    return {"west": west, "east": east, "refused": refused, "removed": removed}


def test_first_invitation_waits_for_the_node_port_and_keeps_its_identity() -> None:
    first = plan("invite --name west")
    assert first is not None and not first.is_complete
    secret = define_object("Secret", **first.objects[0]["data"])
    settings, created = plan_settings("invite --name west", secret, define_service()), read_settings(secret)
    assert replace(settings, invitations=()) == replace(
        created, addresses=("192.168.1.11:31000",), node_port=31000, follows_service=True, revision=2
    )
    assert settings.networks == parse_networks("10.96.0.0/12 192.168.1.0/24")
    assert created.private_key != plan_settings("invite --name west", define_service()).private_key


@pytest.mark.parametrize(
    ("options", "service", "addresses"),
    [
        ("--address gw.example.org --address=192.0.2.1:443", define_service(), "gw.example.org:31000 192.0.2.1:443"),
        ("--load-balancer", define_service("LoadBalancer", hostname="lb.example.org"), "lb.example.org:7783"),
    ],
)
def test_given_addresses_replace_those_of_nodes_and_stay(options: str, service: Object, addresses: str) -> None:
    settings = plan_settings(f"invite --name west {options}", service)
    again = plan_settings("invite", service, define_object("Secret", settings=encode_settings(settings)))
    assert (again.addresses, again.node_port) == (tuple(addresses.split()), 0)


def test_member_reconnects_after_an_invitation_with_an_address_that_it_does_not_reach() -> None:
    world = Clusters()
    west, east = world.start_star("west", "east")
    west.channel.apply_settings(plan_settings("invite --address 192.0.2.99:1", export_secret(west), define_service()))
    world.run(2)
    east.stop()
    east.start()
    world.run(10)
    assert (east.links, east.channel.list_addresses()) == ({"west": "connected"}, ["192.0.2.99:1"])


def test_invitation_recreates_a_deleted_service_with_its_node_port() -> None:
    settings = plan_settings("invite --name west", define_service())
    planned = plan("invite", define_object("Secret", settings=encode_settings(settings)))
    assert planned is not None
    (service,) = (
        one for one in planned.objects if (one["kind"], one["metadata"]["name"]) == ("Service", "weave-gateway")
    )
    assert {port["nodePort"] for port in service["spec"]["ports"]} == {31000}


def test_token_has_the_last_invitation_and_the_key_of_the_inviter(mesh: dict[str, Cluster]) -> None:
    west = mesh["west"]
    text, explanation = build_token(parse_request(format_input("invite", export_secret(west), define_service())))
    assert decode_token(text) == Token(
        west.settings.mesh_id, west.settings.invitations[-1].secret, "west", (west.address,), west.key
    )
    assert "port 31000 of every node" in explanation


def test_join_opens_no_port_and_puts_the_token_only_into_the_secret() -> None:
    foreign = {"kind": "CustomResourceDefinition", "metadata": {"name": "serviceexports.multicluster.x-k8s.io"}}
    planned = plan(f"join --name east {TOKEN[:30]} {TOKEN[30:]} --alias 10.64.0.0/12", foreign)
    assert planned is not None
    secret, *others = planned.objects
    settings = read_settings(secret)
    assert (settings.secret, settings.inviter_addresses) == (bytes(range(32)), ("192.0.2.7:30783",))
    assert settings.aliases == parse_networks("10.64.0.0/12")
    names = {
        kind: [item["metadata"]["name"] for item in others if item["kind"] == kind]
        for kind in ("Service", foreign["kind"])
    }
    assert list(names.values()) == [["weave-clusterset-dns"], ["serviceimports.multicluster.x-k8s.io"]]
    assert not any(
        text in json.dumps([secret["metadata"], others]) for text in (TOKEN[7:40], secret["data"]["settings"])
    )


def test_member_keeps_its_identity_with_a_new_token_and_a_removed_one_starts_over(mesh: dict[str, Cluster]) -> None:
    token = encode_token(Token(mesh["west"].settings.mesh_id, bytes(32), "west", ("192.0.2.9:1",), b"k" * 32))
    settings = plan_settings(f"join {token}", export_secret(mesh["east"]))
    assert settings.private_key == mesh["east"].settings.private_key
    assert (settings.inviter_addresses, settings.token_revision) == (("192.0.2.9:1",), settings.revision)
    refused = plan_settings(f"join --name north {token}", export_secret(mesh["refused"]))
    assert refused.private_key == mesh["refused"].settings.private_key
    assert plan(f"join --name north {token}", export_secret(mesh["removed"])) is None


def test_remove_names_all_other_clusters_of_that_name(mesh: dict[str, Cluster]) -> None:
    removed = plan_settings("remove east", export_secret(mesh["west"])).removed
    assert {name for name, one in mesh.items() if one.key in removed} == {"removed", "east", "refused"}
    assert plan_settings("remove east", export_secret(mesh["east"])).removed[1:] == (mesh["refused"].key,)


def test_leave_changes_only_the_version_of_the_secret_that_was_read(mesh: dict[str, Cluster]) -> None:
    planned = plan("leave", export_secret(mesh["east"]))
    assert planned is not None
    (secret,) = planned.objects
    assert read_settings(secret).is_leaving
    assert (secret["metadata"]["resourceVersion"], list(secret["data"])) == ("7", ["settings"])


@pytest.mark.parametrize(
    ("cluster", "line", "message"),
    [
        ("", "invite", "needs --name"),
        ("", "invite --name West", "invalid cluster name 'West'"),
        ("", f"invite --name {TOKEN}", "invalid cluster name"),
        ("", f"invite --name a --alias {TOKEN}", "invalid alias"),
        ("", f"invite --name a {TOKEN}", "cluster invite does not take"),
        ("", "invite --name a --port 70000", "--port: expected a port number"),
        ("", "invite --name a --address http://b", "invalid address"),
        ("", "invite --name a " + " ".join(f"--address=h{number}" for number in range(9)), "at most 8 addresses"),
        ("", "invite --name a --alias 10.64.0.0/16", "differs in size from the pod range 10.32.0.0/12: give a /12"),
        ("", "invite --name a --alias 10.64.0.0/12,10.80.0.0/12", "no IPv4 pod range is left"),
        ("", "invite --name a --alias fd00::/108", "no IPv6 pod range is left"),
        ("", "invite --name a --alias 127.0.0.0/12", "cannot be routed"),
        ("", "invite --name a --alias 10.96.0.0/12", "overlaps the network of Services or nodes 10.96.0.0/12"),
        ("", "invite --name a --uses 0", "--uses: expected a number of clusters, got '0'"),
        ("", "invite --name a --expires soon", "--expires: expected a duration such as 15m, got 'soon'"),
        ("", "invite --name a --accept 10.0.0.1", "invalid range '10.0.0.1'"),
        ("west", "accept", "usage: kubectl weave cluster accept <cidr>"),
        ("", "join --name a", "usage: kubectl weave cluster join"),
        ("", f"join --name a --address b {TOKEN}", "does not take '--address'"),
        ("", f"join --name west {TOKEN}", "the name west is taken by the inviting cluster"),
        ("", "remove a", "has joined no other"),
        ("refused", f"join --name a {TOKEN[:-9]}", "the token is truncated"),
        ("refused", "invite", "only a member can invite"),
        ("removed", "remove west", "only a member can remove"),
        ("east", f"join {TOKEN}", "a member of another mesh"),
        ("east", "invite --name north", "this cluster has the name east"),
        ("east", "invite --alias 10.64.0.0/12", "cannot be changed"),
        ("west", "remove west", "use 'kubectl weave cluster leave'"),
        ("west", "remove north", "there is no cluster north; the other clusters are: east"),
    ],
)
def test_bad_command_gets_one_line_without_the_token(
    mesh: dict[str, Cluster], cluster: str, line: str, message: str
) -> None:
    with pytest.raises((ClusterError, UsageError)) as error:
        plan(line, *([export_secret(mesh[cluster])] if cluster else []))
    assert message in str(error.value) and TOKEN[24:30] not in str(error.value)


def test_damaged_secret_names_the_way_out() -> None:
    with pytest.raises(ClusterError, match="is not a JSON object; 'kubectl weave cluster leave' deletes"):
        plan("invite", define_object("Secret", settings="eA=="))


def test_join_in_the_inviting_cluster_itself_is_refused() -> None:
    west = Clusters().add("west")
    with pytest.raises(ClusterError, match="run join in the other one"):
        plan(f"join --name east {encode_token(west.invite())}", export_secret(west))


@pytest.mark.parametrize(
    ("line", "status", "text", "is_final"),
    [
        ("invite", None, "no gateway has acted", False),
        ("remove north", replace(STATUS, revision=1), "no gateway has acted", False),
        ("join t", replace(STATUS, others=(replace(WEST, state=State.UNREACHABLE),)), "is not up yet", False),
        (
            "join t",
            replace(STATUS, local=replace(EAST, problem=GatewayProblem("wrong-token", "why", "do"))),
            "why: do",
            True,
        ),
    ],
)
def test_command_fails_at_a_lasting_problem_or_else_at_its_timeout(
    line: str, status: ClusterSetStatus | None, text: str, is_final: bool
) -> None:
    outcome = judge_status(parse_request(format_input(line)), SETTINGS, status)
    (error,) = outcome.errors
    assert outcome.has_failed and text in error and (outcome.patience < 60) == is_final


def test_join_fails_with_the_remedy_if_an_alias_is_not_accepted() -> None:
    west = ClusterStatus("west", State.REFUSED, problem=GatewayProblem("alias-not-accepted", "why", "do"))
    outcome = judge_status(parse_request(format_input("join t")), SETTINGS, replace(STATUS, others=(west,)))
    assert outcome.has_failed and outcome.errors == ("kubectl weave: why: do",)


@pytest.mark.parametrize("line", ["revoke", "remove north"])
def test_command_prints_what_remains_and_fails_in_a_copy(line: str) -> None:
    request = parse_request(format_input(line))
    assert "west     connected" in judge_status(request, SETTINGS, STATUS).output
    copy = ClusterStatus("east", State.REFUSED, problem=GatewayProblem("copy", "why", "do"))
    assert judge_status(request, SETTINGS, replace(STATUS, local=copy)).has_failed


def test_removal_warns_of_members_that_may_have_missed_it() -> None:
    status = replace(STATUS, others=(replace(WEST, state=State.UNREACHABLE),))
    outcome = judge_status(parse_request(format_input("remove north")), SETTINGS, status)
    assert not outcome.has_failed and "it accepts north until it connects again" in outcome.errors[0]


def test_join_waits_for_the_right_to_read_the_config_map_and_prints_the_table(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with serving() as server:
        monkeypatch.setenv("WEAVE_KUBE_API", server.url)
        metadata = {"name": "weave-clusters", "namespace": "kube-system"}
        server.objects.put("configmaps", {"metadata": metadata, "data": {"status": encode_status(STATUS)}})
        server.fail(403, times=2)
        text = format_input(f"join {TOKEN}", define_object("Secret", settings=encode_settings(SETTINGS)))
        assert run_step("await", text, monkeypatch) == 0
    assert capsys.readouterr().out.splitlines() == [
        "CLUSTER  LINK                  ALIAS                    EXPORTS",
        "east     this cluster: member  248.16.0.0/12            1 Service, 2 endpoints",
        "west     connected             248.0.0.0/12,fd01::/108  0 Services, 0 endpoints",
    ]


def test_join_fails_if_a_node_refuses_the_alias(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with serving() as server:
        monkeypatch.setenv("WEAVE_KUBE_API", server.url)
        metadata = {"name": "weave-clusters", "namespace": "kube-system"}
        server.objects.put("configmaps", {"metadata": metadata, "data": {"status": encode_status(STATUS)}})
        server.objects.put("nodes", {"metadata": {"name": "n3", "annotations": {REFUSED_ALIASES: "fd01::/108"}}})
        text = format_input(f"join --timeout=0 {TOKEN}", define_object("Secret", settings=encode_settings(SETTINGS)))
        assert run_step("await", text, monkeypatch) == 1
    assert "the alias fd01::/108 overlaps a network of n3" in capsys.readouterr().err


def test_status_fails_if_the_gateway_that_wrote_it_is_gone(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    config_map = define_object("ConfigMap", status=encode_status(STATUS))
    pod = {"kind": "Pod", "metadata": {"name": "gateway-1"}, "status": {"containerStatuses": [{"ready": True}]}}
    assert run_step("status", format_input("status --json", config_map, pod), monkeypatch) == 0
    assert json.loads(capsys.readouterr().out)["others"][0]["state"] == "connected"
    blamed = replace(WEST, problem=GatewayProblem("unreachable", "no gateway of west is connected", "remove it"))
    config_map = define_object("ConfigMap", status=encode_status(replace(STATUS, others=(blamed,))))
    assert run_step("status", format_input("status", config_map), monkeypatch) == 1
    assert capsys.readouterr().out.splitlines()[-1].startswith("east: no gateway is active")


def test_status_names_the_remedy_for_an_interrupted_leave(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    config_map = define_object("ConfigMap", status=encode_status(ClusterSetStatus(ClusterStatus("east", State.LEFT))))
    assert run_step("status", format_input("status", config_map), monkeypatch) == 1
    assert capsys.readouterr().out.endswith("repeat 'kubectl weave cluster leave'\n")


def test_invitation_has_the_current_address_of_the_load_balancer() -> None:
    first = plan_settings("invite --name west --load-balancer", define_service("LoadBalancer", ip="192.0.2.1"))
    secret = define_object("Secret", settings=encode_settings(first))
    assert plan_settings("invite", define_service("LoadBalancer", ip="192.0.2.2"), secret).addresses == (
        "192.0.2.2:7783",
    )


def test_invitation_has_only_the_nodes_of_the_replicas_if_no_other_answers() -> None:
    service, nodes = define_service(), [define_node(f"n{number}", f"192.0.2.{number}") for number in range(2, 6)]
    service["spec"]["externalTrafficPolicy"] = "Local"
    replicas = {"kind": "EndpointSlice", "endpoints": [{"nodeName": "n5"}]}
    assert plan_settings("invite --name west", service, *nodes, replicas).addresses == ("192.0.2.5:31000",)


def declare(line: str, *objects: Object) -> ClusterSettings:
    return plan_declaration(parse_request(format_input(line, *INSTALLATION, *objects)), lambda: PODS, os.urandom)


@pytest.mark.parametrize("line", ["invite --name west", "invite --name west --address gw", f"join --name east {TOKEN}"])
def test_declaration_is_idempotent_and_has_exactly_its_ranges(line: str) -> None:
    first = declare(f"{line} --accept 10.64.0.0/12", define_object("Secret"), define_service())
    again = declare(line, define_object("Secret", settings=encode_settings(first)), define_service())
    assert first.accepted and first.follows_service != bool(first.addresses)
    assert again == replace(first, accepted=(), revision=2)


def test_declaration_gives_a_removed_cluster_a_new_key_but_never_a_member(mesh: dict[str, Cluster]) -> None:
    removed = mesh["removed"]
    assert declare(f"join --name old {TOKEN}", export_secret(removed)).private_key != removed.settings.private_key
    for line in (f"join --name east {TOKEN}", "invite --name north"):
        with pytest.raises(ClusterError, match="leave' first"):
            declare(line, export_secret(mesh["east"]))


def test_declaration_uses_a_token_that_arrived_before_the_news_of_the_removal() -> None:
    world = Clusters()
    west, east = world.start_star("west", "east")
    east.stop()
    west.remove(east)
    line = f"join --name east {encode_token(west.invite())}"
    east.settings = declare(line, export_secret(east))
    east.start()
    world.run(5)
    successor = world.restore(declare(line, export_secret(east)), None)
    world.run(5)
    assert (successor.links, west.links) == ({"west": "connected"}, {"east": "connected"})


def test_refused_declaration_with_a_new_name_and_token_leaves_no_identity_behind() -> None:
    world = Clusters()
    west, _ = world.start_star("west", "east")
    refused = world.add("east", west.invite())
    world.run(3)
    settings = declare(f"join --name north {encode_token(west.invite())}", export_secret(refused))
    assert (settings.name, settings.private_key) == ("north", refused.settings.private_key)


def test_declaration_keeps_the_key_of_a_restored_backup_although_the_token_has_changed() -> None:
    world = Clusters()
    west, east = world.start_star("west", "east")
    token, backup = encode_token(west.invite()), export_secret(east)
    backup["metadata"]["uid"] = "restored"
    assert declare(f"join --name east {token}", backup).private_key == east.settings.private_key
    assert declare(f"join --name staging {token}", backup).private_key != east.settings.private_key


def test_concurrent_invitations_print_their_own_tokens() -> None:
    west, plans = Clusters().add("west"), []
    for line in "invite --uses 1", "invite":
        west.settings = plan_settings(line, export_secret(west), define_service())
        plans.append(export_secret(west))
    requests = (
        parse_request(format_input("invite", plans[-1], define_service(), own | {"kind": "Plan"})) for own in plans
    )
    secrets = [decode_token(build_token(request)[0]).secret for request in requests]
    assert secrets == [invitation.secret for invitation in west.settings.invitations]


def test_reinstalled_cluster_is_dialled_although_its_service_was_deleted_before_its_gateway() -> None:
    world = Clusters()
    west, east = world.start_star("west", "east")
    line = f"invite --name west --address {west.address}"
    west.settings = declare(line, export_secret(west))
    west.change()
    world.run(1)
    west.stop()
    west.settings = declare(line, export_secret(west), define_service())
    west.start()
    world.run(15)
    assert east.links == {"west": "connected"}
