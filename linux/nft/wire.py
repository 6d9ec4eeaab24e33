"""Sends nf_tables transactions and dump requests over netlink.

A transaction is one batch, which the kernel applies completely or not at all. Only its last message requests an
acknowledgement. An error carries the sequence number of the refused message, or that of the batch's begin marker if the
commit itself failed. Source: linux/netfilter/nf_tables.h.
"""

import contextlib
import errno
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from linux.netlink import codec
from linux.netlink.session import DUMP_RETRY_S, NETLINK_CAP_ACK, NETLINK_EXT_ACK, BatchError, Session

NFNL_SUBSYS_NFTABLES = 10
# Netlink port IDs that the kernel never assigns: it uses process IDs and negative numbers.
UNWATCHED_PORTS = range(0x7EA7_0000, 0x7EA7_0100)
_BATCH_BEGIN, _BATCH_END = 0x10, 0x11
_GETGEN, _NFTA_GEN_ID = 16, 1
# Another transaction is in progress, or memory is short.
_TRANSIENT_ERRORS = frozenset((errno.EAGAIN, errno.EBUSY, errno.EINTR, errno.ENOBUFS, errno.ERESTART))
_COMMIT_ATTEMPTS = 5
_MIN_BUFFER_BYTES, _HEADER_BYTES = 1 << 16, 20


class NftError(Exception):
    """The kernel refused a request. The message describes the object, and `errno` is the error number or 0.

    `name` is the object's own name, if the error concerns one object of a transaction.
    """

    def __init__(self, text: str, errno: int = 0, name: str = "") -> None:
        super().__init__(text)
        self.errno = errno
        self.name = name


class NftMessage(NamedTuple):
    """One request of a transaction."""

    kind: int
    family: int
    flags: int
    body: bytes
    description: str  # names its object in error messages


class NftSession:
    """An nf_tables session in the namespace of the thread that creates it.

    Methods block while the kernel works, and retry requests that concurrent transactions disturb. Without
    CAP_NET_ADMIN, `commit` and `dump` raise PermissionError.
    """

    def __init__(self, *, unwatched: bool = False) -> None:
        """Open a session.

        The monitors of `linux.nft.events` ignore an `unwatched` one, whose changes must deny no traffic.
        """
        self._session = _open_unwatched_session() if unwatched else Session(codec.NETLINK_NETFILTER)
        for option in (NETLINK_CAP_ACK, NETLINK_EXT_ACK):
            # Without these options, only the error messages get worse.
            with contextlib.suppress(OSError):
                self._session.set_option(option, 1)

    @property
    def port(self) -> int:
        """Our netlink port ID, which the notifications of our own changes carry as their sender."""
        return int(self._session.socket.getsockname()[0])

    def __enter__(self) -> NftSession:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        self._session.close()

    def commit(self, messages: Sequence[NftMessage]) -> None:
        """Send messages as one transaction. Raises NftError, which names the refused object, if nothing was applied."""
        if not messages:
            return
        for attempt in range(1, _COMMIT_ATTEMPTS + 1):
            try:
                self._send_batch(messages)
                return
            except NftError as error:
                if attempt == _COMMIT_ATTEMPTS or error.errno not in _TRANSIENT_ERRORS:
                    raise

    def dump(self, kind: int, family: int, body: bytes, description: str) -> list[codec.Attributes]:
        """Return the attributes of all objects of a kind. Raises NftError, with ENOENT if the table does not exist."""
        self._session.reserve_buffers(_MIN_BUFFER_BYTES)
        deadline = time.monotonic() + DUMP_RETRY_S
        while True:
            try:
                with as_nft_error(f"unable to read {description}"):
                    replies = self._session.dump(NFNL_SUBSYS_NFTABLES << 8 | kind, codec.encode_nfgenmsg(family) + body)
                    return [codec.parse_attributes(reply, codec.NFGENMSG_SIZE) for reply in replies]
            except NftError as error:
                if error.errno not in _TRANSIENT_ERRORS or time.monotonic() > deadline:
                    raise

    def dump_families(
        self, kind: int, description: str, skip: Callable[[bytes], object] | None = None
    ) -> Iterator[tuple[int, codec.Attributes]]:
        """Yield family and attributes of all objects of a kind. A concurrent transaction can make it miss some.

        `skip` can reject a raw message, which is much cheaper than parsing it.
        """
        with as_nft_error(f"unable to read {description}"):
            for reply in self._session.stream_dump(NFNL_SUBSYS_NFTABLES << 8 | kind, codec.encode_nfgenmsg(0)):
                if not (skip and skip(reply)):
                    yield reply[0], codec.parse_attributes(reply, codec.NFGENMSG_SIZE)

    def find(self, kind: int, family: int, body: bytes, description: str) -> codec.Attributes | None:
        """Return the attributes of one object, if it exists. No transaction can interrupt this. Raises NftError."""
        with as_nft_error(f"unable to read {description}"), contextlib.suppress(FileNotFoundError):
            reply = self._session.query(NFNL_SUBSYS_NFTABLES << 8 | kind, codec.encode_nfgenmsg(family) + body)
            return codec.parse_attributes(reply, codec.NFGENMSG_SIZE)
        return None

    def get_generation(self) -> int:
        """Return the generation ID, which grows with every change to this namespace's ruleset. Raises NftError."""
        with as_nft_error("unable to read the generation of the rules"):
            reply = self._session.query(NFNL_SUBSYS_NFTABLES << 8 | _GETGEN, codec.encode_nfgenmsg(0))
            return codec.decode_be(codec.parse_attributes(reply, codec.NFGENMSG_SIZE)[_NFTA_GEN_ID])

    def _send_batch(self, messages: Sequence[NftMessage]) -> None:
        marker = codec.encode_nfgenmsg(0, NFNL_SUBSYS_NFTABLES)
        requests = [(_BATCH_BEGIN, 0, marker)]
        for position, (kind, family, flags, body, _) in enumerate(messages, 1):
            ack = codec.NLM_F_ACK if position == len(messages) else 0
            requests.append((NFNL_SUBSYS_NFTABLES << 8 | kind, flags | ack, codec.encode_nfgenmsg(family) + body))
        # The batch is one datagram, which must fit into the send buffer; its errors must fit into the receive buffer.
        size = sum(_HEADER_BYTES + len(message.body) for message in messages)
        self._session.reserve_buffers(2 * size + _MIN_BUFFER_BYTES)
        with as_nft_error(f"unable to change {messages[0].description}"):
            try:
                self._session.execute_batch([*requests, (_BATCH_END, 0, marker)])
            except BatchError as error:
                refused = messages[error.position - 1].description if 0 < error.position <= len(messages) else ""
                text = f"unable to change {refused or 'the rules, at the commit'}: {error.strerror}"
                raise NftError(text, error.errno or 0, refused.rpartition(" ")[2]) from error


def _open_unwatched_session() -> Session:
    for port in UNWATCHED_PORTS[:-1]:
        try:
            return Session(codec.NETLINK_NETFILTER, port=port)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
    return Session(codec.NETLINK_NETFILTER, port=UNWATCHED_PORTS[-1])


@contextlib.contextmanager
def as_nft_error(message: str) -> Iterator[None]:
    """Turn an OSError into an NftError `message: reason` with the same error number."""
    try:
        yield
    except OSError as error:
        raise NftError(f"{message}: {error.strerror or error}", error.errno or 0) from error


def commit(messages: Sequence[NftMessage]) -> None:
    """Call `NftSession.commit` in a session of its own. Blocks for a few seconds at most."""
    if messages:
        with NftSession() as channel:
            channel.commit(messages)


def dump(kind: int, family: int, body: bytes, description: str) -> list[codec.Attributes]:
    """Call `NftSession.dump` in a session of its own."""
    with NftSession() as channel:
        return channel.dump(kind, family, body, description)
