"""Measures wall and CPU time of the CNI plugin's ADD and DEL, beside another plugin in the same run.

    script/bench cni [--pods N]
    script/bench cni --against CHECKOUT [--pods N] [--calls N]    ADD with weave-npc, beside another built checkout

WEAVE_NET_PLUGIN is the path of Weave Net 2.8's plugin. It is called as `weave-net`, against a weave_py router, whose
HTTP API is compatible. Debian's `bridge` with `host-local` is measured too, if it is installed. CPU is the time of the
plugin and all its children; the router's CPU time for the call has a separate column.
"""

import argparse
import contextlib
import json
import os
import resource
import statistics
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from bench.namespaces import enter_namespace
from bench.npc_daemon import read_status, run_api_server
from bench.npc_objects import NODE
from bench.references import OURS, name_weave_net
from bench.tables import Table, report_tables
from lab.net import NETNS, require_root, run
from lab.router import RANGE, Router, wait_until
from tests.clusters import Cluster, cluster
from tests.namespaces import namespace
from weave_py.router.cni.install import CNI_SHIM

# Seconds for the cleanup that follows the response to a DEL, which must not slow down the next call.
_SETTLE_S = 0.15
_CHECKOUT = Path(__file__).parents[1]
_BRIDGE = Path("/usr/lib/cni/bridge")
_WEAVE = {"cniVersion": "0.3.0", "name": "weave", "type": "weave-net", "hairpinMode": True}
_DEBIAN = {
    "cniVersion": "0.3.0",
    "name": "bench",
    "type": "bridge",
    "bridge": "bench0",
    "isGateway": True,
    "hairpinMode": True,
}


@dataclass(slots=True)
class Contender:
    """A plugin under test: its program, its configuration, and the router that serves it, if any."""

    name: str
    program: Path
    configuration: Mapping[str, Any]
    namespace: str
    router: Router | None = None
    environment: Mapping[str, str] = field(default_factory=dict)
    api_url: str = ""

    def call(self, command: str, number: int, pod: str) -> tuple[float, float, float]:
        """Call the plugin. Returns the wall time, the plugin's CPU time and the router's, in milliseconds."""
        variables = {
            "CNI_COMMAND": command,
            "CNI_CONTAINERID": f"{number:08x}" * 8,
            "CNI_NETNS": str(NETNS / pod),
            "CNI_IFNAME": "eth0",
            "CNI_PATH": str(self.program.parent),
            "PATH": os.environ["PATH"],
            **self.environment,
        }
        router_cpu = 0.0 if self.router is None else self.router.cpu_seconds()
        before = _read_children_cpu()
        started = time.perf_counter()
        # `ip netns exec` would cost as much as the plugin, so the benchmark itself has entered the node's namespace.
        process = subprocess.run(
            [self.program],
            input=json.dumps(self.configuration).encode(),
            capture_output=True,
            env=variables,
            check=False,
        )
        wall = time.perf_counter() - started
        cpu = _read_children_cpu() - before
        if process.returncode:
            raise SystemExit(f"{self.name} {command}: {process.stdout.decode()} {process.stderr.decode()}")
        router_cpu = 0.0 if self.router is None else self.router.cpu_seconds() - router_cpu
        return wall * 1e3, cpu * 1e3, router_cpu * 1e3


def _read_children_cpu() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def _measure_plugins(contenders: list[Contender], pods: int) -> dict[tuple[str, str], list[tuple[float, float, float]]]:
    timings: dict[tuple[str, str], list[tuple[float, float, float]]] = {}
    for number in range(pods):
        for contender in contenders:
            pod = f"bench-pod-{os.getpid()}"
            run("ip", "netns", "add", pod)
            try:
                with enter_namespace(contender.namespace):
                    for command in ("ADD", "DEL"):
                        row = contender.call(command, number, pod)
                        # The first ADD also exposes the node, which happens only once, so it is not counted.
                        if number:
                            timings.setdefault((contender.name, command), []).append(row)
                        time.sleep(_SETTLE_S)
            finally:
                run("ip", "netns", "del", pod)
    return timings


def _prepare_contenders(lab: Cluster) -> list[Contender]:
    programs = lab.directory / "bin"
    programs.mkdir()
    (programs / "weave-net").symlink_to(CNI_SHIM)
    socket = lab.directory / "h1/weaver.sock"
    lab.start(1, [], "--socket", str(socket))
    node = lab.underlay.host(1).namespace
    environment = {"WEAVE_CNI_SOCKET": str(socket), "WEAVE_CNI_SPOOL": str(lab.directory / "h1/cni")}
    contenders = [Contender(OURS, programs / "weave-net", _WEAVE, node, lab.routers[1], environment)]
    dual_stack_socket = lab.directory / "h4/weaver.sock"
    lab.start(4, [], "--socket", str(dual_stack_socket), "--ipalloc-range6", "auto")
    fourth = lab.underlay.host(4).namespace
    environment = {"WEAVE_CNI_SOCKET": str(dual_stack_socket), "WEAVE_CNI_SPOOL": str(lab.directory / "h4/cni")}
    dual_stack = Contender(f"{OURS}, with IPv6", programs / "weave-net", _WEAVE, fourth, lab.routers[4], environment)
    contenders.append(dual_stack)
    weave_net_plugin = os.environ.get("WEAVE_NET_PLUGIN")
    if weave_net_plugin:
        lab.start(2, [])
        other = lab.directory / "other"
        other.mkdir()
        (other / "weave-net").symlink_to(weave_net_plugin)
        second = lab.underlay.host(2).namespace
        contenders.append(Contender(name_weave_net(), other / "weave-net", _WEAVE, second, lab.routers[2]))
    if _BRIDGE.exists():
        ipam = {"type": "host-local", "subnet": "10.200.0.0/16", "dataDir": str(lab.directory / "host-local")}
        third = lab.underlay.host(3).namespace
        contenders.append(Contender("bridge", _BRIDGE, {**_DEBIAN, "ipam": ipam}, third))
    return contenders


def _build_tables(timings: Mapping[tuple[str, str], list[tuple[float, float, float]]]) -> Iterator[Table]:
    """Yield the medians of all plugins, and the comparison with Weave Net."""
    medians = {key: list(map(statistics.median, zip(*calls, strict=True))) for key, calls in timings.items()}
    header = ("plugin", "command", "time, ms", "CPU time, ms", "router's CPU time, ms")
    yield Table("cni-plugins", header, [(*key, *values) for key, values in medians.items()])
    weave_net = name_weave_net()
    if (weave_net, "ADD") in medians:
        times = {command: (medians[OURS, command][0], medians[weave_net, command][0]) for command in ("ADD", "DEL")}
        rows = [(f"CNI {command}, ms", ours, theirs, ours / theirs) for command, (ours, theirs) in times.items()]
        yield Table("cni", ("measurement", OURS, weave_net, "ratio"), rows)


def _write_objects(path: Path, pods: int) -> None:
    """Write a cluster of one node with pods that have yet to start. A policy admits only each other to them."""
    policy: dict[str, object] = {"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]}
    names = ({"namespace": "bench", "name": f"pod-{number}", "uid": f"uid-{number}"} for number in range(pods))
    objects = {
        "nodes": [{"metadata": {"name": NODE}}],
        "namespaces": [{"metadata": {"name": "bench"}}],
        "networkpolicies": [{"metadata": {"namespace": "bench", "name": "own"}, "spec": policy}],
        "pods": [{"metadata": name, "spec": {"nodeName": NODE}, "status": {"phase": "Pending"}} for name in names],
    }
    path.write_text(json.dumps(objects))


@contextlib.contextmanager
def _run_policy_node(lab: Cluster, number: int, checkout: Path, objects: Path) -> Iterator[Contender]:
    """Run a checkout's router and weave-npc, with an API server of their own."""
    host, directory = lab.underlay.host(number), lab.directory / f"h{number}"
    socket, npc_socket, plugin = str(directory / "weaver.sock"), str(directory / "npc.sock"), directory / "weave-net"
    # As in the DaemonSet, weave-npc becomes another user, who must reach its files.
    os.environ.update(WEAVE_NPC_SOCKET=npc_socket, WEAVE_NPC_USER="65533")
    lab.directory.chmod(0o755)
    router = lab.routers[number] = Router(host, directory, ipam=RANGE, build=checkout)
    router.start([], "--socket", socket, "--expect-npc")
    plugin.symlink_to(checkout / CNI_SHIM.relative_to(_CHECKOUT))
    with contextlib.ExitStack() as stack:
        with enter_namespace(host.namespace):
            url = stack.enter_context(run_api_server(objects))
            flags = ["--node-name", NODE, "--api-server", url, "--socket", npc_socket, "--log-level", "error"]
            npc = subprocess.Popen([sys.executable, "-m", "weave_py.programs.npc", *flags], cwd=checkout)
        stack.callback(stack.enter_context(npc).terminate)
        wait_until(
            "the node is ready", lambda: router.is_responding() and bool(read_status(npc_socket).get("ready")), 60
        )
        environment = {"WEAVE_CNI_SOCKET": socket, "WEAVE_CNI_SPOOL": str(directory / "cni")}
        yield Contender(str(checkout), plugin, _WEAVE, host.namespace, environment=environment, api_url=url)


def _call_for_pod(node: Contender, command: str, number: int, sandbox: str) -> float:
    """Call the plugin as a kubelet's runtime does. Returns the wall time in milliseconds."""
    arguments = f"IgnoreUnknown=1;K8S_POD_NAMESPACE=bench;K8S_POD_NAME=pod-{number};K8S_POD_UID=uid-{number}"
    with enter_namespace(node.namespace):
        return replace(node, environment={**node.environment, "CNI_ARGS": arguments}).call(command, number, sandbox)[0]


def _delete_pod(node: Contender, number: int, sandbox: str) -> None:
    """Delete the sandbox and then the Pod, so that the node keeps its number of pods."""
    _call_for_pod(node, "DEL", number, sandbox)
    request = urllib.request.Request(f"{node.api_url}/api/v1/namespaces/bench/pods/pod-{number}", method="DELETE")
    with enter_namespace(node.namespace):
        urllib.request.urlopen(request).close()


def _compare_checkouts(other: Path, pods: int, calls: int) -> Table:
    """Measure ADD on nodes that run `pods` isolated pods. The calls alternate, so that both meet the same load."""
    timings: tuple[list[float], list[float]] = [], []
    with cluster(ipam=RANGE) as lab, contextlib.ExitStack() as stack:
        _write_objects(objects := lab.directory / "objects.json", pods + calls)
        checkouts = enumerate((_CHECKOUT, other), 1)
        nodes = [stack.enter_context(_run_policy_node(lab, *checkout, objects)) for checkout in checkouts]
        for number in range(pods):
            for node in nodes:
                _call_for_pod(node, "ADD", number, stack.enter_context(namespace()))
        for number in range(pods, pods + calls):
            for node, times in zip(nodes, timings, strict=True):
                with namespace() as sandbox:
                    time.sleep(_SETTLE_S)
                    times.append(_call_for_pod(node, "ADD", number, sandbox))
                    _delete_pod(node, number, sandbox)
    ours, theirs = map(statistics.median, timings)
    row = (f"CNI ADD with weave-npc and {pods} pods, median of {calls}, ms", ours, theirs, f"{ours / theirs:.3f}")
    return Table("cni-policy", ("measurement", "this checkout", str(other), "ratio"), [row])


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench.cni")
    parser.add_argument("--pods", type=int, default=20, help="number of pods for each plugin (default 20)")
    parser.add_argument("--against", type=Path, metavar="CHECKOUT", help="compare ADD with weave-npc to this build's")
    parser.add_argument("--calls", type=int, default=120, help="with --against: calls for each build (default 120)")
    options = parser.parse_args()
    require_root()
    if options.against:
        if not (options.against / CNI_SHIM.relative_to(_CHECKOUT)).exists():
            parser.error(f"{options.against} is not a built checkout: run script/bootstrap there")
        report_tables(_compare_checkouts(options.against.resolve(), options.pods, options.calls))
        return
    with cluster(ipam=RANGE) as lab:
        contenders = _prepare_contenders(lab)
        timings = _measure_plugins(contenders, options.pods + 1)
    report_tables(*_build_tables(timings))


if __name__ == "__main__":
    main()
