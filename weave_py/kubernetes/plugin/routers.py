"""Finds the router of each node with two requests, and runs commands in it.

With the chart's `router.enabled=false`, the pods have only weave-npc, which then takes the router's place here.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import NamedTuple
from urllib.parse import quote_plus

from weave_py.kubernetes.plugin.client import (
    EXIT_TIMEOUT,
    HEAD_START_S,
    SYSTEM,
    Kubectl,
    KubectlError,
    Result,
    parse_objects,
)
from weave_py.kubernetes.plugin.invocation import Invocation
from weave_py.kubernetes.plugin.node_output import read_totals
from weave_py.kubernetes.plugin.objects import (
    DAEMONSET,
    NPC_CONTAINER,
    ROUTER_CONTAINER,
    Object,
    PluginError,
    find_condition,
    find_named,
    get_field,
    get_pod_spec,
)
from weave_py.kubernetes.plugin.placement import ALL_BUT_WINDOWS, selects_node
from weave_py.kubernetes.plugin.plugin_input import RUNNING_STATES, WEAVE_NET, Section, find_document
from weave_py.kubernetes.plugin.terminal import warn

ROUTER_SELECTOR = f"--selector=name={DAEMONSET}"
# The time limit for a command that only asks the router for its state.
ROUTER_TIMEOUT_S = 30
# How many routers are asked in turn for something that any of them can answer.
_MAX_CANDIDATES = 3
# A node that the mesh has lost counts as dead if its kubelet, too, is silent for this long.
_KUBELET_TIMEOUT_S = 3
# Weave Net's image, which a pod may still have during a migration, lacks this file and the plugin's steps.
EXIT_OLD_IMAGE = 99
_IMAGE_TEST = f"test -e /usr/local/bin/kubectl-weave || exit {EXIT_OLD_IMAGE}"
_STANDALONE_COMMANDS = ("doctor", "check", "npc", "logs")


class Router(NamedTuple):
    """A node and its pod."""

    node: str
    state: str  # one word: Ready, NotReady, or the reason why no router runs
    pod: Object

    @property
    def pod_name(self) -> str:
        return get_field(self.pod, "metadata", "name") or "-"

    @property
    def is_running(self) -> bool:
        return self.state in RUNNING_STATES

    @property
    def container(self) -> Object:
        return find_named(self.pod["spec"]["containers"], _choose_container(self.pod))

    @property
    def is_weave_net(self) -> bool:
        """Whether the pod's image has the name of Weave Net's, as during a migration or a rollback."""
        return "/weave-kube" in self.container.get("image", "")

    def build_exec(self, *command: str, options: Sequence[str] = ()) -> list[str]:
        """Return kubectl's arguments for running a command in the router's container."""
        return ["exec", SYSTEM, self.pod_name, f"--container={_choose_container(self.pod)}", *options, "--", *command]

    def build_filter(self, *command: str) -> list[str]:
        """Return kubectl's arguments for a command that reads standard input."""
        return self.build_exec(*command, options=["--stdin"])


class Routers:
    """The routers at one moment. Raises PluginError if the command or its --node does not fit the cluster."""

    def __init__(self, kubectl: Kubectl, invocation: Invocation) -> None:
        self._kubectl = kubectl
        self._invocation = invocation
        pods = [pod for pod in kubectl.list_objects(SYSTEM, "pods", ROUTER_SELECTOR) if pod["spec"].get("nodeName")]
        self.is_standalone = any(_is_standalone(pod["spec"]) for pod in pods)
        if self.is_standalone:
            _require_standalone_command(invocation.command)
        self.program = "policy controller" if self.is_standalone else "router"
        self.pods = [Router(pod["spec"]["nodeName"], _describe_pod(pod), pod) for pod in pods]
        best = {router.node: router for router in sorted(self.pods, key=_rank_pods_of_node)}
        # Both pods' probes reach the router in charge, and a new pod is first probed a moment after its takeover.
        for name in {router.node for router in self.pods if router.state == "Ready"}:
            best[name] = best[name]._replace(state="Ready")
        nodes = {node["metadata"]["name"]: node for node in kubectl.list_objects("nodes")}
        # The Nodes that are not meant to run a router. The DaemonSet is read only if some have no pod.
        self.ignored = {
            name: node
            for name, node in nodes.items()
            if name not in best and not selects_node(get_pod_spec(self.daemonset) or ALL_BUT_WINDOWS, node)
        }
        self.nodes = [node for name, node in nodes.items() if name not in self.ignored]
        self.by_node: dict[str, Router] = {}
        for node in self.nodes:
            name = node["metadata"]["name"]
            self.by_node[name] = best.get(name, Router(name, "NoPod", {}))
            if name in best and find_condition(node, "Ready").get("status") == "Unknown":
                self.by_node[name] = best[name]._replace(state="NodeUnreachable")
        # The newest ready pod comes first, since it has the newest image during an upgrade.
        self.running = sorted((one for one in self.by_node.values() if one.is_running), key=_rank_router)[::-1]
        self._responsive: Router | None = None
        # Why each router that was asked has not answered.
        self.failures: dict[str, str] = {}
        for name in invocation.nodes:
            if name in self.ignored:
                raise PluginError(f"the DaemonSet does not select the node {name}; see 'kubectl weave status'")
            if name not in self.by_node:
                raise PluginError(f"the cluster has no node '{name}'; see 'kubectl get nodes'")

    @cached_property
    def daemonset(self) -> Object | None:
        """The DaemonSet; None also if the user may not read it."""
        result = self._kubectl.attempt("get", "--output=json", SYSTEM, f"daemonset/{DAEMONSET}")
        return next(iter(parse_objects(result.text)), None)

    @property
    def selected(self) -> list[Router]:
        """The routers of --node, or else all."""
        return [self.by_node[name] for name in sorted(set(self._invocation.nodes or self.by_node))]

    def choose(self, node: str = "") -> Router:
        """Return the running router of a node, by default the newest ready one that answers. Raises PluginError."""
        if node:
            router = self.by_node.get(node, Router(node, "no such node", {}))
            if router.is_running and not self._responsive and self._probe(router, HEAD_START_S).code == EXIT_TIMEOUT:
                self.survey()
                router = self.by_node[node]
            if not router.is_running:
                raise PluginError(f"no {self.program} runs on {node}: {router.state}; see 'kubectl weave doctor'")
            return router
        if not self.running:
            self.require_installation()
            self.warn_of_missing()
            raise PluginError(self.describe_outage())
        answer = None if self._responsive or len(self.running) == 1 else self._find_answering()
        return self._responsive or (answer[0] if answer else self.running[0])

    def survey(self, timeout: int = ROUTER_TIMEOUT_S) -> tuple[Router, Object | None] | None:
        """Return a router that answers, with the mesh's totals unless its image is too old. None if none answers.

        Kubernetes takes most of a minute to notice a dead node. This marks those that the mesh has lost already.
        """

        def ask(router: Router) -> tuple[Router, Object | None] | None:
            command = router.build_exec("sh", "-c", f"{_IMAGE_TEST}; exec weave-kube plugin status")
            result = self._kubectl.attempt(*command, timeout=min(timeout, ROUTER_TIMEOUT_S))
            if (totals := read_totals(result.text)) or result.code == EXIT_OLD_IMAGE:
                return router, totals
            self.failures[router.node] = result.errors.strip() or "invalid output"
            return None

        if self.is_standalone or not (answer := self._kubectl.find_first(ask, self.running[:_MAX_CANDIDATES])):
            return None
        self._responsive, totals = answer
        lost = [one for one in self.running if totals and one.node in totals.get("Unreachable", ())]
        results = self._kubectl.map_concurrently(lambda router: self._probe(router, _KUBELET_TIMEOUT_S), lost)
        for router in (one for one, result in zip(lost, results) if result.code not in (0, EXIT_OLD_IMAGE)):
            self.by_node[router.node] = router._replace(state="NodeUnreachable")
            self.running.remove(router)
        return answer

    def _probe(self, router: Router, timeout: int) -> Result:
        return self._kubectl.attempt(*router.build_exec("sh", "-c", _IMAGE_TEST), timeout=timeout)

    def _find_answering(self) -> tuple[Router, int] | None:
        """Return the first router in whose pod a command runs, with the exit code of the image's test."""

        def ask(router: Router) -> tuple[Router, int] | None:
            result = self._probe(router, ROUTER_TIMEOUT_S)
            if result.code in (0, EXIT_OLD_IMAGE):
                return router, result.code
            self.failures[router.node] = result.errors.strip()
            return None

        return self._kubectl.find_first(ask, self.running[:_MAX_CANDIDATES])

    def require_installation(self) -> None:
        if not self.running and not self._kubectl.find_daemonset():
            raise PluginError("weave-net is not installed: kube-system has no DaemonSet of that name")

    def describe_outage(self) -> str:
        consequence = ", so new pods may have no network" if self.is_standalone else ""
        return f"no {self.program} runs in this cluster{consequence}; see 'kubectl weave logs --node NODE'"

    def warn_of_missing(self) -> None:
        for router in self.by_node.values():
            if not router.is_running:
                warn(f"no {self.program} runs on {router.node}: {router.state}")

    def find_responsive(self) -> Router | None:
        """Return a router that answers. Raises PluginError if its image is too old for the plugin's steps."""
        if not (answer := self._find_answering()):
            for error in filter(None, self.failures.values()):
                warn(error)
            return None
        if answer[1] == EXIT_OLD_IMAGE:
            raise refuse_image(self._invocation.command, answer[0])
        return answer[0]

    def require_responsive(self) -> Router:
        """Return a router that can run the plugin's steps. Raises PluginError and KubectlError."""
        if not self.running:
            self.choose()
        if (answer := self.survey()) and answer[1]:
            return answer[0]
        self.failures.clear()
        if (router := self.find_responsive()) is None:
            raise KubectlError
        return router

    def run_doctors(self, routers: Iterable[Router], timeout: int, *, fix: bool = False) -> list[Section]:
        """Run the doctor on these nodes concurrently, each for at most `timeout` seconds."""
        command = ["weave", "doctor", "--json", *(["--fix"] if fix else [])]
        if self.is_standalone:
            command = ["weave-kube", "standalone", "doctor"]

        def diagnose(router: Router) -> Section:
            if not router.is_running:
                return Section("doctor", router.node, router.state, "")
            result = self._kubectl.attempt(*router.build_exec(*command), timeout=timeout)
            if router.is_weave_net and not find_document(result.text):
                return Section("doctor", router.node, WEAVE_NET, "")
            return Section("doctor", router.node, router.state, f"{result.text}\n{result.errors}")

        return self._kubectl.map_concurrently(diagnose, list(routers), "Examining the nodes")

    def find_newest_version(self, diagnoses: Iterable[Section], timeout: int) -> str:
        """Return the version to which the cluster is being upgraded, or has been; "" if no doctor states one."""
        versions = {section.name: section.version for section in diagnoses}
        images = {router.container["image"] for router in self.running if router.node in versions}
        if images and (newest := self.running[0]).container["image"] not in images:
            versions[newest.node] = self.run_doctors([newest], timeout)[0].version
        return next(filter(None, (versions.get(router.node) for router in self.running)), "")

    def locate(self, operand: str) -> tuple[str, str]:
        """Return the name by which `weave` knows a pod, node, address or DNS name, and its node if it has one."""
        if place := self.find_place(operand):
            return place
        if "/" not in operand and ("." in operand or ":" in operand):
            return operand, ""
        remedy = "give a pod as NAMESPACE/NAME, or its namespace with -n"
        raise PluginError(f"there is no pod or node '{operand}'; {remedy}")

    def find_place(self, operand: str) -> tuple[str, str] | None:
        """Return the name by which `weave` knows a pod or node, and that node; None for any other operand."""
        if operand.startswith("node:"):
            return operand, operand.removeprefix("node:").partition(" ")[0]
        if operand.startswith("backend:"):
            place = self.find_place(operand.removeprefix("backend:"))
            return place and (f"backend:{place[0]}", place[1])
        if " " in operand or ":" in operand:
            return None
        namespace, slash, name = operand.partition("/")
        if not slash or namespace == "pod":
            namespace, name = self._invocation.namespace, operand.removeprefix("pod/")
        if pod := self._kubectl.find_object("pod", *([f"--namespace={namespace}"] if namespace else []), "--", name):
            name, node = "{namespace}/{name}".format_map(pod["metadata"]), pod["spec"].get("nodeName", "")
            if node in self.ignored:
                raise PluginError(f"the pod {name} runs on {node}, which the DaemonSet does not select")
            if node not in self.by_node:
                raise PluginError(f"the pod {name} is not scheduled on a node yet")
            return f"node:{node}" if pod["spec"].get("hostNetwork") else name, node
        return (f"node:{operand}", operand) if operand in self.by_node else None


def run_weave(kubectl: Kubectl, router: Router, *arguments: str) -> int:
    """Run `weave` in a router, and return its exit code. A terminal gets tables, and its Ctrl-C ends the command."""
    options = ["--stdin", "--tty"] if sys.stdin and sys.stdin.isatty() and sys.stdout.isatty() else []
    return kubectl.stream(*router.build_exec("weave", *arguments, options=options))


def refuse_image(command: str, router: Router) -> PluginError:
    return PluginError(f"{command} needs a newer image than that of {router.pod_name}: upgrade the DaemonSet first")


def refuse_standalone(daemonset: Object | None, command: str) -> None:
    """Raise PluginError if the command needs routers, but the DaemonSet has none."""
    if _is_standalone(get_pod_spec(daemonset)):
        _require_standalone_command(command)


def _require_standalone_command(command: str) -> None:
    if command == "uninstall":
        raise PluginError("only weave-npc is installed (router.enabled=false): remove it with 'helm uninstall'")
    if command not in _STANDALONE_COMMANDS:
        remedy = "use npc, doctor, check or logs"
        raise PluginError(f"{command} needs the router, but only weave-npc is installed: {remedy}")


def _is_standalone(pod_spec: Object) -> bool:
    return any("--standalone" in container.get("args", ()) for container in pod_spec.get("containers", ()))


def _choose_container(pod: Object) -> str:
    return NPC_CONTAINER if _is_standalone(pod["spec"]) else ROUTER_CONTAINER


def _rank_pods_of_node(router: Router) -> tuple[bool, bool, str]:
    """The pod in charge comes last. In an update, the new one takes over before its startup probe passes."""
    status = find_named(get_field(router.pod, "status", "containerStatuses"), _choose_container(router.pod))
    has_started = router.is_running and bool(status.get("started") or status.get("ready"))
    return has_started, router.is_running, router.pod["metadata"]["creationTimestamp"]


def _rank_router(router: Router) -> tuple[bool, bool, str]:
    created = router.pod["metadata"]["creationTimestamp"]
    return router.state == "Ready", not router.is_weave_net, created


def quote_reason(reason: str | None) -> str:
    """Turn a reason into one printable word, since a kubelet can write any text into a status."""
    return quote_plus(reason or "Unknown")


def _describe_pod(pod: Object) -> str:
    status, name = pod.get("status", {}), _choose_container(pod)
    if pod["metadata"].get("deletionTimestamp"):
        return "Terminating"
    for container in status.get("initContainerStatuses", ()):
        if waiting := get_field(container, "state", "waiting"):
            return f"Init:{quote_reason(waiting.get('reason'))}"
    if not find_named(pod["spec"]["containers"], name):
        # During `uninstall`, the pod's only container starts when the node is clean.
        return "Cleaned" if is_container_ready(pod, NPC_CONTAINER) else "Pending"
    if not (container := find_named(status.get("containerStatuses"), name)):
        return quote_reason(status.get("phase"))
    if container.get("ready"):
        return "Ready"
    if get_field(container, "state", "running"):
        return "NotReady"
    waiting = get_field(container, "state", "waiting")
    return quote_reason(waiting.get("reason")) if waiting else "Terminated"


def is_container_ready(pod: Object, name: str) -> bool:
    return bool(find_named(get_field(pod, "status", "containerStatuses"), name).get("ready"))
