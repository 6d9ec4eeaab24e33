"""A netlink listing that the kernel ends with an error is an error, not an empty list."""

import errno
import socket
from unittest.mock import MagicMock

import pytest

from linux.bpf import tc
from linux.netlink.messages import DONE, ERRNO, ERROR, each_message, request
from linux.netlink.rtnetlink import Rtnetlink


def test_addresses_of_an_unknown_namespace_raise() -> None:
    with Rtnetlink() as host, pytest.raises(OSError, match="Invalid argument"):
        host.usable_addresses(1, 1 << 30)


@pytest.mark.parametrize(("code", "kind"), [(0, DONE), (-errno.ENOMEM, ERROR)])
def test_last_message_with_an_error_is_an_error_for_every_protocol(code: int, kind: int) -> None:
    assert [message[0] for message in each_message(request(DONE, 0, 1, ERRNO.pack(code)))] == [kind]


def test_failed_listing_of_filters_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    opened = MagicMock()
    opened.return_value.__enter__.return_value.recv.return_value = request(DONE, 0, 1, ERRNO.pack(-errno.ENOMEM))
    monkeypatch.setattr(socket, "socket", opened)
    with pytest.raises(OSError, match="Cannot allocate memory"):
        tc.attached(1)
