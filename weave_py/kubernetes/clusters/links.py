"""Decides which links of the gateways' mesh may exist, and sends a refused gateway the reason. Sans-IO.

Each end signs the session key with its cluster's key, in a feature of the handshake. A link exists only while the
roster has that key. The password is the set's identifier, which grants nothing.

A copy of a cluster has its key, too. It is refused while the original has a route. Once it knows that it is a copy, it
states that in each handshake, and cannot take over in the original's next failover.

A cluster knows that it is a copy if the Secret's UID differs from the stored `home`, or once it has been refused as a
second gateway for `_COPY_S`, plus the age of its oldest link up to as much again. It stores that, and keeps no link
until `adopt`. A dead gateway loses its route within 3.5 s, so its successor gets in. A gateway that is notified of a
rival resigns if it has contact with neither its API server nor a standby, since the rival then holds the Lease.
Source: docs/protocol/clusters.md, "Links" and "Copies".
"""

import contextlib
from collections.abc import Callable, Iterator
from enum import Enum
from math import inf
from typing import Annotated, NamedTuple

from mesh.base.errors import ProtocolError, RefusalError
from mesh.base.interfaces import Gossip, GossipError
from mesh.base.names import PeerName
from mesh.router import Router
from mesh.session.connection import Connection
from mesh.session.handshake import MAX_HANDSHAKE_BYTES
from mesh.session.messages import Tag, encode_gossip
from mesh.session.signatures import SIGNATURE_BYTES, verify_signature
from weave_py.kubernetes.clusters.fields import decode_object, encode_document, encode_value, parse_document
from weave_py.kubernetes.clusters.keys import LINK_CONTEXT, compute_proof, derive_peer_name
from weave_py.kubernetes.clusters.members import Roster
from weave_py.kubernetes.clusters.names import ClusterError
from weave_py.kubernetes.clusters.records import encode_message
from weave_py.kubernetes.clusters.token import Key

CHANNEL = "clusters"
NOT_A_MEMBER = "the peer's cluster is not a member"
_FEATURE = "Cluster"
# A notice counts for this long, which covers two attempts of a refused gateway.
_NOTICE_S = 16.0
# A gateway that is a duplicate for this long is no successor in a failover.
_COPY_S = 30.0


class Notice(Enum):
    """The messages of the channel besides records."""

    # To a refused gateway: its key is not accepted; its token is right, but the set is full; its cluster is connected.
    UNKNOWN_KEY = b"\x02"
    FULL = b"\x03"
    DUPLICATE = b"\x04"
    # To the connected gateway: a second one was refused, which may be its successor, or which knows that it is a copy.
    RIVAL = b"\x05"
    COPY = b"\x06"


class _Proof(NamedTuple):
    """The document in the handshake feature."""

    key: Key
    signature: Annotated[bytes, (SIGNATURE_BYTES,)]
    is_copy: Annotated[bool, "copy"]
    records: tuple[bytes, ...] = ()  # only the dialer sends these
    token: bytes = b""  # the proof of the dialer's token


class LinkAuthenticator:
    """The router's authenticator. `on_change` is called when a handshake has changed the roster."""

    def __init__(self, roster: Roster, router: Router, gossip: Gossip, on_change: Callable[[], None]) -> None:
        self._roster, self._router, self._gossip, self._on_change = roster, router, gossip, on_change
        # The key that has signed each open link.
        self._keys: dict[Connection, bytes] = {}
        # When each notice was last received, or sent about another peer.
        self._noticed_at: dict[tuple[Notice, PeerName], float] = {}
        self._copy_deadline = inf
        router.sign_session, router.authenticate_peer = self._sign_session, self._authenticate_peer
        self.review_links()

    def review_links(self) -> None:
        """Apply the roster to the passwords, and to the open links."""
        self._router.passwords = (self._roster.settings.mesh_id,)
        for connection in list(self._router.connections.values()):
            if not self._permits_link(connection):
                connection.close(self._refuse_key(connection))

    def has_notice(self, notice: Notice, about: PeerName | None = None) -> bool:
        noticed_at = self._noticed_at.get((notice, about or self._router.ourself), -inf)
        return self._router.now() - noticed_at < _NOTICE_S

    def on_notice(self, notice: Notice) -> None:
        now = self._router.now()
        if notice is Notice.DUPLICATE:
            if not self.has_notice(notice):
                # A member that has just started may have admitted the copy first. Then the older links prevail.
                age = max((now - link.opened_at for link in self._router.connections.values()), default=0.0)
                self._copy_deadline = now + _COPY_S + min(age, _COPY_S)
            if now >= self._copy_deadline:
                self._roster.is_copy = True
                self._on_change()
        self._noticed_at[notice, self._router.ourself] = now

    def forget_notices(self) -> None:
        self._noticed_at.clear()

    def _sign_session(self, session_key: bytes, outbound: bool, ephemeral_keys: bytes) -> dict[str, str]:
        roster, key = self._roster, self._roster.key
        signature = key.sign(LINK_CONTEXT, bytes((outbound,)) + session_key)
        proof = _Proof(key.public, signature, roster.is_copy)
        if outbound:
            token = compute_proof(roster.settings.secret, key.public)
            proof = proof._replace(records=tuple(self._select_records()), token=token)
        return {_FEATURE: encode_document(encode_value(proof))}

    def _select_records(self) -> Iterator[bytes]:
        """The records that vouch for us where our own is unknown, as far as they fit into a handshake."""
        roster, room = self._roster, MAX_HANDSHAKE_BYTES // 2
        # The inviter's record does that even in the inviter, after a restore.
        keys = [roster.own.key, roster.settings.inviter_key]
        if any(roster.own.key not in other.known for other in roster.list_present()):
            # Departures come first: they may be the only witnesses of the others.
            keys += sorted(roster.records, key=lambda key: not roster.records[key].has_left)
        # Any cluster that we dial may have been restored from before our join. Its own lost record then knows us.
        keys += (other.key for other in roster.list_present() if other.addresses)
        for signed in (signed for key in dict.fromkeys(keys) for signed in roster.list_signed({key})):
            if len(signed) <= room:
                room -= len(signed)
                yield signed

    def _authenticate_peer(self, connection: Connection) -> None:
        """Raises MeshError to refuse the link."""
        assert connection.features is not None
        self._keys = {link: key for link, key in self._keys.items() if not link.closed}
        roster, token = self._roster, b""
        if (text := connection.features.raw.get(_FEATURE)) is not None:
            key, _, is_copy, records, token = _verify_proof(connection, text)
            if key == roster.own.key:
                # The router refuses its own name.
                return
            self._keys[connection] = key
            if key in roster.records:
                # Its gossip follows, with all records.
                self._refuse_duplicate(connection, is_copy)
            elif not (is_copy or roster.is_copy) and roster.merge_records(records, key, token):
                self._on_change()
        if not self._permits_link(connection):
            raise self._refuse_key(connection, token)

    def _permits_link(self, connection: Connection) -> bool:
        roster, key = self._roster, self._keys.get(connection)
        return not roster.is_copy and key is not None and roster.accepts_link(key)

    def _refuse_key(self, connection: Connection, token: bytes = b"") -> RefusalError:
        """Refuse a key.

        A previous member gets the records that show why. Others learn nothing of the set without a valid token.
        """
        roster = self._roster
        if roster.is_copy:
            return RefusalError("this cluster is a copy")
        ended = (key for key in (*roster.records, *roster.own.removed) if not roster.accepts_link(key))
        keys = {key for key in ended if derive_peer_name(key) == connection.name}
        message = Notice.UNKNOWN_KEY.value
        if keys or (connection.active and connection in self._keys):
            message = encode_message(roster.list_signed({roster.own.key, *keys}))
        elif token and roster.find_invitation(self._keys[connection], token):
            message = Notice.FULL.value if roster.is_full else encode_message(roster.list_signed())
        connection.send(Tag.GOSSIP, encode_gossip(CHANNEL, self._router.ourself, message))
        return RefusalError(NOT_A_MEMBER)

    def _refuse_duplicate(self, connection: Connection, is_copy: bool) -> None:
        """Raises RefusalError for a second gateway of one cluster. A silent one loses its route within seconds."""
        assert connection.features is not None
        router, name = self._router, connection.name
        # The topology's entry alternates while two members have admitted different gateways, so our own link counts.
        link, entry = router.connections.get(name), router.topology.get(name)
        uid = link.features.uid if link and link.features else entry.uid if entry and router.unicast(name) else 0
        if not is_copy and uid in (0, connection.features.uid):
            return
        notice = Notice.COPY if is_copy else Notice.RIVAL
        self._noticed_at[notice, name] = router.now()
        with contextlib.suppress(GossipError):
            self._gossip.unicast(name, notice.value)
        connection.send(Tag.GOSSIP, encode_gossip(CHANNEL, router.ourself, Notice.DUPLICATE.value))
        raise RefusalError("another gateway has the key of the peer's cluster")


def _verify_proof(connection: Connection, text: str) -> _Proof:
    """Raises ProtocolError."""
    assert connection.session_key is not None
    try:
        proof = decode_object(_Proof, "the peer's proof", parse_document("the peer's proof", text))
    except ClusterError as error:
        raise ProtocolError(str(error)) from error
    key, session = proof.key, bytes((not connection.outbound,)) + connection.session_key
    if derive_peer_name(key) != connection.name or not verify_signature(key, LINK_CONTEXT, session, proof.signature):
        raise ProtocolError("the peer has not proved the key of its cluster")
    return proof
