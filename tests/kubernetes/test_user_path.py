"""The gate's cluster follows a user from README's Helm command to the removal. Each test continues the one before."""

import re

import pytest

from lab.kubernetes.artifacts import CHECKOUT, REGISTRY
from lab.kubernetes.cluster import TIMEOUT_S
from lab.kubernetes.connectivity import await_connectivity, start_web_pods
from lab.kubernetes.pods import await_pod, create_namespace
from lab.kubernetes.product import await_network, list_offload_options, run_weave
from tests.e2e.esp import NO_ESP
from tests.kubernetes import test_faults as faults
from tests.kubernetes.fault_site import Site, list_standing_findings
from tests.kubernetes.test_encryption import await_events, list_routers, watch_pings, write_password
from tests.kubernetes.test_helm import await_answer
from tests.kubernetes.test_pages import read_sections
from tests.kubernetes.test_recovery import fetch_report, reboot_node
from tests.kubernetes.traffic import expect_undisturbed_traffic, start_isolated_pod
from tests.kubernetes.tutorial import TutorialReader

pytestmark = pytest.mark.gate
NAMESPACE = "office"
COMMON_FAULT = "iptables masquerades all private sources"


@pytest.fixture(scope="module")
def site(start_cluster):
    """Two nodes with a web pod each. IPv6 is the only value that README's command does not have."""
    cluster = start_cluster(nodes=2, dual_stack=True)
    (command,) = re.findall(r"(?m)^ +(helm install .*)", read_sections("../README.md")["Kubernetes"])
    done = cluster.run(
        *command.replace("REGISTRY", REGISTRY).split(), "--set=ipam.range6=auto", *list_offload_options()
    )
    assert done.returncode == 0, done.stderr
    await_network(cluster)
    create_namespace(cluster, NAMESPACE)
    return Site(cluster, start_web_pods(cluster, NAMESPACE), list_standing_findings(cluster))


@pytest.fixture(scope="module")
def isolated(site):
    return start_isolated_pod(site.cluster, site.pods[0])


def expect_answers_by_name(site):
    for client, server in (site.pods, site.pods[::-1]):
        await_answer(client, server.name, server)
        assert client.fetch(f"{server.name}.{NAMESPACE}.weave.local").startswith(server.name)


def test_installation_gives_encrypted_links_and_names(site):
    await_connectivity(site.cluster, site.pods)
    assert re.search(r"established +encrypted", run_weave(site.cluster, site.node, "status", "connections"))
    expect_answers_by_name(site)


def test_doctor_and_network_check_find_no_fault(site):
    site.await_findings(set(), everywhere=True)
    done = site.cluster.run("kubectl", "weave", "check", f"--timeout={TIMEOUT_S:.0f}s", timeout=2 * TIMEOUT_S)
    assert done.returncode == 0 and re.search(r"weave\.local +passed", done.stdout), done.stdout + done.stderr


def test_rolling_update_keeps_connections_and_turns_http_policy_on(site, isolated, tmp_path):
    cluster, (client, server) = site.cluster, site.pods
    (tmp_path / "deploy").symlink_to(CHECKOUT / "deploy")
    reader = TutorialReader("policy/http.md", cluster.run, tmp_path, r"\S+T\S+\+00:00")
    routers = set(list_routers(cluster))
    # Without ESP the routers carry the encrypted frames themselves, so a restart loses some.
    with expect_undisturbed_traffic(client, [server], isolated, may_lose=bool(NO_ESP)):
        reader.follow_sections(until="Turn it on")
        await_network(cluster)
    assert routers.isdisjoint(list_routers(cluster))
    reader.follow_sections(until="Find out why")
    cluster.kubectl("delete", "namespace", "library", "--wait=false")


def test_new_password_loses_no_packet(site):
    with watch_pings(*site.pods) as lost:
        write_password(site.cluster, "another password")
        await_events(site.cluster, "PasswordRotated")
    assert lost == []
    assert run_weave(site.cluster, site.node, "password", "show").strip() == "another password"


def test_printed_remedy_repairs_a_fault(site):
    (fault,) = (fault for fault in faults.FAULTS if fault.name == COMMON_FAULT)
    faults.test_fault_is_named_and_its_printed_remedy_repairs_it(site, fault)


def test_rebooted_node_keeps_its_identity_names_and_policy(site, isolated):
    cluster = site.cluster
    peer = fetch_report(site.node)["Router"]["Name"]
    reboot_node(cluster, site.node, NAMESPACE)
    await_network(cluster)
    site.pods[-1] = await_pod(cluster, NAMESPACE, site.pods[-1].name)
    await_connectivity(cluster, site.pods)
    expect_answers_by_name(site)
    assert not site.pods[0].fetch(await_pod(cluster, NAMESPACE, isolated.name).addresses[0])
    assert fetch_report(site.node)["Router"]["Name"] == peer


def test_uninstall_cleans_the_cluster_and_its_nodes(site):
    cluster = site.cluster
    cluster.kubectl("weave", "uninstall", "--yes")
    assert not cluster.helm("list", "--short")
    assert not cluster.list_objects("daemonsets")
    assert "weave.local" not in cluster.get_object("configmap", "coredns")["data"]["Corefile"]
    for node in cluster.nodes:
        assert "weave" not in node.run("sh", "-c", "ls /sys/class/net /var/lib; nft list tables")
