"""A site for egress by name: a client pod on n1, a DNS server behind a Service on n2, and the addresses outside.

The server gives `nNUMBER.ANYTHING` that number's address in `OUTSIDE`, with a TTL of 0. Other names have `records`.
Nothing listens outside: a connection that policy allows is refused there.
"""

import contextlib
import itertools
import re
import select
import socket
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address, ip_network
from typing import Any

from dns.message import AAAA, NXDOMAIN, A, build_response, encode_name, encode_record, parse_query
from lab.net import run
from lab.router import wait_until
from tests.namespaces import within
from tests.weave_py.policy.cases import FIXTURES
from tests.weave_py.policy.daemons import Daemon, cluster, daemons, nft
from tests.weave_py.policy.site import Site, site
from tests.weave_py.shared.kube_api.api_server import ApiServer

Document = dict[str, Any]
NODES = {name: node["ips"] for name, node in FIXTURES["base"]["nodes"].items()}
# The pods shop/front and shop/db, both on n1.
CLIENT, NEIGHBOUR = ("10.32.1.1", "fd00:32:1::1"), ("10.32.1.3", "fd00:32:1::3")
BACKEND = ("10.32.9.9", "fd00:32:9::9")
# Two Services of the one server, of which weave-npc trusts the first.
SERVICE, OTHER_SERVICE = ("10.96.0.10", "fd00:96::a"), ("10.96.0.11", "fd00:96::b")
OUTSIDE = (ip_network("198.18.0.0/15"), ip_network("2001:db8:aa::/64"))
PORT = 443
PATTERNS = ("*.example.com", "api.example.org")
# For addresses that no lookup has given yet.
NUMBERS = itertools.count(1000)
# Shorter than the second after which TCP repeats a SYN. The kernel answers one before `connect` returns.
_FIRST_SYN_S = 0.8
_NUMBERED = re.compile(rb".n(\d+)[^\d]", re.DOTALL)


def get_outside(number: int, version: int = 4) -> str:
    return str(OUTSIDE[version == 6][number])


class Resolver:
    """Serves UDP and TCP on a socket address of the calling thread's namespace. It never truncates, unless told to."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self.records: dict[str, list[bytes]] = {}
        self.truncates = False
        self._sockets = [
            _bind(address, kind) for address in addresses for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM)
        ]
        self._stop, self._stopped = socket.socketpair()
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def close(self) -> None:
        self._stop.close()
        self._thread.join()
        for sock in (*self._sockets, self._stopped):
            sock.close()

    def _serve(self) -> None:
        poll, sockets = select.poll(), {sock.fileno(): sock for sock in (*self._sockets, self._stopped)}
        for descriptor in sockets:
            poll.register(descriptor, select.POLLIN)
        while (sock := sockets[poll.poll()[0][0]]) is not self._stopped:
            if sock.type == socket.SOCK_DGRAM:
                query, client = sock.recvfrom(512)
                sock.sendto(self._respond(query, is_complete=not self.truncates), client)
            elif sock in self._sockets:
                connection = sock.accept()[0]
                sockets[connection.fileno()] = connection
                poll.register(connection, select.POLLIN)
            elif not self._serve_connection(sock):
                poll.unregister(sock)
                sockets.pop(sock.fileno()).close()
        for sock in sockets.values():
            sock.close()

    def _serve_connection(self, connection: socket.socket) -> bool:
        with contextlib.suppress(ConnectionError):
            if query := connection.recv(512)[2:]:
                response = self._respond(query, is_complete=True)
                connection.sendall(len(response).to_bytes(2, "big") + response)
                return True
        return False

    def _respond(self, message: bytes, *, is_complete: bool) -> bytes:
        query = parse_query(message)
        assert query is not None
        if numbered := _NUMBERED.match(query.name):
            address = OUTSIDE[query.rtype == AAAA][int(numbered[1])]
            answers = [encode_record(b"\xc0\x0c", query.rtype, 0, address.packed)]
        else:
            answers = next((found for name, found in self.records.items() if encode_name(name) == query.name), [])
        return build_response(query, is_complete, rcode=0 if answers else NXDOMAIN, answers=answers)


def _bind(address: str, kind: socket.SocketKind) -> socket.socket:
    sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.bind((address, 53))
    if kind == socket.SOCK_STREAM:
        sock.listen()
    return sock


def make_record(name: str, value: str) -> bytes:
    """An A, AAAA or CNAME record."""
    owner, target = encode_name(name), encode_name(value)
    assert owner and target
    try:
        address = ip_address(value)
    except ValueError:
        return encode_record(owner, 5, 0, target)
    return encode_record(owner, A if address.version == 4 else AAAA, 0, address.packed)


# --- the client, in the calling thread's namespace ---


def open_client(server: str, *, tcp: bool = False, timeout: float = 60.0) -> socket.socket:
    family = socket.AF_INET6 if ":" in server else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM)
    sock.settimeout(timeout)
    sock.connect((server, 53))
    return sock


def query_name(client: socket.socket, name: str, version: int = 4) -> bytes:
    """Send one query, without repeating it, and return the response. Raises TimeoutError."""
    query = b"\0\1\1\0\0\1" + bytes(6) + (encode_name(name) or b"") + bytes((0, A if version == 4 else AAAA, 0, 1))
    if client.type == socket.SOCK_DGRAM:
        client.send(query)
        return client.recv(65535)
    client.sendall(len(query).to_bytes(2, "big") + query)
    with client.makefile("rb") as stream:
        return stream.read(int.from_bytes(stream.read(2), "big"))


def look_up(name: str, version: int = 4, server: str = SERVICE[0], **options: Any) -> bytes:
    with open_client(server, **options) as client:
        return query_name(client, name, version)


def connects(address: str, port: int = PORT) -> bool:
    """Whether the first SYN is answered."""
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as sock:
        sock.settimeout(_FIRST_SYN_S)
        try:
            sock.connect((address, port))
        except ConnectionRefusedError:
            return True
        except TimeoutError:
            return False
        return True


# --- the site ---


@contextlib.contextmanager
def add_resolver(place: Site) -> Iterator[Resolver]:
    """Add the pods, the Services and the outside addresses to a site with bridges."""
    for node, addresses in ("n1", CLIENT), ("n1", NEIGHBOUR), ("n2", BACKEND):
        place.add_pod(node, addresses)
    for network in OUTSIDE:
        run("ip", "-n", place.outside, "route", "add", "local", str(network), "dev", "lo")
    rules = "".join(
        f"{family} daddr {{ {trusted}, {other} }} dnat {family} to {backend};"
        for family, trusted, other, backend in zip(("ip", "ip6"), SERVICE, OTHER_SERVICE, BACKEND, strict=True)
    )
    nft(place, f"table inet services {{ chain dnat_rules {{ type nat hook prerouting priority -100; {rules} }}; }}")
    with contextlib.closing(within(place.pods[BACKEND[0]], lambda: Resolver(BACKEND))) as resolver:
        _await_paths(place)
        yield resolver


@contextlib.contextmanager
def make_site() -> Iterator[tuple[Site, Resolver]]:
    with site(NODES, []) as place:
        place.make_bridges()
        with add_resolver(place) as resolver:
            yield place, resolver


def _await_paths(place: Site) -> None:
    """The kernel brings new links up within a second. An ARP request or solicitation until then costs the first SYN."""
    targets = (*SERVICE, get_outside(1, 4), get_outside(1, 6))
    for pod in CLIENT, NEIGHBOUR:
        is_reached = partial(within, place.pods[pod[0]], lambda: all(map(connects, targets)))
        wait_until("the site passes packets", is_reached, 30)


def make_policy(*names: str) -> Document:
    """Lets shop/front reach DNS servers, and these names on `PORT`."""
    annotations = {"weave.works/egress-names": ", ".join(f"{name}:{PORT}" for name in names)}
    to_dns = {"ports": [{"protocol": protocol, "port": 53} for protocol in ("UDP", "TCP")]}
    spec = {"podSelector": {"matchLabels": {"app": "front"}}, "policyTypes": ["Egress"], "egress": [to_dns]}
    return {"metadata": {"namespace": "shop", "name": "names", "annotations": annotations}, "spec": spec}


def add_dns_service(server: ApiServer) -> None:
    service = {"metadata": {"namespace": "kube-system", "name": "kube-dns"}, "spec": {"clusterIPs": list(SERVICE)}}
    server.objects.put("services", service)


@dataclass
class Node:
    """n1 with its weave-npc."""

    place: Site
    resolver: Resolver
    api: ApiServer
    daemon: Daemon

    def in_client[T](self, work: Callable[[], T]) -> T:
        return within(self.place.pods[CLIENT[0]], work)

    def describe_names(self) -> dict[str, Any]:
        names: dict[str, Any] = self.daemon.status()["names"]
        return names

    def await_learning(self, *, other_than: int | None = None) -> int:
        """Return the learner's process ID."""
        found: dict[str, Any] = {}

        def is_learning() -> bool:
            # weave-npc may not listen yet.
            with contextlib.suppress(OSError):
                found.update(self.describe_names())
            return bool(found.get("learning") and found["pid"] != other_than)

        wait_until("the learner runs", is_learning, 30)
        return int(found["pid"])

    def learn_address(self, version: int = 4, **options: Any) -> str:
        """Look up a listed name with a new address, and return that."""
        number = next(NUMBERS)
        self.in_client(lambda: look_up(f"n{number}.example.com", version, **options))
        return get_outside(number, version)

    def reaches(self, address: str, port: int = PORT) -> bool:
        return self.in_client(lambda: connects(address, port))

    def is_learned(self, address: str) -> bool:
        return f"{address} " in nft(self.place, "list ruleset")


@contextlib.contextmanager
def run_node(place: Site, resolver: Resolver, *flags: str) -> Iterator[Node]:
    with cluster(place) as (api, url):
        add_dns_service(api)
        api.objects.put("networkpolicies", make_policy(*PATTERNS))
        with daemons(place, url, *flags, nodes=["n1"]) as (daemon,):
            node = Node(place, resolver, api, daemon)
            node.await_learning()
            yield node
