"""A waiting pod answers readiness probes, unless the old router does."""

import socket
import threading
from http.client import HTTPConnection

import pytest

from weave_py.kubernetes.node.router import answer_probes


@pytest.mark.parametrize("host", ["127.0.0.1", ""])
def test_probes_are_answered_while_the_caller_blocks_and_the_port_is_released_afterwards(host: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as reserved:
        port = reserved.getsockname()[1]
    threads = threading.active_count()
    probe = HTTPConnection("127.0.0.1", port, timeout=60)
    with answer_probes(f"{host}:{port}"):
        probe.request("GET", "/status")
        response = probe.getresponse()
        assert (response.status, response.read()) == (200, b"ready to take over\n")
    assert probe.sock.recv(1) == b"", "a kept-alive probe must not outlive the standby"
    probe.close()
    socket.create_server(("127.0.0.1", port)).close()
    assert threading.active_count() <= threads


def test_port_of_the_old_router_is_left_to_it() -> None:
    with socket.create_server(("127.0.0.1", 0)) as old_router:
        old_router.settimeout(60)
        address = old_router.getsockname()
        with answer_probes(f"127.0.0.1:{address[1]}"), socket.create_connection(address):
            old_router.accept()[0].close()


def test_empty_address_is_accepted_and_errors_of_the_caller_pass_through() -> None:
    with pytest.raises(OSError, match="from the caller"), answer_probes(""):
        raise OSError("from the caller")
