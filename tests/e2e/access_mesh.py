"""A mesh with host keys for the tests of access rules, and probes that show which packets arrive."""

import contextlib
import itertools
import json
import os
import re
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from ipaddress import ip_address
from typing import NamedTuple
from urllib.parse import urlencode

from lab.net import inside, load_factor, run
from lab.router import RANGE, Router, socket_in, wait_until
from tests.clusters import Cluster, chain_links, cluster, mesh_links
from tests.e2e.host_keys import start_with_key
from tests.namespaces import within
from weave_py.hosts.access.explanation import explain_connection
from weave_py.hosts.access.mesh import decode_mesh

PORTS = ("tcp:22", "tcp:5432", "udp:514", "ping")
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
_ECHO_REQUESTS = {4: (socket.IPPROTO_ICMP, 8), 6: (socket.IPPROTO_ICMPV6, 128)}
_BYPASS_NETFILTER = "net.bridge.bridge-nf-call-iptables=0", "net.bridge.bridge-nf-call-ip6tables=0"
# The kernel gives out none of these.
_client_ports = itertools.cycle(range(10000, 32000))


class End(NamedTuple):
    """A host or a container. `name` is that in a line of rules."""

    name: str
    namespace: str
    addresses: tuple[str, ...]


class Attempt(NamedTuple):
    source: End
    address: str
    port: str


class AccessMesh:
    """Hosts named host1, host2, ..., of which the first has the authority."""

    def __init__(self, testbed: Cluster, flags: tuple[str, ...], is_chain: bool) -> None:
        self.testbed, self._flags, self._is_chain = testbed, flags, is_chain
        self.ends: dict[str, End] = {}
        self._numbers = itertools.count(1)

    def start(self, number: int, *flags: str, wait: bool = True) -> None:
        peers = [] if number == 1 else [number - 1 if self._is_chain else 1]
        start_with_key(self.testbed, number, peers, *self._flags, *flags, wait=wait)

    def expose(self, number: int) -> End:
        router = self.testbed.routers[number]
        return self._add_end(f"host{number}", f"host{number}", router.host.namespace, router.weave("expose"))

    def attach(self, number: int, name: str, *addresses: str, namespace: str = "") -> End:
        router, namespace = self.testbed.routers[number], namespace or self.create_namespace()
        output = router.weave("attach", *addresses, namespace)
        for address in output.split():
            router.add_name(f"{name}.weave.local", namespace, address)
        return self._add_end(name, f"container:{name}@host{number}", namespace, output)

    def create_namespace(self) -> str:
        return self.testbed.underlay.container(next(self._numbers))

    def _add_end(self, key: str, name: str, namespace: str, addresses: str) -> End:
        self.ends[key] = End(name, namespace, tuple(addresses.split()))
        return self.ends[key]

    def weave(self, number: int, *words: str, stdin: bytes = b"", **variables: str) -> tuple[int, str]:
        router = self.testbed.routers[number]
        assignments = [*router.list_command_variables(), f"WEAVE_CONFIG={self.testbed.directory}/config"]
        command = inside(router.host.namespace, "env", *assignments, sys.executable, "-m", "weave_py.cli", *words)
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        result = subprocess.run(command, input=stdin, env=os.environ | variables, check=False, **pipes)
        return result.returncode, result.stdout.decode()

    def apply(self, text: str, mode: str = "enforce") -> None:
        """Do what `weave access apply` does after its checks, without the start of a program."""
        self.testbed.routers[1].post("/access", urlencode({"mode": mode, "text": text}))
        self.await_rules()

    def set_groups(self, number: int, groups: str) -> None:
        self.testbed.routers[1].post("/groups", urlencode({"hosts": f"host{number}", "groups": groups}))

    def _list_running(self) -> list[Router]:
        return [router for router in self.testbed.routers.values() if router.process is not None]

    def await_rules(self) -> None:
        running = len(self._list_running())

        def are_current() -> bool:
            states = json.loads(self.testbed.routers[1].get("/access/hosts?wait=true"))
            current = sum(state == "current" or "--keys-optional" in cause for state, cause in states.values())
            return current == running or print(states)

        wait_until("all hosts enforce the rules", are_current, 20)

    def await_addresses(self) -> None:
        """Wait until all routers know the ends with their names, and have given them to weave-npc."""

        def knows_ends(router) -> bool:
            owners = json.loads(router.get("/access"))["Addresses"]
            return all(
                one in owners and (key in owners[one][2] or key == end.name)
                for key, end in self.ends.items()
                for one in end.addresses
            )

        running = self._list_running()
        wait_until("all routers know the addresses", lambda: all(map(knows_ends, running)), 20)

    def list_explained(self, attempts: Iterable[Attempt], number: int = 1) -> set[Attempt]:
        """Return the attempts that `explain` calls allowed."""
        mesh = decode_mesh(
            *(json.loads(self.testbed.routers[number].get(path)) for path in ("/access", "/access/gateways"))
        )
        return {
            one
            for one in attempts
            if explain_connection(mesh, one.source.name, one.address, one.port, lambda host: {})[0]["Allowed"]
        }

    def attempt(self, source: str, destination: str, port: str = "tcp:22") -> Attempt:
        return Attempt(self.ends[source], self.ends[destination].addresses[0], port)

    def list_attempts(self) -> list[Attempt]:
        pairs = itertools.permutations(self.ends.values(), 2)
        return [Attempt(source, one, port) for source, other in pairs for one in other.addresses for port in PORTS]

    def find_npc(self, number: int) -> int:
        return int(re.findall(r"Started weave-npc .* process (\d+)", self.testbed.routers[number].log)[-1])

    def kill_npc(self, number: int) -> None:
        os.kill(self.find_npc(number), signal.SIGKILL)

    def list_tables(self, number: int) -> str:
        return run(*inside(self.testbed.routers[number].host.namespace, "nft", "list", "tables"))


@contextlib.contextmanager
def open_mesh(
    count: int, *flags: str, fastdp: bool = False, encrypts: bool = False, is_chain: bool = False
) -> Iterator[AccessMesh]:
    with cluster(ipam=RANGE, dns=True, fastdp=fastdp) as testbed:
        # Without ESP, which a kernel may lack, only trusted links use fastdp.
        flags += ("--trusted-subnets=0.0.0.0/0", "--keys-optional") * (fastdp and not encrypts) + (
            "--no-discovery",
        ) * is_chain
        mesh = AccessMesh(testbed, (*flags, "--ipalloc-init=consensus=1"), is_chain)
        for number in range(1, count + 1):
            # This is so on a host without br_netfilter.
            run(*inside(testbed.underlay.host(number).namespace, "sysctl", "-w", *_BYPASS_NETFILTER))
        mesh.start(1)
        mesh.expose(1)
        for number in range(2, count + 1):
            mesh.start(number, "--ipalloc-init=observer", wait=False)
        wait_until("all routers answer", lambda: all(each.is_responding() for each in testbed.routers.values()), 120)
        testbed.await_links((chain_links if is_chain else mesh_links)(count))
        testbed.routers[1].post("/members")
        for number in range(2, count + 1):
            mesh.expose(number)
        try:
            yield mesh
        finally:
            for number, router in testbed.routers.items():
                print(f"--- host{number}", *re.findall(r".*(?:npc|ERRO|Traceback).*", router.log)[-30:], sep="\n")


# --- probes ---


def _open_sockets(namespace: str, requests: list[tuple[int, int, int]]) -> list[socket.socket]:
    return within(namespace, lambda: [socket.socket(*request) for request in requests])


def _describe_socket(attempt: Attempt) -> tuple[int, int, int]:
    version = ip_address(attempt.address).version
    if attempt.port == "ping":
        return _FAMILIES[version], socket.SOCK_DGRAM, _ECHO_REQUESTS[version][0]
    return _FAMILIES[version], socket.SOCK_STREAM if attempt.port[:3] == "tcp" else socket.SOCK_DGRAM, 0


def prepare_probes(namespace: str) -> None:
    """Permit ping sockets, and answer each datagram to a closed port."""
    settings = "ipv4.ping_group_range=0 0", "ipv4.icmp_ratemask=0", "ipv6.icmp.ratemask=0"
    run(*inside(namespace, "sysctl", "-w", *(f"net.{setting}" for setting in settings)))


def list_answered(attempts: Iterable[Attempt], expected: Iterable[Attempt] = ()) -> set[Attempt]:
    """Return the attempts that reach their destination. Its kernel answers also if no program listens.

    This waits long for the `expected` answers, and then briefly for others.
    """
    sockets, answered, poll = {}, set(), select.poll()
    with contextlib.ExitStack() as stack:
        for source, group in itertools.groupby(sorted(attempts), lambda attempt: attempt.source):
            own = list(group)
            for attempt, sock in zip(
                own, _open_sockets(source.namespace, list(map(_describe_socket, own))), strict=True
            ):
                sockets[sock.fileno()] = attempt
                poll.register(stack.enter_context(sock), select.POLLIN | select.POLLOUT * (attempt.port[:3] == "tcp"))
                sock.setblocking(False)
                # A port of an earlier attempt would meet its conntrack entry.
                sock.bind(("", next(_client_ports)))
                sock.connect_ex((attempt.address, int(attempt.port.partition(":")[2] or 0)))
                if attempt.port[:3] != "tcp":
                    sock.send(bytes([_ECHO_REQUESTS[ip_address(attempt.address).version][1], *bytes(7)]))
        awaited, deadline = set(expected), time.monotonic() + 2.5
        while events := poll.poll(1000 * max(0.15 * load_factor(), bool(awaited) * (deadline - time.monotonic()))):
            for descriptor, _ in events:
                poll.unregister(descriptor)
                answered.add(sockets[descriptor])
            awaited -= answered
    return answered


def await_answered(attempts: list[Attempt], expected: set[Attempt]) -> None:
    """Wait until the expected attempts succeed. No other may succeed meanwhile."""

    def is_complete() -> bool:
        answered = list_answered(attempts, expected)
        assert not answered - expected, "denied packets arrive"
        return answered == expected or print("unanswered:", expected - answered)

    wait_until("the allowed packets arrive", is_complete, 15, 0)


class Stream:
    """An established TCP connection to a port of its own."""

    def __init__(self, stack: contextlib.ExitStack, client: End, server: End, port: int, dialled: str = "") -> None:
        listener = stack.enter_context(socket_in(server.namespace))
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("", port))
        listener.listen()
        self._client = stack.enter_context(socket_in(client.namespace))
        self._client.settimeout(20)
        host, _, dialled_port = (dialled or f"{server.addresses[0]}:{port}").partition(":")
        self._client.connect((host, int(dialled_port)))
        self._server = stack.enter_context(listener.accept()[0])

    def list_working(self, timeout: float) -> list[bool]:
        """Whether new bytes pass from the server, and then from the client."""
        token, working = os.urandom(8), []
        for sender, receiver in (self._server, self._client), (self._client, self._server):
            received = b""
            with contextlib.suppress(ConnectionError):
                sender.send(token)
                while not received.endswith(token) and select.select([receiver], [], [], timeout)[0]:
                    received += receiver.recv(1 << 16)
            working.append(received.endswith(token))
        return working

    @property
    def works(self) -> bool:
        return all(self.list_working(10 * load_factor()))

    def await_end(self) -> None:
        wait_until("the connection ends", lambda: not any(self.list_working(0.3)), 15, 0)


@contextlib.contextmanager
def flood(source: End, address: str, port: int, pause: float = 0.003) -> Iterator[None]:
    """Send SYNs, each of a new connection."""
    is_over = threading.Event()

    def send_segments() -> None:
        while not is_over.wait(pause):
            with socket.socket() as sock:
                sock.setblocking(False)
                sock.connect_ex((address, port))

    thread = threading.Thread(target=within, args=(source.namespace, send_segments))
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def count_arrivals(namespace: str, port: int) -> None:
    """Count the segments to a port that pass the other rules of a namespace."""
    chain = f"chain input {{ type filter hook input priority 1000; tcp dport {port} counter; }}"
    run(*inside(namespace, "nft", f"table inet arrivals {{ {chain}; }}"))


def read_arrivals(namespace: str) -> int:
    return int(re.findall(r"packets (\d+)", run(*inside(namespace, "nft", "list table inet arrivals")))[0])
