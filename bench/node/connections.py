"""TCP between local and simulated pods: long connections, short ones through Services, and idle conntrack entries."""

import asyncio
import contextlib
import itertools
import socket
import time
from collections.abc import Iterable, Sequence
from functools import lru_cache
from multiprocessing.connection import Connection
from random import Random

from bench.namespaces import enter_namespace
from bench.node.layout import NODE_NAMESPACE, Pod
from bench.node.services import PORT, locate_service
from linux.netlink import codec
from linux.netlink.conntrack import Conntrack

# A process holds both ends, and may be limited to some 20,000 descriptors.
CONNECTIONS_PER_PROCESS = 9_000
# A local pod, and a simulated one.
Pair = tuple[Pod, Pod]
_MESSAGE = bytes(200)
_TIMEOUT_S = 20.0
_BURST = 20
_SHORT_EXCHANGES = 8
# Source: linux/netfilter/nfnetlink_conntrack.h.
_CT_NEW, _CTA_STATUS, _CTA_PROTOINFO, _CTA_TIMEOUT = 0x100, 3, 4, 7
_ESTABLISHED = (
    codec.be32(_CTA_STATUS, 0x0E)  # replied, assured and confirmed
    + codec.be32(_CTA_TIMEOUT, 86400)
    + codec.nested(_CTA_PROTOINFO, codec.nested(1, codec.u8(1, 3), *(codec.attribute(way, b"\3\3") for way in (4, 5))))
)


def hold_connections(pairs: Sequence[Pair], exchanges_per_s: float, parent: Connection) -> None:
    """Open a connection to the local pod of each pair. When the parent answers, use random ones and report failures."""
    listeners, connections, rng = {}, [], Random(1)
    for local, remote in pairs:
        if local not in listeners:
            with enter_namespace(local.name):
                listeners[local] = socket.create_server((str(local.addresses[0]), 0))
        client = socket.create_connection(listeners[local].getsockname(), _TIMEOUT_S, (str(remote.addresses[0]), 0))
        server, _ = listeners[local].accept()
        server.settimeout(_TIMEOUT_S)
        connections.append((client, server))
    parent.send("open")
    parent.recv()
    for due in itertools.count(time.monotonic(), _BURST / exchanges_per_s):
        time.sleep(max(0.0, due - time.monotonic()))
        for ends in rng.sample(connections, min(_BURST, len(connections))):
            try:
                for sender, receiver in (ends, ends[::-1]):
                    sender.send(_MESSAGE)
                    receiver.recv(len(_MESSAGE))
            except OSError as error:
                connections.remove(ends)
                parent.send(f"a long connection from {ends[0].getsockname()[0]}: {error}")


async def serve_echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while message := await reader.read(len(_MESSAGE)):
            writer.write(message)


async def use_service(client: Pod, service: int, family: int) -> None:
    """Use one connection for some seconds. Without its conntrack entry, it may reach another pod. Raises OSError."""
    loop = asyncio.get_running_loop()
    with enter_namespace(client.name):
        sock = socket.socket(socket.AF_INET6 if family else socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    with sock:
        async with asyncio.timeout(_TIMEOUT_S + _SHORT_EXCHANGES):
            await loop.sock_connect(sock, (locate_service(service, family), PORT))
            for _ in range(_SHORT_EXCHANGES):
                await asyncio.sleep(1)
                await loop.sock_sendall(sock, _MESSAGE)
                await loop.sock_recv(sock, len(_MESSAGE))


def add_idle_entries(pairs: Iterable[Pair], count: int) -> None:
    """Write `count` established connections for each pair into the real node's conntrack table."""
    with enter_namespace(NODE_NAMESPACE), Conntrack() as conntrack:
        for local, remote in pairs:
            requests = []
            for number in range(count):
                client, server = (pod.addresses[number % len(pod.addresses)].packed for pod in (remote, local))
                header = codec.encode_nfgenmsg(socket.AF_INET if len(client) == 4 else socket.AF_INET6)
                original = codec.nested(1, _encode_addresses(client, server), _encode_ports(20000 + number, PORT))
                reply = codec.nested(2, _encode_addresses(server, client), _encode_ports(PORT, 20000 + number))
                flags = codec.NLM_F_CREATE | (codec.NLM_F_ACK if number == count - 1 else 0)
                requests.append((_CT_NEW, flags, header + original + reply + _ESTABLISHED))
            conntrack.execute_batch(requests)


@lru_cache
def _encode_addresses(source: bytes, destination: bytes) -> bytes:
    kind = 1 if len(source) == 4 else 3
    return codec.nested(1, codec.attribute(kind, source), codec.attribute(kind + 1, destination))


@lru_cache
def _encode_ports(source: int, destination: int) -> bytes:
    return codec.nested(2, codec.u8(1, socket.IPPROTO_TCP), codec.be16(2, source), codec.be16(3, destination))
