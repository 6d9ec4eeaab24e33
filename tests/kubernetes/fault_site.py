"""The cluster that test_faults.py breaks: its traffic, its diagnosis, and the commands that an administrator runs."""

import contextlib
import json
import re
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from lab.kubernetes.artifacts import IMAGE
from lab.kubernetes.cluster import SYSTEM, TIMEOUT_S, Cluster
from lab.kubernetes.connectivity import SERVICE
from lab.kubernetes.node import Node
from lab.kubernetes.pods import HTTP_PORT, Pod
from lab.kubernetes.product import run_weave
from lab.kubernetes.settings import API_PORT
from lab.net import LabError, run
from lab.router import wait_until
from linux.netns import run_in_namespace
from tests.e2e.esp import NO_ESP

TIMEOUT = f"--timeout={TIMEOUT_S:.0f}s"
_COMMAND = re.compile(r"(?:^|: |, with )((?:apt-get|ip|ip6?tables(?:-save)?|kubectl|mv|nft|sysctl) .*)")
# Prints the command that removes each rule, table and file. What the router and Kubernetes manage is left out.
_LIST_REMOVALS = r"""
for program in iptables ip6tables; do
    $program-save | grep -v 'KUBE-\|CNI-\|weave: ' | awk -v program=$program '
        /^\*/ { table = substr($0, 2) }
        /^:/ && $2 == "-" { print program, "-t", table, "-X", substr($1, 2) }
        sub(/^-A/, "-D") { print program, "-t", table, $0 }'
done
nft list tables | grep -v 'weave\|kube-proxy\| filter$\| nat$\| mangle$' | sed 's/^/nft delete /'
for version in 4 6; do ip -$version rule | sed "s/:.*//; s/^/ip -$version rule del priority /"; done
ip route show type blackhole | sed 's/^/ip route del /'
ls /sys/class/net | grep -v '^vethwepl\|^vxlan-' | sed 's/^/ip link del /'
find /etc/cni/net.d /etc/sysctl.d -type f | sed 's/^/rm /'
"""


@dataclass(frozen=True, slots=True)
class Site:
    """A cluster with a web pod on each node. Faults strike the last node, and its pod is the client.

    `standing` are the codes that the doctor rightly finds without a fault, because the machine lacks something.
    """

    cluster: Cluster
    pods: list[Pod]
    standing: frozenset[str] = frozenset()

    @property
    def node(self) -> Node:
        return self.cluster.nodes[-1]

    def run_command(self, text: str) -> None:
        """Run each step in a shell: as the administrator if it begins with kubectl, and otherwise on the node."""
        for command in text.split("; then run: "):
            enter = self.cluster.enter if command.startswith("kubectl") else self.node.enter
            run(*enter, "bash", "-eo", "pipefail", "-c", command, stdin="", timeout=TIMEOUT_S)

    def run_remedy(self, remedy: str) -> None:
        """Run the commands with which a remedy ends, as they are printed."""
        found = _COMMAND.search(remedy)
        assert found, f"no command in: {remedy}"
        self.run_command(found[1])

    def await_findings(self, codes: set[str], *, everywhere: bool = False) -> list[Any]:
        """Wait until the doctor has checked everything and finds exactly these codes. Returns the findings."""
        options, outputs = () if everywhere else ("--node", self.node.name), []
        expected = codes | self.standing

        def has_codes() -> bool:
            done = self.cluster.run("kubectl", "weave", "doctor", "--json", TIMEOUT, *options)
            outputs.append(done.stdout or done.stderr)
            if not done.stdout or bool(done.returncode) != bool(expected):
                return False
            diagnosis = json.loads(done.stdout)
            return {row["Code"] for row in diagnosis["Findings"]} == expected and not diagnosis["NotChecked"]

        try:
            wait_until(f"the doctor finds {codes or 'nothing'}", has_codes, TIMEOUT_S, interval=2)
        except LabError as error:
            raise LabError(f"{error}\n{outputs[-1]}") from None
        return [row for row in json.loads(outputs[-1])["Findings"] if row["Code"] in codes]

    @contextlib.contextmanager
    def restore_node(self) -> Iterator[None]:
        """Remove the rules, routes, devices and files that a fault and its remedy add during the block."""
        before = set(self._list_removals())
        try:
            yield
        finally:
            for command in reversed(self._list_removals()):
                if command not in before:
                    # Deleting one end of a veth deletes the other.
                    self.node.run("sh", "-c", command, check=False)
            changed = before.symmetric_difference(self._list_removals())
            assert not changed, changed

    def _list_removals(self) -> list[str]:
        return self.node.run("sh", "-c", _LIST_REMOVALS).splitlines()

    @contextlib.contextmanager
    def run_kubeadm_proxy(self, settings: str) -> Iterator[None]:
        """Replace the node's kube-proxy by a DaemonSet and a ConfigMap with kubeadm's names, and these settings."""
        try:
            self.node.stop_service("kube-proxy")
            self.cluster.apply(*_define_proxy(self.node, f"mode: {self.cluster.settings.proxy_mode}\n{settings}\n"))
            self.cluster.await_rollout("daemonset/kube-proxy")
            yield
        finally:
            self.node.start_service("kube-proxy")
            self.cluster.kubectl("delete", "-n", SYSTEM, "daemonset,configmap", "kube-proxy", "--cascade=foreground")

    # --- what a fault can break ---

    def reaches_pod(self, family: int = 0) -> bool:
        return self._connect(self.pods[0].addresses[family], HTTP_PORT)

    def reaches_pod6(self) -> bool:
        return self.reaches_pod(1)

    def reaches_outside(self) -> bool:
        return self._connect(self.cluster.settings.control_plane_addresses[0], API_PORT)

    def node_reaches_service6(self) -> bool:
        address = self.cluster.get_object("service", SERVICE, self.pods[0].namespace)["spec"]["clusterIPs"][1]
        with run_in_namespace(self.node.netns, lambda: socket.socket(socket.AF_INET6)) as connection:
            connection.settimeout(0.5)
            return connection.connect_ex((address, 80)) == 0

    def accepts_peers(self) -> bool:
        with run_in_namespace(self.cluster.nodes[0].netns, socket.socket) as connection:
            connection.settimeout(0.5)
            return connection.connect_ex((self.node.addresses[0], 6783)) == 0

    def keeps_source(self) -> bool:
        return self.pods[-1].fetch(self.pods[0].addresses[0]).endswith(self.pods[-1].addresses[0])

    def keeps_source_through_service(self) -> bool:
        """A pod that reaches itself is always masqueraded, so only another endpoint counts."""
        client = self.pods[-1]
        address = self.cluster.get_object("service", SERVICE, client.namespace)["spec"]["clusterIP"]
        return any(client.fetch(address, 80).endswith(client.addresses[0]) for _ in range(10))

    def _connect(self, address: str, port: int) -> bool:
        with self.pods[-1].open_socket(socket.SOCK_STREAM, address) as connection:
            connection.settimeout(0.5)
            return connection.connect_ex((address, port)) == 0


def _define_proxy(node: Node, settings: str) -> list[dict[str, Any]]:
    configuration = (
        "apiVersion: kubeproxy.config.k8s.io/v1alpha1\nkind: KubeProxyConfiguration\n"
        "clientConnection: {kubeconfig: /etc/kubernetes/proxy.conf}\n"
        # The defaults would change the whole machine.
        "conntrack: {maxPerCore: 0}\noomScoreAdj: 0\n"
    )
    paths = {"programs": "/opt/kubernetes", "credentials": "/etc/kubernetes"}
    container = {
        "name": "kube-proxy",
        # This image has nft and iptables.
        "image": IMAGE,
        "command": ["/opt/kubernetes/kube-proxy", "--config=/config/config.conf"],
        "resources": {"requests": {"cpu": "100m"}},
        "securityContext": {"privileged": True},
        "readinessProbe": {"httpGet": {"port": 10256, "path": "/healthz"}, "periodSeconds": 1},
        "volumeMounts": [{"name": name, "mountPath": path} for name, path in (paths | {"config": "/config"}).items()],
    }
    volumes = [{"name": name, "hostPath": {"path": path}} for name, path in paths.items()]
    pod = {
        "nodeSelector": {"kubernetes.io/hostname": node.name},
        "hostNetwork": True,
        "terminationGracePeriodSeconds": 1,
        "containers": [container],
        "volumes": [*volumes, {"name": "config", "configMap": {"name": "kube-proxy"}}],
    }
    metadata, labels = {"name": "kube-proxy", "namespace": SYSTEM}, {"k8s-app": "kube-proxy"}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    files = {"config.conf": configuration + settings}
    return [
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": files},
        {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata, "spec": spec},
    ]


def list_standing_findings(cluster: Cluster) -> frozenset[str]:
    """Return the codes of the findings that this machine's kernel causes in a healthy, encrypted cluster."""
    problem = json.loads(run_weave(cluster, cluster.nodes[-1], "report"))["RawSocketGuard"]["Problem"]
    causes = {"fastdp-unavailable": NO_ESP, "raw-sockets-unguarded": "no cgroup (v2)" in problem}
    return frozenset(code for code, holds in causes.items() if holds)
