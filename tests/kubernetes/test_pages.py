"""Runs the commands of the Kubernetes pages as written.

A command is a line of an indented block that begins with kubectl, helm, sed or cp. REGISTRY, NODE and POD stand for the
lab's registry name, a node, and its router's pod.
"""

import re
import shutil
from collections.abc import Callable
from pathlib import Path

from lab.environment import uses_offload
from lab.kubernetes.artifacts import CHECKOUT, REGISTRY
from lab.kubernetes.cluster import TIMEOUT_S, Cluster
from lab.kubernetes.pods import Pod, create_namespace, define_pod, start_pods
from lab.kubernetes.product import (
    CHART,
    MANIFEST,
    await_network,
    find_router_pod,
    list_adoption_options,
    read_manifest,
    run_weave,
)
from lab.router import wait_until

MAIN_PAGE, OPERATING_PAGE, PODS_PAGE = "kubernetes/install.md", "kubernetes/operating.md", "kubernetes/pods.md"
UPGRADE_PAGE, MIGRATION_PAGE = "upgrade.md", "migrate.md"
ROLLBACK = "Roll back a cluster"
OLD_CLUSTERS = "With the manifest, before Kubernetes 1.30"
_BLOCK_COMMAND = re.compile(r"(?m)^ {4,}((?:kubectl|helm|sed|cp) .*)$")
_CHECK_NAME = re.compile(r"(?m)^ *(\S.*?) {2,}(?:passed|warning) ")
_UNTIL_HAND_BACK = re.compile(r"(?m)^ {4,}((?:cp|kubectl apply|kubectl .* delete pod) .*)$")
_AFTER_HAND_BACK = re.compile(r"(?m)^ {4,}(kubectl delete .*)$")
_EXEC_COMMAND = re.compile(r"(?m)^ {4,}(kubectl .* exec .*)$")


def read_sections(page: str) -> dict[str, str]:
    """Return the text below each heading of a page, with continued lines joined."""
    parts = re.split(r"(?m)^#+ (.*)$", (CHECKOUT / "docs" / page).read_text().replace("\\\n", " "))
    return dict(zip(parts[1::2], parts[2::2], strict=True))


class Reader:
    """Follows the pages in a directory with a copy of deploy/, since some commands write files."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self._cluster = cluster
        self._directory = directory
        shutil.copytree(CHECKOUT / "deploy", directory / "deploy")
        if not uses_offload():
            (directory / MANIFEST).write_text(read_manifest())
            values = directory / CHART / "values.yaml"
            values.write_text(re.sub(r"(?m)^(flowCache|directRouting): .*", r'\1: "off"', values.read_text()))

    def follow_section(self, page: str, heading: str, pattern: re.Pattern[str] = _BLOCK_COMMAND) -> None:
        """Run the commands of a section, which must have some."""
        commands = pattern.findall(read_sections(page)[heading])
        assert commands, f"{page}, {heading}: no command"
        # These apply manifests for earlier versions of Kubernetes.
        may_warn = heading == OLD_CLUSTERS or (page, heading) == (MIGRATION_PAGE, ROLLBACK)
        for command in commands:
            messages = self._run_command(command)
            assert "Warning:" not in messages or may_warn, f"{command}\n{messages}"

    def follow_page(self, page: str, *, without: tuple[str, ...] = ()) -> None:
        """Run the commands of all sections of a page, except those with the given headings."""
        for heading, text in read_sections(page).items():
            if heading not in without and _BLOCK_COMMAND.search(text):
                self.follow_section(page, heading)

    def _run_command(self, command: str) -> str:
        node = self._cluster.nodes[0]
        command = re.sub(r"\bNODE\b", node.name, command.replace("REGISTRY", REGISTRY).replace("REVISION", "1"))
        if " exec " in command:
            await_network(self._cluster)
        if re.search(r"\bPOD\b", command):
            command = re.sub(r"\bPOD\b", find_router_pod(self._cluster, node)["metadata"]["name"], command)
        if "--take-ownership" in command:
            command = " ".join([command, *list_adoption_options(self._cluster)])
        shell = ("env", f"--chdir={self._directory}", "bash", "-o", "pipefail", "-c", command)
        done = self._cluster.run(*shell, stdin="yes\n")
        assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
        return done.stderr


def check_egress_to_weave_names(cluster: Cluster, client: Pod, server: Pod) -> None:
    """A rule with a name in weave.local allows a pod only after a lookup of that name."""
    name = f"db.{server.namespace}.weave.local"
    metadata = {"namespace": client.namespace, "name": "names", "annotations": {"weave.works/egress-names": name}}
    spec = {"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"ports": [{"protocol": "UDP", "port": 53}]}]}
    cluster.apply({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec})
    wait_until("the address is denied", lambda: not client.fetch(server.addresses[0]), TIMEOUT_S)
    wait_until("the name is allowed", lambda: client.fetch(name).startswith(server.name), TIMEOUT_S)
    cluster.kubectl("delete", "networkpolicy", "names", "--namespace", client.namespace)


def test_one_helm_install_gives_a_working_network(start_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    """Nodes become Ready, links are encrypted, pods have names, and the network check passes."""
    cluster = start_cluster(nodes=2)
    reader = Reader(cluster, tmp_path)
    reader.follow_section(MAIN_PAGE, "With Helm")
    await_network(cluster)
    assert re.search(r"established +encrypted", run_weave(cluster, cluster.nodes[0], "status", "connections"))

    create_namespace(cluster, "shop")
    near, far = cluster.nodes
    web, database = start_pods(cluster, define_pod("shop", "web", near), define_pod("shop", "db-0", far))
    reader.follow_section(PODS_PAGE, "Names for pods")
    for name in ("db-0.shop.weave.local", "db.shop.weave.local"):
        wait_until(f"{name} answers", lambda name=name: web.fetch(name).startswith(database.name), TIMEOUT_S, 0.5)
    check_egress_to_weave_names(cluster, web, database)
    checked = cluster.run("kubectl", "weave", "check", f"--timeout={TIMEOUT_S:.0f}s", timeout=2 * TIMEOUT_S)
    assert checked.returncode == 0, checked.stdout + checked.stderr
    shown = read_sections(OPERATING_PAGE)["Check the network"]
    assert _CHECK_NAME.findall(checked.stdout) == _CHECK_NAME.findall(shown)
    (cluster.enclosure.directory / "home/.local/bin").mkdir(parents=True)
    reader.follow_page(OPERATING_PAGE)
    reader.follow_section("troubleshooting.md", "Bug reports")

    reader.follow_section(MAIN_PAGE, "Values")
    reader.follow_section(UPGRADE_PAGE, "Upgrade Kubernetes")
    reader.follow_section(UPGRADE_PAGE, "Roll back")
    reader.follow_section(MAIN_PAGE, "Uninstall")
    assert not cluster.helm("list", "--short")
    assert not cluster.list_objects("daemonsets")


def test_installation_by_manifest_takes_all_changes(start_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    cluster = start_cluster(nodes=1)
    reader = Reader(cluster, tmp_path)
    reader.follow_section(MAIN_PAGE, "With the manifest")
    reader.follow_page("encryption.md")
    # With encryption, the doctor's exit code depends on the machine's kernel and cgroups.
    cluster.kubectl("delete", "secret", "weave-passwd", "-n", "kube-system")
    cluster.kubectl("set", "env", "daemonset/weave-net", "-n", "kube-system", "-c", "weave", "WEAVE_ENCRYPTION=0")
    await_network(cluster)
    reader.follow_page(PODS_PAGE, without=("Names for pods",))
    reader.follow_section("troubleshooting.md", "Troubleshooting", _EXEC_COMMAND)
    reader.follow_page(MAIN_PAGE, without=("With the manifest", "With Helm", "Values", "Uninstall", OLD_CLUSTERS))
    reader.follow_section(MAIN_PAGE, OLD_CLUSTERS)
    await_network(cluster)
    # The DaemonSet stands in for that of Weave Net, of which there is no image.
    reader.follow_page(MIGRATION_PAGE, without=(ROLLBACK,))
    await_network(cluster)
    reader.follow_section(MIGRATION_PAGE, ROLLBACK, _UNTIL_HAND_BACK)
    # Since Weave Net never starts, the node keeps our policy rules. tests/interop has the other case.
    logs = ("logs", "--namespace=kube-system", "daemonset/weave-hand-back")
    waiting = "Weave Net has not started on this node"
    wait_until("the hand-back waits", lambda: waiting in cluster.kubectl(*logs, check=False), TIMEOUT_S, 1)
    assert "inet weave_npc" in cluster.nodes[0].run("nft", "list", "tables")
    reader.follow_section(MIGRATION_PAGE, ROLLBACK, _AFTER_HAND_BACK)
