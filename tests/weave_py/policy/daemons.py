"""Runs weave-npc on the nodes of a site, with a stand-in API server."""

import contextlib
import json
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from lab.net import load_factor, run
from lab.router import wait_until
from linux.netns import run_in_namespace
from tests.clusters import START_TIMEOUT_S
from tests.weave_py.policy.cases import FIXTURES, PORT, api_pod
from tests.weave_py.policy.site import Probe, Site
from tests.weave_py.shared.kube_api.api_server import ApiServer, serving

Document = dict[str, Any]
# The server of the table, a pod that its policy lets in, and one that it does not.
SERVER, ALLOWED_CLIENT, DENIED_CLIENT = "10.32.1.3", "10.32.1.1", "10.32.3.1"
_LINGER_TIMEOUT_S = 30.0
_AS_IN_THE_POD = ("setpriv", "--bounding-set", "-net_raw")


class Daemon:
    """One node's weave-npc as a process."""

    # What Python is started with.
    program: Sequence[str] = ("-m", "weave_py.programs.npc")

    def __init__(self, site: Site, node: str, url: str, directory: Path, flags: Sequence[str] = ()) -> None:
        self.node = node
        self.socket = str(directory / f"{node}.sock")
        self._host = site.hosts[node]
        self._log = directory / f"{node}.log"
        self._flags = ["--node-name", node, "--api-server", url, "--socket", self.socket]
        self._flags += ["--log-level", "debug", *flags]
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, *, wait: bool = True) -> Daemon:
        with self._log.open("ab") as log:
            command = ["ip", "netns", "exec", self._host, *_AS_IN_THE_POD, sys.executable, *self.program, *self._flags]
            self._process = subprocess.Popen(command, stdout=log, stderr=log)
        if wait:
            self.await_ready()
        return self

    def await_ready(self) -> None:
        wait_until(f"weave-npc of {self.node} is ready", lambda: self.ready() or self.ended(), START_TIMEOUT_S)
        assert not self.ended(), self.log

    def ended(self) -> bool:
        return self._process is not None and self._process.poll() is not None

    def stop(self, number: int = signal.SIGTERM) -> None:
        if self._process is not None:
            if self._process.poll() is None:
                self._process.send_signal(number)
            self._process.wait(20 * load_factor())
            self._process = None

    @property
    def log(self) -> str:
        return self._log.read_text()

    @property
    def exit_status(self) -> int | None:
        assert self._process is not None
        return self._process.poll()

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def ask(self, request: Document, timeout: float = 20.0) -> Document:
        """Send a request to its control socket."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
            sock.settimeout(timeout * load_factor())
            sock.connect(self.socket)
            sock.sendall(json.dumps(request).encode() + b"\n")
            with sock.makefile("rb") as lines:
                answer: Document = json.loads(lines.readline())
                return answer

    def status(self) -> Document:
        found: Document = self.ask({"ask": "status"})["answer"]
        return found

    def await_lingering(self, *pods: str) -> None:
        """Wait until exactly these pods of its node have outlived their Pods."""

        def list_lingering() -> tuple[str, ...]:
            return tuple(pod["pod"] for pod in self.ask({"ask": "pods"})["answer"] if pod.get("lingering"))

        wait_until(f"the lingering pods are {pods}", lambda: list_lingering() == pods, _LINGER_TIMEOUT_S)

    def ready(self) -> bool:
        with contextlib.suppress(OSError, ValueError):
            return bool(self.status()["ready"])
        return False

    def fetch(self, path: str) -> tuple[int, str]:
        """Request a path from its HTTP port, on its host."""
        command = ["curl", "-s", "-o", "-", "-w", "\n%{http_code}", f"http://127.0.0.1:6781{path}"]
        done = subprocess.run(
            ["ip", "netns", "exec", self._host, *command], capture_output=True, text=True, timeout=300, check=False
        )
        text, _, code = done.stdout.rpartition("\n")
        return int(code), text


@contextlib.contextmanager
def cluster(site: Site) -> Iterator[tuple[ApiServer, str]]:
    """An API server with the nodes, namespaces and pods of the table of cases; yields it with its URL."""
    with ExitStack() as stack:
        place = f"/run/netns/{site.outside}"
        bind = (site.underlay.host(9).address, 0)
        server = run_in_namespace(place, lambda: stack.enter_context(serving(bind=bind)))
        fill(server)
        yield server, server.url


def fill(server: ApiServer) -> None:
    fixture = FIXTURES["base"]
    for name, node in fixture["nodes"].items():
        addresses = [{"type": "InternalIP", "address": address} for address in node["ips"]]
        server.objects.put("nodes", {"metadata": {"name": name}, "status": {"addresses": addresses}})
    for name, namespace in fixture["namespaces"].items():
        server.objects.put("namespaces", {"metadata": {"name": name, "labels": namespace["labels"]}})
    for pod in fixture["pods"]:
        server.objects.put("pods", api_pod(pod, "2026-01-01T00:00:00Z"))


@contextlib.contextmanager
def daemons(site: Site, url: str, *flags: str, nodes: Sequence[str] = ("n1", "n2")) -> Iterator[list[Daemon]]:
    """Run weave-npc on these nodes; processes and tables are removed at the end."""
    with tempfile.TemporaryDirectory(prefix="weave-npc-") as directory:
        made = [Daemon(site, node, url, Path(directory), flags) for node in nodes]
        try:
            for daemon in made:
                daemon.start(wait=False)
            for daemon in made:
                daemon.await_ready()
            yield made
        finally:
            for daemon in made:
                daemon.stop()
                for table in ("inet weave_npc", "inet weave_npc_ended", "inet weave_npc_names", "bridge weave_npc"):
                    command = ["ip", "netns", "exec", site.hosts[daemon.node], "nft", f"delete table {table}"]
                    subprocess.run(command, capture_output=True, check=False)


def make_program(**timing: float) -> Sequence[str]:
    """A value for `Daemon.program` that changes these fields of `TIMING`."""
    patch = f"from weave_py.policy import timing; timing.TIMING = timing.TIMING._replace(**{timing})"
    return "-c", f"{patch}; from weave_py.programs.npc import main; main()"


def reaches(place: Site, source: str, destination: str = SERVER, port: int = PORT) -> bool:
    """Whether a connection is answered. If it should not be, the wait is short."""
    probe = Probe(place.pods[source], source, destination, "TCP", port)
    return place.reached([probe], [False])[0]


def judged(place: Site) -> tuple[bool, bool]:
    """Whether the allowed pod and the denied one reach the server."""
    return reaches(place, ALLOWED_CLIENT), reaches(place, DENIED_CLIENT)


def nft(place: Site, command: str, node: str = "n1") -> str:
    """Run `nft` on a node and return its output."""
    return run("ip", "netns", "exec", place.hosts[node], "nft", command)
