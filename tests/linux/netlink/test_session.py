"""The netlink session and codec: errors, interrupted dumps, stale replies, overflows and malformed attributes."""

import errno
import socket
import struct
from collections.abc import Iterator
from unittest.mock import MagicMock

import pytest

from linux.bpf import tc
from linux.netlink.codec import (
    NLM_F_ACK,
    NLM_F_DUMP_INTR,
    NLMSG_DONE,
    NLMSG_ERROR,
    NLMSG_OVERRUN,
    attribute,
    encode_request,
    parse_attributes,
)
from linux.netlink.rtnetlink import Rtnetlink
from linux.netlink.rtnetlink.events import watch_interfaces
from linux.netlink.session import BatchError, Session
from tests.namespaces import namespace, within

OBJECT = 16


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> Iterator[MagicMock]:
    """The socket of every new session; `recv.side_effect` scripts its datagrams."""
    sock = MagicMock()
    sock.recvmsg.side_effect = BlockingIOError
    with monkeypatch.context() as patch:
        patch.setattr(socket, "socket", lambda *arguments: sock)
        yield sock


def status(kind: int, sequence: int, code: int = 0) -> bytes:
    return encode_request(kind, 0, sequence, struct.pack("=i", -code))


def test_dump_of_an_unknown_namespace_raises() -> None:
    with Rtnetlink() as host, pytest.raises(OSError, match="Invalid argument"):
        host.list_usable_addresses(1, 1 << 30)


@pytest.mark.parametrize("kind", [NLMSG_DONE, NLMSG_ERROR])
def test_dump_that_ends_with_an_error_raises(kernel: MagicMock, kind: int) -> None:
    kernel.recv.side_effect = [status(kind, 1, errno.ENOMEM)]
    with pytest.raises(OSError, match="Cannot allocate memory"):
        tc.list_program_ids(1)


def test_interrupted_dump_is_repeated(kernel: MagicMock) -> None:
    kernel.recv.side_effect = [
        encode_request(OBJECT, NLM_F_DUMP_INTR, 1, b"old.") + status(NLMSG_DONE, 1),
        encode_request(OBJECT, 0, 2, b"new.") + status(NLMSG_DONE, 2),
    ]
    assert Session(0).dump(OBJECT, b"") == [b"new."]


def test_late_reply_to_an_earlier_request_is_skipped(kernel: MagicMock) -> None:
    kernel.recv.side_effect = [
        BlockingIOError,
        status(NLMSG_ERROR, 1, errno.EPERM),
        encode_request(OBJECT, 0, 2, b"mine"),
    ]
    session = Session(0)
    with pytest.raises(TimeoutError):
        session.query(OBJECT, b"")
    assert session.query(OBJECT, b"") == b"mine"


def test_refused_batch_reports_the_position_despite_an_overflow(kernel: MagicMock) -> None:
    kernel.recv.side_effect = [OSError(errno.ENOBUFS, ""), status(NLMSG_ERROR, 2, errno.ENOENT)]
    with pytest.raises(BatchError) as refusal:
        Session(0).execute_batch([(OBJECT, 0, b""), (OBJECT, 0, b""), (OBJECT, NLM_F_ACK, b"")])
    assert (refusal.value.position, refusal.value.errno) == (1, errno.ENOENT)


def test_overflow_of_notifications_is_reported_as_an_overrun() -> None:
    def overflow() -> None:
        with watch_interfaces() as watcher, Rtnetlink() as host:
            watcher.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
            for mtu in range(2000, 2050):
                host.set_mtu(1, mtu)
            assert NLMSG_OVERRUN in [event.kind for event in watcher.read_notifications()]
            assert not watcher.drain()

    with namespace() as name:
        within(name, overflow)


def test_oversized_and_truncated_attributes_are_refused() -> None:
    with pytest.raises(OSError, match="too long"):
        attribute(1, bytes(65536))
    with pytest.raises(OSError, match="truncated"):
        parse_attributes(b"\x40\0\1\0abcd")
