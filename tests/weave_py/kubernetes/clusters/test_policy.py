"""The policies whose blocks include other clusters are named by the commands and the doctor."""

import asyncio
import logging
from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest

from tests.weave_py.kubernetes.clusters.test_cluster_commands import (
    SETTINGS,
    STATUS,
    TOKEN,
    define_object,
    format_input,
    run_step,
)
from tests.weave_py.policy.cases import Cluster
from tests.weave_py.policy.nodes import Nodes
from tests.weave_py.shared.kube_api.api_server import ApiServer, serving
from weave_py.kubernetes.clusters import policy
from weave_py.kubernetes.clusters.aliases import ALIAS_SPACE
from weave_py.kubernetes.clusters.commands.outcome import list_policy_warnings
from weave_py.kubernetes.clusters.commands.request import parse_request
from weave_py.kubernetes.clusters.secret import encode_settings
from weave_py.kubernetes.clusters.state import encode_status
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.policy import parse
from weave_py.policy.model.verdict import PolicyConnection, judge
from weave_py.policy.problems import describe_problems
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.resource import Object

INTERNET = {"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"]}
EVERYTHING = {"cidr": "0.0.0.0/0", "except": ["169.254.0.0/16", "10.0.0.7/32"]}


def define_policy(*blocks: Object) -> Object:
    spec = {"egress": [{"to": [{"ipBlock": block} for block in blocks]}]}
    return {"kind": "NetworkPolicy", "metadata": {"namespace": "ci", "name": "out"}, "spec": spec}


def define_cluster_policy(action: str) -> Object:
    rule = {"action": action, "to": [{"networks": ["0.0.0.0/0"]}]}
    spec = {"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "egress": [rule]}
    return {"kind": "ClusterNetworkPolicy", "metadata": {"name": "out"}, "spec": spec}


@pytest.mark.parametrize(
    ("document", "is_named"),
    [
        (define_policy(INTERNET), False),
        (define_policy(EVERYTHING), True),
        (define_policy(EVERYTHING | {"except": ["248.0.0.0/12"]}), True),
        (define_policy(EVERYTHING | {"except": ["240.0.0.0/4"]}), False),
        (define_policy(EVERYTHING, {"cidr": "248.0.0.0/6"}), False),
        (define_policy({"cidr": "248.16.0.0/12"}, {"cidr": "::/0"}), False),
        (define_cluster_policy("Accept"), True),
        (define_cluster_policy("Deny"), False),
    ],
)
def test_command_names_a_policy_that_includes_the_alias_space(document: Object, is_named: bool) -> None:
    lines = list_policy_warnings(parse_request(format_input("invite", document)), SETTINGS, None)
    assert ["/out includes other clusters: add 248.0.0.0/6" in line for line in lines] == [True] * is_named


@pytest.mark.parametrize(
    ("cidr", "count"), [("172.0.0.0/8", 1), ("172.16.0.0/12", 1), ("172.16.0.3/32", 1), ("172.32.0.0/12", 0)]
)
def test_first_invitation_names_a_policy_that_overlaps_an_accepted_range(cidr: str, count: int) -> None:
    request = parse_request(format_input("invite", define_policy({"cidr": cidr})))
    lines = list_policy_warnings(request, replace(SETTINGS, accepted=(ip_network("172.16.0.0/12"),)), None)
    assert ["ci/out" in line and "172.16.0.0/12" in line for line in lines] == [True] * count


@pytest.mark.parametrize("block", [EVERYTHING, {"cidr": "10.0.0.0/8"}])
def test_join_succeeds_and_names_the_policy_for_all_addresses_or_the_accepted_range(
    block: Object, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = replace(SETTINGS, accepted=(ip_network("10.0.0.0/8"),))
    status = replace(STATUS, others=(replace(STATUS.others[0], aliases=(ip_network("10.60.0.0/16"),)),))
    with serving() as server:
        monkeypatch.setenv("WEAVE_KUBE_API", server.url)
        metadata = {"name": "weave-clusters", "namespace": "kube-system"}
        server.objects.put("configmaps", {"metadata": metadata, "data": {"status": encode_status(status)}})
        secret = define_object("Secret", settings=encode_settings(settings))
        assert run_step("await", format_input(f"join {TOKEN}", secret, define_policy(block)), monkeypatch) == 0
    assert "An ipBlock of ci/out includes other clusters" in capsys.readouterr().err


def enforce_blocks(*blocks: Object) -> Nodes:
    peers = [{"ipBlock": block} for block in blocks]
    spec = {"ingress": [{"from": peers}], "egress": [{"to": peers}]}
    model = Model()
    Cluster({"fixture": "base", "policies": [{"metadata": {"namespace": "shop", "name": "p"}, "spec": spec}]}, model)
    return Nodes(model, "n1")


def is_allowed(nodes: Nodes, address: object) -> bool:
    """Whether shop/db and the address reach each other. Both directions, the rules and the model must agree."""
    nodes.update()
    other = ip_address(str(address)).packed
    pod = ip_address("10.32.1.3" if len(other) == 4 else "fd00:32:1::3").packed
    connections = [PolicyConnection(*ends, 6, 443) for ends in ((pod, other), (other, pod))]
    (verdict,) = {*map(nodes.passes, connections), *(judge(nodes.model, one).allowed for one in connections)}
    return verdict


def test_block_for_the_internet_includes_no_default_alias_unless_another_names_it() -> None:
    for alias in (ALIAS_SPACE[5], ALIAS_SPACE[-5]):
        assert not is_allowed(enforce_blocks(INTERNET), alias)
        assert not is_allowed(enforce_blocks(INTERNET | {"except": ["10.32.0.0/12"]}), alias)
        assert is_allowed(enforce_blocks(INTERNET, {"cidr": str(ALIAS_SPACE)}), alias)
        assert is_allowed(enforce_blocks(EVERYTHING), alias)
    assert is_allowed(enforce_blocks(INTERNET), "203.0.113.9")


async def test_block_for_the_internet_excepts_any_alias_while_its_cluster_is_joined() -> None:
    aliases = ip_network("172.20.0.0/16"), ip_network("fd77:1:2::/108")
    nodes, changed = enforce_blocks(INTERNET, {"cidr": "::/0", "except": ["fd00:32::/32"]}), asyncio.Event()
    async with ApiServer() as api, KubeClient(ApiConfig(api.url)) as client, asyncio.TaskGroup() as tasks:
        metadata = {"name": "weave-clusters", "namespace": "kube-system", "labels": {"name": "weave-gateway"}}
        api.objects.put("pods", {"metadata": metadata, "spec": {"serviceAccountName": "weave-gateway"}})
        task = tasks.create_task(policy.update_model(nodes.model, changed.set, client, logging.getLogger(__name__)))
        for others in ((replace(STATUS.others[0], aliases=aliases),), ()):
            status = encode_status(replace(STATUS, others=others))
            api.objects.put("configmaps", {"metadata": metadata, "data": {"status": status}})
            await asyncio.wait_for(changed.wait(), 60)
            changed.clear()
            assert [is_allowed(nodes, alias[5]) for alias in aliases] == [not others] * 2
            assert is_allowed(nodes, "2001:db8::9") and is_allowed(nodes, "172.21.0.5")
        task.cancel()


async def test_policy_is_a_finding_until_it_is_corrected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy, "_REVIEW_INTERVAL_S", 0.01)
    model = Model()
    model.put_policy(parse(define_policy(EVERYTHING)))

    async def await_finding(line: str | None) -> None:
        while describe_problems(fails_ready=False).get("policies-include-clusters") != line:
            await asyncio.sleep(0.01)

    async with ApiServer() as api, KubeClient(ApiConfig(api.url)) as client, asyncio.TaskGroup() as tasks:
        metadata = {"name": "weave-clusters", "namespace": "kube-system", "labels": {"name": "weave-gateway"}}
        api.objects.put("configmaps", {"metadata": metadata, "data": {"status": encode_status(STATUS)}})
        api.objects.put("pods", {"metadata": metadata, "spec": {"serviceAccountName": "weave-gateway"}})
        task = tasks.create_task(policy.update_model(model, lambda: None, client, logging.getLogger(__name__)))
        async with asyncio.timeout(60):
            await await_finding("an ipBlock of ci/out includes the pods of west")
            model.put_policy(parse(define_policy(EVERYTHING | {"except": ["248.0.0.0/6"]})))
            await await_finding(None)
        task.cancel()


@pytest.mark.parametrize("cidr", ["172.16.0.3/32", "172.16.0.0/12"])
def test_join_names_a_policy_inside_an_accepted_range_that_is_routed_already(cidr: str) -> None:
    settings = replace(SETTINGS, accepted=(ip_network("172.16.0.0/12"),))
    status = replace(STATUS, others=(replace(STATUS.others[0], aliases=settings.accepted),))
    request = parse_request(format_input(f"join {TOKEN}", define_policy({"cidr": cidr})))
    assert ["ci/out" in line for line in list_policy_warnings(request, settings, status)] == [True]


@pytest.mark.parametrize(
    ("alias", "cidrs", "names"),
    [
        ("172.16.0.0/12", ["172.16.0.3/32"], ["ci/out"]),
        ("172.16.0.0/12", ["172.16.0.0/24"], ["ci/out"]),
        ("172.16.0.0/12", ["172.16.0.3/32", "172.16.0.0/32"], []),
        ("172.16.0.0/12", ["172.16.0.0/12"], []),
        ("248.16.0.0/12", ["248.16.0.3/32"], []),
        ("fd00:5::/108", ["fd00:5::3/128"], ["ci/out"]),
        ("fd77:1:2::/108", ["fd77:1:2::3/128"], []),
    ],
)
def test_block_inside_an_alias_is_a_finding_unless_it_is_intended(alias: str, cidrs: list, names: list) -> None:
    document = define_policy(*({"cidr": cidr} for cidr in cidrs))
    assert policy.find_captured_policies([parse(document)], ip_network(alias), [ip_network("fd00:5::/48")]) == names


def test_join_names_a_policy_that_allows_all_unique_local_addresses() -> None:
    settings = replace(SETTINGS, pods=(ip_network("fd00:1::/108"),))
    status = replace(STATUS, others=(replace(STATUS.others[0], aliases=(ip_network("fd77:1:2::/108"),)),))
    request = parse_request(format_input(f"join {TOKEN}", define_policy({"cidr": "fd00::/8"})))
    assert ["ci/out" in line for line in list_policy_warnings(request, settings, status)] == [True]
