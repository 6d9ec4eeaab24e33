"""A host with a container and a peer, between which tests make real connections."""

import contextlib
import os
import select
import socket
from collections.abc import Iterator
from typing import NamedTuple

from lab.net import inside, run
from tests.namespaces import namespace, within
from weave_py.shared.runtime.check import CheckedHost

BRIDGE, CONTAINER, UPLINK, PEER = "10.32.0.1", "10.32.0.2", "192.0.2.1", "192.0.2.9"
CHECKED = CheckedHost({"DNS": {"Address": f"{BRIDGE}:53"}, "Router": {"Connections": []}})
# Every ruleset must accept this TCP port.
OPEN_PORT = 22


class Site(NamedTuple):
    host: str
    container: str
    peer: str

    def execute(self, script: str, stdin: str = "") -> None:
        run(*inside(self.host, "sh", "-ec", script), stdin=stdin)

    def check(self, *checks):
        return within(self.host, lambda: [finding for check in checks for finding in check(CHECKED)])

    def connects(self, source: str, destination: str, protocol: int, port: int) -> bool:
        """Return whether a TCP handshake succeeds, or a UDP datagram arrives.

        No timeout is needed: one CPU handles packets in order, so the result is final once a later handshake is done.
        """
        places = {CONTAINER: self.container, PEER: self.peer}
        kind = socket.SOCK_STREAM if protocol == socket.IPPROTO_TCP else socket.SOCK_DGRAM

        def listen():
            server = socket.socket(type=kind)
            server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            server.bind((destination, port))
            if kind == socket.SOCK_STREAM:
                server.listen()
            return server, socket.create_server((destination, OPEN_PORT))

        def connect():
            with _use_one_cpu(), socket.socket(type=kind | socket.SOCK_NONBLOCK) as client:
                client.connect_ex((destination, port))
                if kind == socket.SOCK_DGRAM:
                    client.send(b"query")
                with socket.create_connection((destination, OPEN_PORT), timeout=60):
                    control.accept()[0].close()
                return bool(select.select([server], [], [], 0)[0])

        server, control = within(places.get(destination, self.host), listen)
        with server, control:
            return within(places[source], connect)

    def resolves(self) -> bool:
        return self.connects(CONTAINER, BRIDGE, socket.IPPROTO_UDP, 53)

    def admits_peer(self) -> bool:
        return self.connects(PEER, UPLINK, socket.IPPROTO_TCP, 6783)


@contextlib.contextmanager
def _use_one_cpu() -> Iterator[None]:
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, [min(allowed)])
    try:
        yield
    finally:
        os.sched_setaffinity(0, allowed)


@contextlib.contextmanager
def create_site() -> Iterator[Site]:
    with namespace() as host, namespace() as container, namespace() as peer:
        commands = f"""link add weave up type bridge
            link add docker0 up type bridge
            link add port up master weave type veth peer name eth0 netns {container}
            link add eth0 up type veth peer name eth0 netns {peer}
            address add {BRIDGE}/12 dev weave
            address add 172.17.0.1/16 dev docker0
            address add {UPLINK}/24 dev eth0
            route add default via {PEER}"""
        run("ip", "-n", host, "-batch", "-", stdin=commands)
        for place, address, gateway in ((container, f"{CONTAINER}/12", BRIDGE), (peer, f"{PEER}/24", UPLINK)):
            commands = f"link set eth0 up\naddress add {address} dev eth0\nroute add default via {gateway}"
            run("ip", "-n", place, "-batch", "-", stdin=commands)
        site = Site(host, container, peer)
        site.execute("sysctl -qw net.ipv4.ip_forward=1")
        # A new link can lose its first packets.
        site.connects(CONTAINER, PEER, socket.IPPROTO_TCP, 80)
        yield site
