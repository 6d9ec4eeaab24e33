"""Checks that UDP datagrams and TCP streams of every size pass between two containers, in both IP families."""

import contextlib
import errno
import socket
from functools import partial

from lab.net import inside, run
from lab.router import wait_until
from tests.clusters import Cluster
from tests.e2e.fast_links import containers
from tests.namespaces import within

# IP packets just above the MTUs of fastdp and of sleeve over Ethernet, and one that needs several fragments.
SIZES = (1377, 1400, 1439, 3000)
_PORT = 5003
_TIMEOUT_S = 20
# ip(7), ipv6(7): the option for path MTU discovery in each family, and the bytes of the IP and UDP headers.
_FAMILIES = {socket.AF_INET: (socket.IPPROTO_IP, 10, 28), socket.AF_INET6: (socket.IPPROTO_IPV6, 23, 48)}
_WITHOUT_DF, _DEFAULT, _WITH_DF = 0, 1, 2


def attach_dual_stack(testbed: Cluster) -> dict[int, str]:
    attached = containers(testbed)
    for number, name in attached.items():
        run(*inside(name, "sysctl", "-qw", "net.ipv6.conf.ethwe.disable_ipv6=0"))
        run("ip", "-n", name, "addr", "add", f"fd32::{number}/64", "dev", "ethwe", "nodad")
    testbed.await_routes()
    return attached


def list_addresses(number: int) -> dict[socket.AddressFamily, str]:
    return {socket.AF_INET: f"10.32.0.{number}", socket.AF_INET6: f"fd32::{number}"}


def open_socket(namespace: str, family: int, kind: int = socket.SOCK_DGRAM) -> socket.socket:
    return within(namespace, lambda: socket.socket(family, kind))


def forget_path_mtus(namespace: str) -> None:
    for family in ("-4", "-6"):
        run("ip", "-n", namespace, family, "route", "flush", "cache")


def _pass_datagram(sender: socket.socket, receiver: socket.socket, address: str, payload: bytes, mode: int) -> bool:
    """Send once. Return whether the payload has arrived, or the sender was told that it is too long."""
    try:
        sender.sendto(payload, (address, _PORT))
    except OSError as error:
        if error.errno != errno.EMSGSIZE or mode != _WITH_DF:
            raise
        return True
    with contextlib.suppress(TimeoutError):
        while receiver.recv(65535) != payload:
            pass
        return True
    return False


def assert_datagrams_pass(attached: dict[int, str], source: int, target: int, sizes: tuple[int, ...] = SIZES) -> None:
    """Each size arrives, or is refused with EMSGSIZE if the sender forbids fragments. It may take an ICMP error."""
    for family, address in list_addresses(target).items():
        level, option, headers = _FAMILIES[family]
        with open_socket(attached[target], family) as receiver, open_socket(attached[source], family) as sender:
            receiver.bind((address, _PORT))
            receiver.settimeout(0.1)
            for mode in (_WITHOUT_DF, _DEFAULT, _WITH_DF):
                sender.setsockopt(level, option, mode)
                for size in sizes:
                    forget_path_mtus(attached[source])
                    payload = bytes((mode + 1,)) * (size - headers)
                    wait_until(
                        f"{size} bytes pass from container {source} to {address} in mode {mode}",
                        partial(_pass_datagram, sender, receiver, address, payload, mode),
                        _TIMEOUT_S,
                    )


def connect_stream(
    stack: contextlib.ExitStack, attached: dict[int, str], source: int, target: int, family: socket.AddressFamily
) -> tuple[socket.socket, socket.socket]:
    """Open a TCP connection, and return both ends."""
    with open_socket(attached[target], family, socket.SOCK_STREAM) as listener:
        listener.bind((list_addresses(target)[family], 0))
        listener.listen()
        client = stack.enter_context(open_socket(attached[source], family, socket.SOCK_STREAM))
        client.settimeout(60)
        client.connect(listener.getsockname())
        server = stack.enter_context(listener.accept()[0])
    server.settimeout(60)
    return client, server


def assert_stream_passes(ends: tuple[socket.socket, socket.socket]) -> None:
    """Single full segments pass both ways, and so do bursts, which offloads can carry past an MTU."""
    for sender, receiver in (ends, ends[::-1]):
        for size in (1380, 3000, 20000):
            sender.sendall(bytes(size))
            left = size
            while left:
                received = receiver.recv(left)
                assert received
                left -= len(received)


def assert_all_sizes_pass(attached: dict[int, str], one: int, other: int, sizes: tuple[int, ...] = SIZES) -> None:
    for source, target in ((one, other), (other, one)):
        assert_datagrams_pass(attached, source, target, sizes)
    for family in _FAMILIES:
        with contextlib.ExitStack() as stack:
            assert_stream_passes(connect_stream(stack, attached, one, other, family))
