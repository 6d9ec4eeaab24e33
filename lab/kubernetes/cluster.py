"""Starts a cluster, and runs its administrator's commands. The nodes are not Ready until a network is installed."""

import json
import pickle
import subprocess
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from string import Template
from typing import Any, Self

from lab.kubernetes.artifacts import CHECKOUT, FILES, PAUSE_IMAGE, Artifacts
from lab.kubernetes.control_plane import compose_commands
from lab.kubernetes.credentials import create_credentials
from lab.kubernetes.enclosure import PATH, Enclosure, read_log_tail
from lab.kubernetes.node import SWITCH, Node
from lab.kubernetes.settings import DNS_ADDRESS, POD_RANGES, SERVICE_RANGES, Settings
from lab.net import load_factor, run
from lab.router import wait_until

SYSTEM = "kube-system"
# For anything that takes seconds on an idle machine.
TIMEOUT_S = 180.0
_POLL_INTERVAL_S = 0.5
_ARGUMENTS_FILE = "arguments.pickle"
# The host number of a second address beside the control plane, which is outside the cluster as well.
_OUTSIDE_HOST = 2


class Cluster:
    """A running cluster. It ends with `close`, with its `with` block, or with this process."""

    def __init__(self, enclosure: Enclosure, artifacts: Artifacts, settings: Settings) -> None:
        self.artifacts = artifacts
        self.settings = settings
        self.enclosure = enclosure
        directory = self.enclosure.directory
        self.kubeconfig = directory / "credentials/admin.conf"
        self.nodes = [Node(number + 1, self.enclosure, artifacts, settings) for number in range(settings.nodes)]
        self.enter = compose_admin_prefix(enclosure, artifacts, self.kubeconfig)
        self._commands = compose_commands(artifacts.programs, directory, settings)

    @classmethod
    def start(cls, name: str, artifacts: Artifacts, settings: Settings) -> Self:
        """Start a cluster that this process owns."""
        cluster = cls(Enclosure.create(name), artifacts, settings)
        try:
            (cluster.enclosure.directory / _ARGUMENTS_FILE).write_bytes(pickle.dumps((artifacts, settings)))
            cluster._start()
        except BaseException as error:
            error.add_note(cluster._quote_logs())
            cluster.close()
            raise
        return cluster

    @classmethod
    def attach(cls, name: str) -> Self:
        """Return a cluster that another process has started."""
        enclosure = Enclosure(name)
        return cls(enclosure, *pickle.loads((enclosure.directory / _ARGUMENTS_FILE).read_bytes()))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """End the cluster, and remove all its traces."""
        self.enclosure.close()

    def run(self, *command: str, stdin: str = "", timeout: float = TIMEOUT_S) -> subprocess.CompletedProcess[str]:
        """Run an administrator's command in the checkout, and return its exit code and output."""
        words, limit = [*self.enter, *command], timeout * load_factor()
        return subprocess.run(words, input=stdin, capture_output=True, text=True, timeout=limit, check=False)

    def kubectl(self, *arguments: str, check: bool = True, stdin: str = "") -> str:
        """Run kubectl, and return its output. Raises LabError if it fails."""
        return run(*self.enter, "kubectl", *arguments, check=check, stdin=stdin, timeout=TIMEOUT_S)

    def helm(self, *arguments: str) -> str:
        """Run helm for the namespace kube-system, and return its output. Raises LabError if it fails."""
        return run(*self.enter, "helm", "--namespace", SYSTEM, *arguments, stdin="", timeout=2 * TIMEOUT_S)

    def apply(self, *objects: Mapping[str, Any]) -> None:
        """Create or update objects."""
        self.kubectl("apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

    def get_object(self, kind: str, name: str, namespace: str = SYSTEM) -> Any:
        """Return an object. Raises LabError if it does not exist."""
        return json.loads(self.kubectl("get", kind, name, "--namespace", namespace, "--output=json"))

    def list_objects(self, kind: str, *options: str, namespace: str = SYSTEM) -> list[Any]:
        """Return the objects of a kind. `options` are those of `kubectl get`, such as selectors."""
        return list(json.loads(self.kubectl("get", kind, *options, "--namespace", namespace, "--output=json"))["items"])

    def await_rollout(self, workload: str, namespace: str = SYSTEM) -> None:
        """Wait until all pods of a workload, such as `daemonset/weave-net`, are up to date and available."""
        self.kubectl("rollout", "status", workload, "--namespace", namespace)

    def await_nodes(self) -> None:
        """Wait until every node is Ready and has no taint, so that it takes pods."""

        def take_pods() -> bool:
            nodes = self.list_objects("nodes")
            return len(nodes) == len(self.nodes) and all(is_ready(n) and not n["spec"].get("taints") for n in nodes)

        wait_until("all nodes take pods", take_pods, TIMEOUT_S, _POLL_INTERVAL_S)

    def stop_api_server(self) -> None:
        """Kill the API server."""
        self.enclosure.kill_process("kube-apiserver")

    def start_api_server(self) -> None:
        """Start the API server, and wait until it is ready."""
        self.enclosure.start_process("kube-apiserver", self._commands["kube-apiserver"])
        probe = ("kubectl", "get", "--raw=/readyz")
        wait_until("the API server is ready", lambda: not self.run(*probe).returncode, TIMEOUT_S, _POLL_INTERVAL_S)

    @contextmanager
    def pause_controllers(self) -> Iterator[None]:
        """Stop the controller manager for the block, so that Kubernetes does not notice a dead node."""
        self.enclosure.kill_process(name := "kube-controller-manager")
        yield
        self.enclosure.start_process(name, self._commands[name])

    def describe_state(self) -> str:
        """Return nodes, pods, warnings and the routers' last log lines, to explain a failure."""
        queries = (
            "get nodes,pods --all-namespaces --output=wide",
            "get events --all-namespaces --field-selector=type=Warning",
            f"logs --namespace={SYSTEM} --selector=name=weave-net --all-containers --prefix --tail=20 --ignore-errors",
        )
        results = [self.run("kubectl", "--request-timeout=20s", *query.split()) for query in queries]
        return "\n".join(result.stdout + result.stderr for result in results)

    def _start(self) -> None:
        (self.enclosure.directory / "home").mkdir(mode=0o700)
        self._create_switch()
        self.enclosure.start_process("etcd", self._commands["etcd"])
        create_credentials(self.kubeconfig.parent, self.settings)
        with ThreadPoolExecutor() as pool:
            disks = pool.map(Node.replace_disk, self.nodes)
            self.start_api_server()
            list(disks)
            for name in ("kube-controller-manager", "kube-scheduler"):
                self.enclosure.start_process(name, self._commands[name])
            list(pool.map(Node.power_on, self.nodes))
        addons = Template((FILES / "addons.yaml").read_text()).substitute(
            dns_address=DNS_ADDRESS,
            example_com=self.settings.control_plane_addresses[0],
            example_com6=self.settings.control_plane_addresses[1],
            example_org=self.settings.compute_addresses(_OUTSIDE_HOST)[0],
            lameduck="5s" if self.settings.slow_dns else "0s",
            reload="30s" if self.settings.slow_dns else "2s 1s",
            pause_image=PAUSE_IMAGE,
            pod_ranges=",".join(self.settings.select_families(POD_RANGES)),
            service_ranges=",".join(self.settings.select_families(SERVICE_RANGES)),
        )
        self.kubectl("create", "-f", "-", stdin=addons)
        count = len(self.nodes)
        wait_until("the nodes register", lambda: len(self.list_objects("nodes")) == count, TIMEOUT_S, _POLL_INTERVAL_S)

    def _create_switch(self) -> None:
        # A fixed address: a bridge otherwise takes that of a port, and changes it when a node leaves.
        lines = ["link set lo up", f"link add {SWITCH} address 02:99:00:00:00:01 up type bridge"]
        lines.append(f"address add {self.settings.control_plane_addresses[0]}/24 dev {SWITCH}")
        lines.append(f"address add {self.settings.control_plane_addresses[1]}/64 dev {SWITCH} nodad")
        lines.append(f"address add {self.settings.compute_addresses(_OUTSIDE_HOST)[0]}/24 dev {SWITCH}")
        run(*self.enclosure.enter_network, "ip", "-batch", "-", stdin="\n".join(lines))

    def _quote_logs(self) -> str:
        logs = sorted((self.enclosure.directory / "log").iterdir())
        return "\n".join(f"--- {log.name}\n{read_log_tail(log)}" for log in logs)


def compose_admin_prefix(enclosure: Enclosure, artifacts: Artifacts, kubeconfig: Path) -> tuple[str, ...]:
    """Return the words that make a command run as an administrator, with kubectl, helm and the checkout's plugin."""
    return (
        *enclosure.enter_network,
        *("env", f"--chdir={CHECKOUT}", f"HOME={enclosure.directory}/home", f"KUBECONFIG={kubeconfig}"),
        f"PATH={artifacts.programs}:{CHECKOUT}/deploy:{PATH}",
    )


def is_ready(pod_or_node: Mapping[str, Any]) -> bool:
    """Whether an object has the condition Ready."""
    conditions = pod_or_node["status"].get("conditions", [])
    return any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)
