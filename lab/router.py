"""Runs routers in the lab's hosts: weave_py, or a foreign router (Weave Net 2.8) given by its path.

Each router runs in its host's namespace, keeps its state and log in its own directory, and is stopped by its PID.
"""

import contextlib
import ctypes
import http.client
import json
import os
import re
import select
import signal
import socket
import subprocess
import sys
import time
import urllib.parse
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from lab.environment import read_offload_settings
from lab.net import Host, LabError, inside, load_factor, open_pidfd, run

_HTTP_ADDRESS = "127.0.0.1:6784"
RANGE = "10.32.0.0/12"
# An emulated guest needs more, and its load average does not show how busy its host is.
_RESPONSE_TIMEOUT_S = float(os.environ.get("WEAVE_TEST_RESPONSE", "10"))
_START_TIMEOUT_S = 60.0
_CPU_CLOCK = 2
_FAILOVER = re.compile("link withdrawn|on hold: probes are not answered")
# A documentation address (RFC 5737): the lab has no upstream name server.
_UPSTREAM = "192.0.2.53"


def peer_name(number: int) -> str:
    """Return the peer name of host `number`."""
    return f"0a:00:00:00:{number >> 8:02x}:{number & 0xFF:02x}"


def select_open_mesh(flags: Sequence[str]) -> list[str]:
    """Return the flag for a mesh without a password, unless these flags decide on the password."""
    return [] if any(flag.startswith("--password") for flag in flags) else ["--password-optional"]


@dataclass(frozen=True, slots=True)
class Response:
    """A response of the HTTP API."""

    status: int
    text: str


@dataclass(slots=True)
class Router:
    """A router process, and a client of its HTTP API.

    `foreign` is the path of another router program, and `build` the directory of another build of weave_py. `ipam` is
    the allocation range; without one, IPAM is off. Without `fastdp` only sleeve is used. `without` lists the
    capabilities that are dropped from the process. With the `password` None the mesh is open, and with an empty one the
    router's defaults apply.
    """

    host: Host
    directory: Path
    foreign: str | None = None
    password: str | None = None
    ipam: str = ""
    dns: bool = False
    build: Path | None = None
    fastdp: bool = False
    without: Sequence[str] = ()
    nickname: str = ""
    process: subprocess.Popen[bytes] | None = field(default=None)
    launched: int | None = None

    @property
    def pid(self) -> int:
        """The PID of the process that was started. For a foreign router, this is its parent."""
        if self.launched is not None:
            return self.launched
        if self.process is None:
            raise LabError(f"the router of host {self.host.number} was not started")
        return self.process.pid

    @property
    def log(self) -> str:
        """The log so far."""
        return (self.directory / "weaver.log").read_text(errors="replace")

    def start(self, peers: Sequence[str], *flags: str) -> None:
        """Start the router with these peers and additional flags, without waiting for it."""
        self.directory.mkdir(parents=True, exist_ok=True)
        command = [
            *inside(self.host.namespace),
            *self._program(),
            *self.flags(),
            *self._isolate_root(),
            *self._open_mesh(flags),
            *flags,
            *peers,
        ]
        environment = {**os.environ, "CHECKPOINT_DISABLE": "1", "WEAVE_PASSWORD": self.password or ""}
        if self.build is not None:
            environment["PYTHONPATH"] = os.pathsep.join(filter(None, (str(self.build), environment.get("PYTHONPATH"))))
        with (self.directory / "weaver.log").open("ab") as log:
            self.process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.directory,
                env=environment,
                start_new_session=True,
            )

    def launch(self, peers: Sequence[str], *flags: str) -> None:
        """Start the router as an operator does, with `weave launch`, which waits until the API responds."""
        own_flags = *self.flags(), *self._isolate_root(), *self._open_mesh(flags)
        self.launched = int(self.weave("launch", *own_flags, *flags, *peers))

    def _open_mesh(self, flags: Sequence[str]) -> list[str]:
        return select_open_mesh(flags) if self.password is None and self.foreign is None else []

    def _isolate_root(self) -> list[str]:
        """Create this host's own root directory, and return the flags that isolate the router from the machine's files.

        Otherwise it would report the machine's Docker, CNI and systemd files, and take over Docker's plugin sockets.
        """
        resolv_conf = self._root_directory / "etc/resolv.conf"
        resolv_conf.parent.mkdir(parents=True, exist_ok=True)
        resolv_conf.write_text(f"nameserver {_UPSTREAM}\n")
        host_flags = ["--host-root", str(self._root_directory), "--plugin=false"] if self.foreign is None else []
        return ["--resolv-conf", str(resolv_conf), *host_flags]

    @property
    def _root_directory(self) -> Path:
        return self.directory / "root"

    def weave(self, *arguments: str, check: bool = True) -> str:
        """Run the `weave` command in this router's host, and return its output."""
        variables = self.list_command_variables()
        command = inside(self.host.namespace, "env", *variables, sys.executable, "-m", "weave_py.cli", *arguments)
        return run(*command, check=check)

    def list_command_variables(self) -> list[str]:
        """Return the assignments with which the `weave` command finds this router's files."""
        variables = [f"WEAVE_RUN_DIR={self.directory}", f"WEAVE_LOG_DIR={self.directory}"]
        return [*variables, f"HOST_ROOT={self._root_directory}", f"WEAVE_PASSWORD={self.password or ''}"]

    def flags(self) -> list[str]:
        """Return the flags that every start uses."""
        flags = ["--name", peer_name(self.host.number), "--nickname", self.nickname or f"host{self.host.number}"]
        flags += ["--http-addr", _HTTP_ADDRESS, "--db-prefix", str(self.directory / "weave")]
        flags += [] if self.fastdp else ["--no-fastdp"]
        if self.foreign is None and self.build is None and self.fastdp:
            for name, value in read_offload_settings().items():
                flags.append(f"--{name.removeprefix('WEAVE_').lower().replace('_', '-')}={value}")
        flags += ["--ipalloc-range", self.ipam] if self.ipam else []
        return flags if self.dns else [*flags, "--no-dns"]

    def _program(self) -> list[str]:
        if self.foreign is None:
            dropped = ",".join(f"-{capability}" for capability in self.without)
            setpriv = ["setpriv", "--bounding-set", dropped] if dropped else []
            # The gate names the Debian package's Python, which runs its own copy of the router.
            python = os.environ.get("WEAVE_TEST_PYTHON", sys.executable)
            return [*setpriv, python, "-m", "weave_py.programs.weaver"]
        unshare = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child=KILL", self.foreign]
        return [*unshare, "--weave-bridge", "weave", "--datapath", "datapath", "--docker-api=", "--port", "6783"]

    def _router_pids(self) -> list[int]:
        """Return the PIDs of the router, which may be a child of the started process."""
        if self.launched is not None:
            return [self.launched]
        if self.process is None or self.process.poll() is not None:
            return []
        if self.foreign is None:
            return [self.process.pid]
        children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()
        return [int(child) for child in children] or [self.process.pid]

    def count_failovers(self) -> int:
        """Count the times that the router has left a link for a relay, or fastdp for sleeve, for lack of answers."""
        return len(_FAILOVER.findall(self.log))

    def has_exited(self) -> bool:
        """Whether the started process has exited by itself."""
        return self.process is not None and self.process.poll() is not None

    def cpu_seconds(self) -> float:
        """Return the user and system CPU time of the router so far."""
        # The process's CPU clock is exact, while /proc counts in steps of 10 ms. Source: clock_getcpuclockid(3).
        return sum(time.clock_gettime(~pid << 3 | _CPU_CLOCK) for pid in self._router_pids())

    def resident_bytes(self) -> int:
        """Return the resident set size (RSS) of the router."""
        return sum(
            int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
            for pid in self._router_pids()
        )

    def stop(self, *, kill: bool = False, timeout: float = 15.0) -> int:
        """Stop the router with SIGTERM, or with SIGKILL if `kill` is set. Returns its exit code."""
        if self.launched is not None:
            return self._stop_launched(self.launched, kill=kill, timeout=timeout)
        if self.process is None:
            return 0
        for pid in self._router_pids():
            try:
                os.kill(pid, signal.SIGKILL if kill else signal.SIGTERM)
            except ProcessLookupError:
                continue
        try:
            return self.process.wait(timeout * load_factor())
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait(timeout)
            raise LabError(f"the router of host {self.host.number} did not stop within {timeout:.0f} s") from None
        finally:
            self.process = None

    def reset_host(self) -> None:
        """Remove what a stopped router left on its host: its state, and the bridge with all ports."""
        for path in self.directory.glob("weave*"):
            if path.name != "weaver.log":
                path.unlink()
        (self.directory / "restart.sentinel").unlink(missing_ok=True)
        for link in ("vxlan-6784", "weave", "vethwe-bridge", "vethwe-sleeve"):
            run("ip", "-n", self.host.namespace, "link", "del", link, check=False)

    def _stop_launched(self, pid: int, *, kill: bool, timeout: float) -> int:
        if kill:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            wait_until(f"router {self.host.number} is gone", lambda: not _is_alive(pid), timeout)
            (self.directory / "weaver.pid").unlink(missing_ok=True)
        else:
            self.weave("stop")
        self.launched = None
        return 0

    # --- HTTP API ---

    def get(self, path: str, accept: str = "*/*") -> str:
        """Send a GET request and return the response body. Raises OSError while the router does not listen."""
        return self.request("GET", path, accept=accept).text

    def post(self, path: str, body: str = "") -> str:
        """Send a POST request and return the response body."""
        return self.request("POST", path, body=body).text

    def request(
        self, method: str, path: str, *, body: str = "", accept: str = "*/*", timeout: float = _RESPONSE_TIMEOUT_S
    ) -> Response:
        """Send a request. Some responses wait for other peers and need a longer `timeout` (seconds). Raises OSError."""
        connection = _HostConnection(self.host.namespace, timeout * load_factor())
        headers = {"Accept": accept, "Content-Type": "application/x-www-form-urlencoded"}
        try:
            connection.request(method, path, body or None, headers)
            response = connection.getresponse()
            return Response(response.status, response.read().decode())
        finally:
            connection.close()

    def request_ok(self, method: str, path: str, *, timeout: float = _START_TIMEOUT_S) -> str:
        """Send a request that must succeed, and return the response body. Raises LabError with the error text."""
        try:
            response = self.request(method, path, timeout=timeout)
        except TimeoutError as error:
            raise LabError(f"host {self.host.number}: {method} {path}: no answer within {timeout:.0f} s") from error
        if not 200 <= response.status < 300:
            raise LabError(f"host {self.host.number}: {method} {path}: {response.status} {response.text.strip()}")
        return response.text

    def await_ring(self, *, timeout: float = _START_TIMEOUT_S) -> None:
        """Wait until the IPAM ring exists."""
        self.request_ok("GET", "/ring", timeout=timeout)

    def allocate(self, ident: str, subnet: str = "", *, timeout: float = _START_TIMEOUT_S) -> str:
        """Allocate an address in `subnet` (or the default subnet) for an identifier. Returns it in CIDR notation."""
        return self.request_ok("POST", f"/ip/{ident}/{subnet}".rstrip("/"), timeout=timeout)

    def claim(self, ident: str, cidr: str) -> None:
        """Claim this address for an identifier."""
        self.request_ok("PUT", f"/ip/{ident}/{cidr}")

    def list_allocations(self) -> dict[str, list[str]]:
        """Return the allocated addresses by identifier."""
        rows = json.loads(self.request_ok("GET", "/ip"))["owned"] or []
        return {row["containerid"]: sorted(row["addrs"]) for row in rows}

    def add_name(self, hostname: str, ident: str, address: str) -> None:
        """Register a name for an identifier's address."""
        self.request_ok("PUT", f"/name/{ident}/{address}?{urllib.parse.urlencode({'fqdn': hostname})}")

    def await_dns_address(self) -> str:
        """Wait until the DNS server has an address, which may come from IPAM, and return it."""
        wait_until("names are served", lambda: self.request("GET", "/dns-address").status == 200, _START_TIMEOUT_S)
        return self.get("/dns-address")

    def remove_peer(self, peer: str) -> str:
        """Take over a dead peer's address ranges (`weave rmpeer`), and return the response."""
        return self.request_ok("DELETE", f"/peer/{peer}")

    def rotate_password(self) -> None:
        """Send a new password to all peers, and wait until they have confirmed it."""
        self.request_ok("POST", "/password")
        self.await_password_confirmations()

    def await_password_confirmations(self) -> None:
        """Wait until all peers have the newest password. One request waits only 3 s, which a starved peer misses."""
        wait_until(
            "all peers have the new password", lambda: json.loads(self.get("/password"))["CanFinish"], _START_TIMEOUT_S
        )

    def finish_password_rotation(self) -> None:
        """Retire the old passwords. The router refuses that if a peer's confirmation is late, so this retries."""
        wait_until(
            "the old passwords are retired",
            lambda: self.request("POST", "/password/finish").status == 200,
            _START_TIMEOUT_S,
        )

    def metric(self, name: str) -> float:
        """Return the value of a metric that has no labels."""
        for line in self.get("/metrics").splitlines():
            if line.startswith(f"{name} "):
                return float(line.split()[1])
        raise LabError(f"host {self.host.number} has no metric {name}")

    def report(self) -> dict[str, Any]:
        """Return the router's report."""
        return dict(json.loads(self.get("/report", accept="application/json")))

    def list_established_peers(self) -> set[str]:
        """Return the names of the peers to which a connection is established."""
        return set(re.findall(r" established .*?((?:[0-9a-f]{2}:){5}[0-9a-f]{2})\(", self.get("/status/connections")))

    def is_responding(self) -> bool:
        """Whether the HTTP API responds."""
        try:
            self.get("/status")
        except OSError:
            return False
        return True


def _is_alive(pid: int) -> bool:
    """Whether any thread of a process runs."""
    try:
        descriptor = open_pidfd(pid)
    except ProcessLookupError:
        return False
    try:
        poller = select.poll()
        poller.register(descriptor, select.POLLIN)
        return not poller.poll(0)
    finally:
        os.close(descriptor)


class _HostConnection(http.client.HTTPConnection):
    """An HTTP connection to the loopback address of another network namespace."""

    def __init__(self, namespace: str, timeout: float) -> None:
        super().__init__("127.0.0.1", 6784, timeout=timeout)
        self._namespace = namespace

    def connect(self) -> None:
        self.sock = socket_in(self._namespace)
        self.sock.settimeout(self.timeout)
        self.sock.connect(("127.0.0.1", 6784))


def socket_in(
    namespace: str, kind: int = socket.SOCK_STREAM, family: int = socket.AF_INET, protocol: int = 0
) -> socket.socket:
    """Create a socket in another network namespace, from a temporary thread that enters it. Raises OSError."""

    def create() -> socket.socket:
        descriptor = os.open(f"/run/netns/{namespace}", os.O_RDONLY | os.O_CLOEXEC)
        try:
            if ctypes.CDLL(None, use_errno=True).setns(descriptor, 0):
                raise OSError(ctypes.get_errno(), f"unable to enter {namespace}")
            return socket.socket(family, kind, protocol)
        finally:
            os.close(descriptor)

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(create).result()


def wait_until(what: str, holds: Callable[[], bool], timeout: float, interval: float = 0.2) -> float:
    """Poll until `holds` is true, and return the seconds that it took.

    Raises LabError, which names `what`, after the timeout. The timeout grows with the machine's load.
    """
    started = time.monotonic()
    while time.monotonic() - started < timeout * load_factor():
        if holds():
            return time.monotonic() - started
        time.sleep(interval)
    raise LabError(f"timed out after {time.monotonic() - started:.0f} s waiting for: {what}")


def weave(host: Host, *arguments: str, check: bool = True) -> str:
    """Run the `weave` command in a host, and return its output."""
    return run(*inside(host.namespace, sys.executable, "-m", "weave_py.cli", *arguments), check=check)
