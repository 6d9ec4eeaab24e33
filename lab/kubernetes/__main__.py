"""Run a Kubernetes cluster on this machine, with weave_py as its network. Usage: script/demo --kubernetes."""

import argparse
import json
import os
import shlex
import signal
import sys
from pathlib import Path

from lab import forward
from lab.environment import reset_environment
from lab.kubernetes import cgroups
from lab.kubernetes.artifacts import CHECKOUT, find_missing_prerequisite, prepare_artifacts
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.connectivity import await_connectivity, start_web_pods
from lab.kubernetes.enclosure import remove_enclosure
from lab.kubernetes.product import CHART, install_chart
from lab.kubernetes.programs import DEFAULT_VERSION
from lab.kubernetes.settings import API_PORT, MAX_NODES, Settings
from lab.net import LabError, require_root

_NAME = "demo"
_NEXT_STEPS = """\
The cluster is running. In your shell:
  export KUBECONFIG={kubeconfig} PATH={path}:"$PATH"
Then try:
  kubectl get pods --all-namespaces --output wide
  kubectl exec web-node1 -- curl -s web
  kubectl exec web-node1 -- curl -s web-node1.default.weave.local:8080
  kubectl weave status
  kubectl weave check
  kubectl weave ui
  helm -n kube-system upgrade weave-net {chart} --reuse-values --set encryption.enabled=true
Logs of the control plane and the nodes:  {logs}
Stop and remove:                          sudo script/demo --kubernetes --down"""


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="script/demo --kubernetes", description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", type=int, default=3, metavar="N", help=f"1 to {MAX_NODES} (default 3)")
    parser.add_argument("--version", default=DEFAULT_VERSION, help="of Kubernetes (default %(default)s)")
    parser.add_argument("--dual-stack", action="store_true", help="IPv6 as well as IPv4")
    parser.add_argument("--proxy-mode", choices=("iptables", "nftables"), default="iptables", help="of kube-proxy")
    action = parser.add_mutually_exclusive_group()
    action.add_argument("--down", action="store_true", help="stop and remove the cluster")
    action.add_argument("--check", action="store_true", help="create, verify and remove it; exit 0 if it works")
    action.add_argument("--prepare", action="store_true", help="only download and build what the tests need")
    options = parser.parse_args()
    if not 1 <= options.nodes <= MAX_NODES:
        parser.error(f"--nodes {options.nodes} is out of range: choose from 1 to {MAX_NODES}")
    return options


def _run_cluster(version: str, settings: Settings, *, keep: bool) -> None:
    print("Preparing programs and images; three minutes at the first time", flush=True)
    artifacts = prepare_artifacts(version)
    # Only now, since downloads may need the caller's proxy.
    reset_environment()
    print(f"Starting Kubernetes {version} with {settings.nodes} nodes", flush=True)
    cluster = Cluster(_NAME, artifacts, settings)
    try:
        print("Installing weave_py", flush=True)
        install_chart(cluster, "dns.enabled=true", *(["ipam.range6=auto"] if settings.dual_stack else []))
        ways = await_connectivity(cluster, start_web_pods(cluster, "default"))
        print(cluster.kubectl("get", "nodes"), end="")
        print(f"All {ways} ways between pods, nodes and a Service work", flush=True)
        if keep:
            kubeconfig = shlex.quote(str(_expose_api_server(cluster)))
            path = shlex.quote(f"{artifacts.programs}:{CHECKOUT}/deploy")
            cluster.enclosure.detach()
            chart, logs = shlex.quote(str(CHECKOUT / CHART)), cluster.enclosure.directory / "log"
            print(_NEXT_STEPS.format(kubeconfig=kubeconfig, path=path, chart=chart, logs=logs))
            return
    except BaseException as error:
        if isinstance(error, LabError):
            error.add_note(cluster.describe_state())
        cluster.close()
        raise
    cluster.close()


def _expose_api_server(cluster: Cluster) -> Path:
    """Forward a loopback port of this machine to the API server, and return a kubeconfig file for it."""
    process, port = forward.start(cluster.enclosure.enter_network, API_PORT)
    cgroups.join_group(cluster.enclosure.create_group("forward"), process.pid)
    kubeconfig = json.loads(cluster.kubeconfig.read_text())
    kubeconfig["clusters"][0]["cluster"]["server"] = f"https://127.0.0.1:{port}"
    file = cluster.enclosure.directory / "kubeconfig"
    file.touch(mode=0o600)
    file.write_text(json.dumps(kubeconfig))
    os.chown(file, int(os.environ.get("SUDO_UID", "0")), -1)
    return file


def main() -> int:
    """Run the command line, and return the exit code."""
    options = _parse_options()
    os.umask(0o022)
    try:
        require_root()
        if options.down:
            print("The cluster is removed" if remove_enclosure(_NAME) else "No cluster is running")
        elif missing := find_missing_prerequisite(options.version):
            print(f"kubernetes: {missing}", file=sys.stderr)
            # The tests then report themselves as not run.
            return 0 if options.prepare else 1
        elif options.prepare:
            prepare_artifacts(options.version, with_previous=True)
        else:
            settings = Settings(options.nodes, options.dual_stack, options.proxy_mode)
            _run_cluster(options.version, settings, keep=not options.check)
    except LabError as error:
        print(*getattr(error, "__notes__", ()), f"kubernetes: {error}", sep="\n", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    return 0


if __name__ == "__main__":
    sys.exit(main())
