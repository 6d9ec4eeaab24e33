"""The clusters of `script/demo --kubernetes`. They outlive the command that starts them, and later ones change them."""

import contextlib
import json
import os
import shlex
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lab import forward
from lab.environment import reset_environment
from lab.kubernetes import cgroups
from lab.kubernetes.artifacts import CHECKOUT, prepare_artifacts
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.cluster_set import ClusterSet, compose_kubeconfig
from lab.kubernetes.connectivity import await_connectivity, start_web_pods
from lab.kubernetes.enclosure import list_enclosures, remove_enclosure
from lab.kubernetes.product import CHART, install_chart, load_image
from lab.kubernetes.settings import API_PORT, Settings
from lab.net import LabError

_NAME = "demo"
_COMMAND = "sudo script/demo --kubernetes"
_NEXT_STEPS = f"""\
The cluster is running. In your shell:
  export KUBECONFIG={{kubeconfig}} PATH={{path}}:"$PATH"
Then try:
  kubectl get pods --all-namespaces --output wide
  kubectl exec web-node1 -- curl -s web
  kubectl exec web-node1 -- curl -s web-node1.default.weave.local:8080
  kubectl weave status
  kubectl weave check
  kubectl weave ui
  helm -n kube-system upgrade weave-net {{chart}} --reuse-values --set httpPolicy.enabled=true
Logs of the control plane and the nodes:  {{logs}}
Stop and remove:                          {_COMMAND} --down"""
_NEXT_STEPS_OF_SEVERAL = f"""\
The clusters are running, and are not joined yet. In your shell:
  export KUBECONFIG={{kubeconfig}} PATH={{path}}:"$PATH"
Each has a context of its name. Follow docs/clusters/tutorial.md, or try:
  kubectl --context {{first}} get pods --all-namespaces --output wide
Power a node off, and on:                  {_COMMAND} --power-off {{first}}/node1, --power-on {{first}}/node1
Cut the link, and restore it:              {_COMMAND} --cut {{first}},{{second}}, --heal
Logs of the control planes and the nodes:  {{logs}}
Stop and remove:                           {_COMMAND} --down"""


def run_clusters(
    version: str, settings: Settings, names: Sequence[str], behind_nat: Collection[str], *, keep: bool
) -> None:
    """Start and verify the clusters of these names, or a single one. With `keep`, leave them running."""
    print("Preparing programs and images; three minutes at the first time", flush=True)
    artifacts = prepare_artifacts(version)
    # Only now, since downloads may need the caller's proxy.
    reset_environment()
    print(f"Starting Kubernetes {version} with {settings.nodes} nodes", flush=True)
    with contextlib.ExitStack() as stack:
        if names:
            cluster_set = stack.enter_context(ClusterSet.start(_NAME, artifacts, settings, names, behind_nat))
            clusters, main = cluster_set.clusters, cluster_set.router
        else:
            clusters = {"lab": stack.enter_context(Cluster.start(_NAME, artifacts, settings))}
            main = clusters["lab"].enclosure
        print("Installing weave_py", flush=True)
        with ThreadPoolExecutor() as pool:
            for name, report in zip(clusters, pool.map(_install_and_verify, clusters.values()), strict=True):
                heading = f"{name}, {'behind NAT' if name in behind_nat else 'public'}:\n" if names else ""
                print(heading + report, flush=True)
        if keep:
            kubeconfig = main.directory / "kubeconfig"
            _expose_api_servers(clusters, kubeconfig)
            paths = {
                "kubeconfig": kubeconfig,
                "path": f"{artifacts.programs}:{CHECKOUT}/deploy",
                "chart": CHECKOUT / CHART,
            }
            values = {key: shlex.quote(str(path)) for key, path in paths.items()}
            for enclosure in {main, *(cluster.enclosure for cluster in clusters.values())}:
                enclosure.detach()
            stack.pop_all()
            if names:
                logs = f"{main.directory}.*/log"
                print(_NEXT_STEPS_OF_SEVERAL.format(**values, logs=logs, first=names[0], second=names[1]))
            else:
                print(_NEXT_STEPS.format(**values, logs=main.directory / "log"))


def remove_clusters() -> None:
    """End and remove all clusters of the demonstration."""
    names = _list_own_enclosures()
    for name in names:
        remove_enclosure(name)
    print(
        "The clusters are removed" if len(names) > 1 else "The cluster is removed" if names else "No cluster is running"
    )


def reload_image() -> None:
    """Run the checkout's present code in all clusters."""
    load_image(list(_attach_clusters().values()))
    print("The nodes have the new image, and its pods in kube-system are being replaced")


def set_power(name: str, *, on: bool) -> None:
    """Power the node `[CLUSTER/]NODE` on or off. Raises LabError if it is unknown, or in that state already."""
    nodes = {prefix + node.name: node for prefix, cluster in _attach_clusters().items() for node in cluster.nodes}
    if name not in nodes:
        raise LabError(f"there is no node {name!r}: choose from {', '.join(nodes)}")
    if nodes[name].is_on == on:
        raise LabError(f"{name} is powered {'on' if on else 'off'} already")
    if on:
        nodes[name].power_on()
    else:
        nodes[name].power_off()


def attach_cluster_set(*names: str) -> ClusterSet:
    """Return the running clusters. Raises LabError unless there are several, which include `names`."""
    if len(_list_own_enclosures()) < 2:
        raise LabError("there is no link between clusters: start several, with --clusters west,east")
    cluster_set = ClusterSet.attach(_NAME)
    if unknown := [name for name in names if name not in cluster_set.clusters]:
        raise LabError(f"there is no cluster {unknown[0]!r}: choose from {', '.join(cluster_set.clusters)}")
    return cluster_set


def _list_own_enclosures() -> list[str]:
    return [name for name in list_enclosures() if name.partition(".")[0] == _NAME]


def _attach_clusters() -> dict[str, Cluster]:
    """Return the running clusters, by the prefix of their nodes on the command line."""
    if not (names := _list_own_enclosures()):
        raise LabError(f"no cluster is running: start one with {_COMMAND}")
    if len(names) == 1:
        return {"": Cluster.attach(_NAME)}
    return {f"{name}/": cluster for name, cluster in ClusterSet.attach(_NAME).clusters.items()}


def _install_and_verify(cluster: Cluster) -> str:
    """Install weave_py, and return a report for the user."""
    try:
        install_chart(cluster, "dns.enabled=true", *(["ipam.range6=auto"] if cluster.settings.dual_stack else []))
        ways = await_connectivity(cluster, start_web_pods(cluster, "default"))
        return f"{cluster.kubectl('get', 'nodes')}All {ways} ways between pods, nodes and a Service work"
    except LabError as error:
        error.add_note(cluster.describe_state())
        raise


def _expose_api_servers(clusters: Mapping[str, Cluster], kubeconfig: Path) -> None:
    """Forward a loopback port of this machine to each API server, and write a kubeconfig file for them."""
    servers = {}
    for name, cluster in clusters.items():
        process, port = forward.start(cluster.enclosure.enter_network, API_PORT)
        cgroups.join_group(cluster.enclosure.create_group("forward"), process.pid)
        servers[name] = f"https://127.0.0.1:{port}"
    kubeconfig.touch(mode=0o600)
    kubeconfig.write_text(json.dumps(compose_kubeconfig(clusters, servers)))
    os.chown(kubeconfig, int(os.environ.get("SUDO_UID", "0")), -1)
