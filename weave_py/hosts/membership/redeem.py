"""Exchanges an invitation for its grant, and keeps that, so that `weave join` can be repeated with the same token.

Until the host has joined, a file holds its private key for the exchange, followed by the grant once that has arrived.
A grant is encrypted with a key from its token. Source: docs/protocol/host-keys.md, "Invitations".
"""

import contextlib
import os
import socket
import time
from pathlib import Path

from nacl.exceptions import CryptoError
from nacl.public import PrivateKey, SealedBox

from linux.files import write_atomically
from mesh.session.handshake import HEADER_SIZE, PROTOCOL
from weave_py.cli.lifecycle import show_progress
from weave_py.hosts.invitations.wire import RESPONSE_HEAD, Status, build_request
from weave_py.hosts.membership.statements import MembershipError
from weave_py.hosts.membership.token import Grant, Token
from weave_py.shared.config.key_directory import find_key_directory
from weave_py.shared.http.listeners import split_address

# A router that is restarting, or has yet to reach the inviter, fails no join.
_RETRY_S, _PAUSE_S = 10.0, 1.0
_TIMEOUT_S = 15.0
_REFUSALS: dict[int, str] = {
    Status.UNKNOWN: "the invitation has expired, or was replaced or revoked: get a new one with 'weave invite {name}'",
    Status.USED: "the invitation for {name} is used up: unless your own hosts have used it, run 'weave revoke {name}'; "
    "then get a new one with 'weave invite'",
}
_OBSTACLES: dict[int, str] = {
    Status.UNREACHABLE: "{address} does not reach the inviting host: start that host's router, and repeat this command",
    Status.NOT_STORED: "the inviting host cannot write its state: see 'weave doctor' there, and repeat this command",
}


def find_grant_file() -> Path:
    """Return the file with the grant by which this host has joined."""
    return find_key_directory() / "invitation"


def _find_pending_file() -> Path:
    return find_key_directory() / "invitation.pending"


def read_grant(token: Token) -> Grant | None:
    """Return the token's grant, if this host has received it before."""
    for path in filter(Path.exists, (find_grant_file(), _find_pending_file())):
        if grant := token.decrypt_grant(path.read_bytes()[PrivateKey.SIZE :]):
            return grant
    return None


def finish_invitation(token: Token) -> None:
    """Record that the host has joined, so that `weave reset` removes the grant."""
    if (path := _find_pending_file()).exists() and token.decrypt_grant(path.read_bytes()[PrivateKey.SIZE :]):
        path.replace(find_grant_file())


def fetch_grant(token: Token) -> Grant:
    """Use the invitation. Raises MembershipError and OSError."""
    exchange = _Exchange(token)
    try:
        return exchange.run()
    finally:
        show_progress("")
        exchange.remove_unused_key()


class _Exchange:
    def __init__(self, token: Token) -> None:
        self._token, self._path = token, _find_pending_file()
        self._had_directory = self._path.parent.exists()
        stored = self._path.read_bytes()[: PrivateKey.SIZE] if self._path.exists() else b""
        # The requests for which the inviter may have bound a seat to this key.
        self._open_requests = int(len(stored) == PrivateKey.SIZE)
        self._key = PrivateKey(stored if self._open_requests else os.urandom(PrivateKey.SIZE))

    def run(self) -> Grant:
        if not self._open_requests:
            self._path.parent.mkdir(0o755, parents=True, exist_ok=True)
            write_atomically(self._path, bytes(self._key))
        deadline = time.monotonic() + _RETRY_S
        while True:
            reasons = []
            for address in self._token.peers:
                show_progress(f"asking {address} …")
                if isinstance(result := self._ask_member(address), Grant):
                    return result
                reasons.append(result)
            if time.monotonic() > deadline:
                raise MembershipError("; ".join(dict.fromkeys(reasons)))
            time.sleep(_PAUSE_S)

    def remove_unused_key(self) -> None:
        if not self._open_requests:
            with contextlib.suppress(OSError):
                self._path.unlink()
                if not self._had_directory:
                    self._path.parent.rmdir()

    def _ask_member(self, address: str) -> Grant | str:
        """Return the grant, or why to ask again. Raises MembershipError after a refusal."""
        try:
            connection = socket.create_connection(split_address(address), _TIMEOUT_S)
        except OSError as error:
            return (
                f"no connection to {address}: {(error.strerror or str(error)).lower()}; check its router and the "
                "firewalls, or put another address into the token with 'weave invite --via'"
            )
        self._open_requests += 1
        with connection, connection.makefile("rb") as stream:
            try:
                request = build_request(self._token.inviter, self._token.proof_key, bytes(self._key.public_key))
                connection.sendall(request.encode())
                head = stream.read(HEADER_SIZE + RESPONSE_HEAD.size)
                if len(head) < HEADER_SIZE + RESPONSE_HEAD.size or not head.startswith(PROTOCOL):
                    raise EOFError
                status, size = RESPONSE_HEAD.unpack(head[HEADER_SIZE:])
                box = stream.read(size)
            except OSError, EOFError:
                return f"{address} does not answer the invitation: upgrade its router if that is 0.4.0 or Weave Net"
        if status in _REFUSALS:
            self._open_requests -= 1
            raise MembershipError(_REFUSALS[status].format(name=self._token.name))
        if status in _OBSTACLES:
            return _OBSTACLES[status].format(address=address)
        with contextlib.suppress(CryptoError):
            if grant := self._token.decrypt_grant(encrypted := SealedBox(self._key).decrypt(box)):
                write_atomically(self._path, bytes(self._key) + encrypted)
                return grant
        return f"the answer of {address} is not from the inviting host: check that address"
