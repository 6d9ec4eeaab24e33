"""Today's plugin in one cluster with today's image: beside the latest release's, for a team, and with a dead node."""

import json
import re
import tarfile
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from lab.build_plugin import ZIPAPP
from lab.kubernetes.cluster import SYSTEM, TIMEOUT_S, Cluster, is_ready
from lab.kubernetes.images import fetch_python
from lab.kubernetes.pods import HTTP_PORT, create_namespace, define_pod, format_url, start_pods
from lab.kubernetes.product import DAEMONSET, install_manifest
from lab.kubernetes.settings import API_PORT
from lab.releases import LATEST_RELEASE
from lab.router import wait_until
from tests.releases import require_release
from tests.weave_py.kubernetes.plugin.test_preferences import DEFAULTS
from weave_py import __version__

TIMEOUT = f"--timeout={TIMEOUT_S:.0f}s"
# Tokens, and the aliases that derive from a cluster's key.
_RANDOM = re.compile(r"weave2-\S+|\b2[45]\d\.[\d.]+/\d+ *")


@pytest.fixture(scope="module")
def site(start_cluster: Callable[..., Cluster]) -> Cluster:
    cluster = start_cluster(nodes=2)
    # Encrypted links depend on the kernel's modules.
    install_manifest(cluster, "WEAVE_KUBE_DNS_NAMES=1", "WEAVE_ENCRYPTION=0")
    # This spares `dns enable` and `dns disable` their rollouts.
    cluster.kubectl("patch", "-n", SYSTEM, DAEMONSET, "-p", '{"spec": {"updateStrategy": {"type": "OnDelete"}}}')
    cluster.kubectl("weave", "dns", "enable")
    start_pods(cluster, *(define_pod("default", name, node) for name, node in zip("ab", cluster.nodes, strict=True)))
    return cluster


def run_plugin(cluster: Cluster, line: str, commit: str = "") -> tuple[int, str]:
    """Return the exit code and output of a release's plugin, by default today's, under Python 3.9."""
    python = fetch_python("3.9") / "bin/python3"
    program = python, require_release(commit) / "deploy/kubectl-weave" if commit else ZIPAPP
    done = cluster.run(*map(str, program), *line.split(), timeout=2 * TIMEOUT_S)
    print(commit, line, done.stderr)
    assert "Traceback" not in done.stderr
    return done.returncode, _RANDOM.sub("RANDOM ", done.stdout)


def run_on_terminal(cluster: Cluster, line: str) -> str:
    return cluster.run("script", "--quiet", "--command", f"kubectl weave {line}", "/dev/null").stdout


@pytest.mark.parametrize(
    "line",
    [
        # Either router may be the default one, since their pods are equally old.
        *(f"{command} --node node1" for command in ("status", "status ipam", "ps")),
        *("status absent", "status --node absent", "version", "report -f {{.Version}}"),
        *("doctor", "doctor --json", "doctor --fix", "doctor --absent", "help rmpeer", "reset", "ping absent", "logs"),
        *("npc explain a b 80", "npc explain a absent 80", "npc try absent", "cluster status", "uninstall"),
        # This comes last, since its pods release their addresses only later.
        f"check {TIMEOUT}",
    ],
)
def test_both_plugins_give_the_same_result(site: Cluster, line: str) -> None:
    code, output = run_plugin(site, line)
    # That release does not check host ports.
    assert (code, re.sub(r"(?m)^host port +passed.*\n", "", output)) == run_plugin(site, line, LATEST_RELEASE)
    assert code == 0 or not line.startswith("check")


def test_bundles_have_the_same_files(site: Cluster, tmp_path: Path) -> None:
    def list_files(commit: str) -> set[str]:
        path = tmp_path / f"bundle{commit}.tar.gz"
        assert run_plugin(site, f"report --bundle {TIMEOUT} -o {path}", commit) == (0, f"{path}\n")
        with tarfile.open(path) as archive:
            return {member.name.partition("/")[2] for member in archive if member.size}

    assert list_files("") == list_files(LATEST_RELEASE) > {"cluster/installation.json"}


def test_status_on_a_terminal_shows_the_cluster(site: Cluster) -> None:
    rows = dict(re.findall(r"(?m)^(\w[\w ]*): +(.*)", run_on_terminal(site, "status")))
    assert rows["Routers"] == rows["Policy controllers"] == "2 of 2 ready"
    assert (rows["Versions"], rows["Encryption"]) == (f"{__version__} on 2 nodes", "disabled")
    assert rows["Links"].startswith("1 fastdp")
    assert re.fullmatch(r"10\.32\.0\.0/12; [1-9]\d* of 1,048,576 addresses in use", rows["Range"])


def test_doctor_restores_a_block_that_another_tool_has_dropped(site: Cluster) -> None:
    files = site.get_object("configmap", "coredns")["data"]
    restored = {"Corefile": files["Corefile"].partition("weave.local:53")[0]}
    site.kubectl("patch", "-n", SYSTEM, "configmap/coredns", "-p", json.dumps({"data": restored}))
    assert "coredns-block-missing" in run_plugin(site, "doctor --json")[1]
    assert re.search(r"Problems: +\d", run_on_terminal(site, "status"))
    assert "restored the block" in run_plugin(site, "doctor --fix")[1]
    assert site.get_object("configmap", "coredns")["data"] == files


@pytest.mark.parametrize(
    "lines", [("dns disable", "dns enable"), (f"cluster invite --name=west {TIMEOUT}", "cluster leave")]
)
def test_both_plugins_make_and_undo_the_same_changes(site: Cluster, lines: tuple[str, str]) -> None:
    def run_lines(commit: str) -> list[str]:
        results = [run_plugin(site, line, commit) for line in lines]
        assert [code for code, _ in results] == [0, 0]
        assert site.get_object("configmap", "coredns")["data"]["Corefile"].count("# Managed by") == 1
        # Kubernetes generates the names of these objects, and may delete them before the plugin does.
        return [re.sub(r"(?m)^(replicaset|endpointslice).*\n", "", output) for _, output in results]

    assert run_lines("") == run_lines(LATEST_RELEASE)


def test_team_sees_its_own_namespace_and_nothing_of_another(site: Cluster) -> None:
    namespace = "shop"

    def run(*arguments: str, user: str = "viewer", stdin: str = "") -> tuple[int, str]:
        done = site.run("kubectl", *arguments, f"--as={user}", "-n", namespace, stdin=stdin)
        return done.returncode, done.stdout + done.stderr

    def show_denial() -> str:
        client.run("curl", "--max-time", "1", format_url(server.addresses[0], HTTP_PORT), check=False)
        output = run("weave", "npc", "flows", "--denied")[1]
        return output if "denied" in output else ""

    for name in (namespace, "secret-team"):
        create_namespace(site, name)
    assert "networkPolicy.queries=true" in run("weave", "npc", "flows")[1]
    site.kubectl("apply", "-f", "deploy/policy-queries.yaml")
    site.kubectl("create", "rolebinding", "viewer", "--clusterrole=view", "--user=viewer", "-n", namespace)
    metadata, spec = {"name": "closed", "namespace": namespace}, {"podSelector": {}}
    site.apply({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec})
    server, client = start_pods(
        site,
        define_pod(namespace, "web-0", site.nodes[0], labels={"app": "web"}),
        define_pod("secret-team", "secret-pod", site.nodes[1], labels={"app": "secret-app"}),
    )
    site.await_rollout("deployment/weave-queries")
    wait_until("the team sees the denial", show_denial, TIMEOUT_S, interval=1)
    flows = show_denial()
    ends = flows.splitlines()[1].split()[:3]
    assert ends == [client.addresses[0], f"{namespace}/web", f"{HTTP_PORT}/TCP"] and "secret" not in flows
    code, output = run("weave", "npc", "explain", *ends)
    assert code == 1 and f"isolated by {namespace}/closed" in output and "secret" not in output
    assert "secret-team/secret-pod" in site.run("kubectl", "weave", "npc", "explain", *ends).stdout
    assert "Forbidden" in run("weave", "npc", "flows", user="stranger")[1]
    assert "Forbidden" in site.run("kubectl", "weave", "npc", "flows", "--as=viewer", "-n", "secret-team").stderr
    assert not site.list_objects("policyqueries", namespace=namespace)

    def create_query(**metadata: object) -> str:
        query = {"apiVersion": "weave.works/v1alpha1", "kind": "PolicyQuery", "spec": {"command": "flows"}}
        return run("create", "-f", "-", "--dry-run=server", stdin=json.dumps(query | {"metadata": metadata}))[1]

    assert "created" in create_query(name="query-7") and "metadata.name" in create_query(name="query-8")
    assert "a finalizer would" in create_query(name="query-7", finalizers=["example.org/stay"])


def test_check_cleans_up_with_the_credentials_of_a_pod(site: Cluster, tmp_path: Path) -> None:
    site.kubectl("create", "serviceaccount", "ci", "-n", "default")
    site.kubectl("create", "clusterrolebinding", "ci", "--clusterrole=cluster-admin", "--serviceaccount=default:ci")
    (files := tmp_path / "secrets/kubernetes.io/serviceaccount").mkdir(parents=True)
    (files / "token").write_text(site.kubectl("create", "token", "ci", "-n", "default").strip())
    (files / "ca.crt").write_text(site.get_object("configmap", "kube-root-ca.crt")["data"]["ca.crt"])
    server = (
        f"KUBERNETES_SERVICE_HOST={site.settings.control_plane_addresses[0]}",
        f"KUBERNETES_SERVICE_PORT={API_PORT}",
    )
    script = f"mount --bind {tmp_path} /var/run && kubectl weave check --node {site.nodes[0].name} --timeout=1s"
    errors = site.run("env", "--unset=KUBECONFIG", *server, "unshare", "--mount", "sh", "-c", script).stderr
    assert "Starting test pods" in errors and "Remove the test pods" not in errors, errors
    assert all("deletionTimestamp" in one["metadata"] for one in site.list_objects("namespaces", "-lweave.works/check"))


def test_dead_node_is_named_before_kubernetes_notices_it(site: Cluster) -> None:
    # The plugin asks this node first.
    name = re.search(r"On node (\S+)", site.run("kubectl", "weave", "status").stderr)[1]
    (node,) = (one for one in site.nodes if one.name == name)
    with site.pause_controllers():
        node.power_off()
        began, line = time.monotonic(), f"NodeUnreachable on {name}"
        wait_until("status names the node", lambda: line in run_on_terminal(site, "status"), TIMEOUT_S, interval=1)
        print(f"named after {time.monotonic() - began:.0f} s")
        output = run_plugin(site, "doctor")[1]
        assert f"kubectl delete node {name}" in output and "logs --node" not in output, output
        assert is_ready(site.get_object("node", name))
        node.power_on()
    wait_until("the router is back", lambda: run_plugin(site, f"status --node {name}")[0] == 0, TIMEOUT_S, interval=1)


def test_both_plugins_uninstall_alike(site: Cluster, tmp_path: Path) -> None:
    """This test is the last, since it ends the cluster's network."""
    image = site.get_object("daemonset", "weave-net")["spec"]["template"]["spec"]["containers"][0]["image"]
    (kuberc := tmp_path / "kuberc").write_text(DEFAULTS)
    site.kubectl("apply", "-f", "deploy/policy-queries.yaml")
    results = []
    for commit in (LATEST_RELEASE, LATEST_RELEASE, ""):
        # The user's defaults must make no difference to today's plugin.
        options = f"--yes --image={image}" + ("" if commit else f" --kuberc={kuberc}")
        results.append(run_plugin(site, f"uninstall {options}", commit))
        wait_until("the pods are gone", lambda: not site.list_objects("pods", "-lname=weave-net"), TIMEOUT_S, 0.5)
    assert {code for code, _ in results} == {0}
    # The first run also deleted the installation's own objects, except for those that 0.4.0 does not know: the
    # Secret, and the Deployment, CRD, admission policy and binding for queries.
    output, count = re.subn(r'.* "(weave-mesh|weave-queries|policyqueries.*)" deleted.*\n', "", results[-1][1])
    assert (output, count) == (results[-2][1], 5)
