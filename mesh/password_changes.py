"""Applies a change of the accepted passwords to a router's connections. Sans-IO."""

from collections.abc import Collection

from mesh.base.errors import MeshError, RenegotiationError
from mesh.base.names import PeerName
from mesh.router import Router


def change_passwords(router: Router, passwords: tuple[bytes, ...], holders: Collection[PeerName]) -> None:
    """Accept these passwords from now on. `holders` are the peers that are known to have the first one.

    Connections of peers that proved none of them are closed; all others stay and are rekeyed.
    """
    previous, router.passwords = set(router.passwords), passwords
    if not previous.issubset(passwords):
        # A handshake accepts the passwords with which it began.
        for connection in list(router.handshaking):
            connection.close(MeshError("a password was withdrawn during the handshake"))
    if not previous.issuperset(passwords):
        router.connection_maker.retry_refused()
        router.nat.retry_now()
    for connection in list(router.connections.values()):
        if connection.session_key is None:
            if not router.accepts_unencrypted():
                connection.close(MeshError("the connection is not encrypted"))
            continue
        if connection.password not in passwords:
            if connection.name in holders:
                connection.password = passwords[0]
            else:
                connection.close(MeshError("the peer lacks the new password"))
                continue
        connection.renew_key()


def close_cleartext_connections(router: Router) -> None:
    """Close the connections that rely on a subnet which is no longer trusted. They are dialled again at once."""
    for connection in list(router.all_connections()):
        is_cleartext = connection.session_key is not None and not connection.encrypted_overlay
        if (is_cleartext or not connection.active) and not router.config.trusts(connection.remote[0]):
            connection.close(RenegotiationError("reconnecting with encryption"))


def encrypt_connections(router: Router) -> None:
    """Dial again the peers that we dialled without encryption. If one has our password, the new connection wins."""
    dialling = {connection.address for connection in router.handshaking}
    router.nat.encrypt_links()
    for connection in [connection for connection in router.connections.values() if not connection.punched]:
        if connection.session_key is None and connection.outbound and connection.address not in dialling:
            router.connection_maker.dial_again(connection.address)
