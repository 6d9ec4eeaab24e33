"""Batched socket calls, and their declarations in compiled form."""

import errno
import select
import socket

import pytest

from dns import build_mmsg
from dns.mmsg import Batch


def test_generated_module_matches_the_declarations() -> None:
    assert build_mmsg.TARGET.read_text() == build_mmsg.generate_module(), "run script/generate"


@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_INET6])
def test_batch_sends_more_datagrams_than_it_has_slots_and_skips_one_that_fails(family: socket.AddressFamily) -> None:
    with socket.socket(family, socket.SOCK_DGRAM) as server, socket.socket(family, socket.SOCK_DGRAM) as client:
        server.bind(("127.0.0.1" if family == socket.AF_INET else "::1", 0))
        client.settimeout(60)
        client.sendto(b"query", server.getsockname())
        select.select([server], [], [], 60)
        batch = Batch(server, 2, 8)
        ((query, source),) = batch.receive()
        assert (query, source[batch.host]) == (b"query", socket.inet_pton(family, server.getsockname()[0]))
        port_zero = source[:2] + bytes(2) + source[4:]
        payloads = [b"12345678", b"1", b"22", b"333"]
        datagrams = [(payload, source) for payload in payloads]
        datagrams.insert(1, (b"lost", port_zero))
        assert batch.send(datagrams) == [errno.EINVAL]
        assert [client.recv(99) for _ in payloads] == payloads
