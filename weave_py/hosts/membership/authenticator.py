"""Admits only links whose peer proves a certified key, and spreads the authority's statements. Sans-IO.

Each end signs its role, both ephemeral keys and the session key, as in the station-to-station protocol.

The revocations are a set that only grows, and of the documents the newest counts. Every new link gets both, and every
link learns of each change: ordinary gossip reaches only some neighbours, and a broadcast tree may lead through the
revoked host.
Source: docs/protocol/host-keys.md.
"""

from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence

from mesh.base.errors import RefusalError
from mesh.base.interfaces import Gossiper
from mesh.base.names import PeerName
from mesh.router import Router
from mesh.session.connection import Connection
from mesh.session.messages import Tag, encode_gossip, encode_gossip_unicast
from mesh.session.signatures import SIGNATURE_BYTES, PrivateKey, verify_signature
from weave_py.hosts.membership.document_replica import DocumentReplica
from weave_py.hosts.membership.statements import (
    Certificate,
    Credentials,
    Revocation,
    encode_revocations,
    split_revocations,
    verify_certificate,
    verify_revocation,
)
from weave_py.router.links.problems.failures import KeyRefusal

# Each channel has the name of its subject in the routers' digests.
CHANNEL, DOCUMENT_CHANNEL, FEATURE = "revocations", "members", "Host"
# The feature of a router that stores documents. Other routers only relay them.
_RANKS = "DocumentRanks"
_LINK_CONTEXT = b"weave host link 1\0"
# Messages with their channels.
_Statements = Sequence[tuple[str, bytes]]


class KeyAuthenticator(Gossiper):
    """The router's authenticator. Unless keys are `required`, it refuses only those that are revoked."""

    def __init__(self, router: Router, credentials: Credentials, *, required: bool) -> None:
        self._router, self._required = router, required
        self._authority, self._certificate = credentials.authority, credentials.certificate
        self._key = PrivateKey(credentials.seed)
        # The certificate whose key has signed each link, or None. It includes links that wait for their admission.
        self._links: dict[Connection, Certificate | None] = {}
        # By the revoked key.
        self.revocations: dict[bytes, Revocation] = {}
        # Called for each new revocation, after its key's links were closed.
        self.on_revoked: Callable[[Revocation], None] = lambda revocation: None
        # Called for each new link, before its data paths exist.
        self.on_authenticated: Callable[[], None] = lambda: None
        self.documents = DocumentReplica(self._authority, self, self.revocations)
        router.sign_session, router.authenticate_peer = self._sign_session, self._authenticate_peer

    @property
    def is_revoked(self) -> bool:
        """Whether this host's own key is revoked."""
        return self._key.public in self.revocations

    def list_keyless_peers(self) -> list[PeerName]:
        return sorted(link.name for link, certificate in self._links.items() if certificate is None and link.active)

    def list_unlisted_guests(self) -> list[PeerName]:
        """Return the neighbours that were invited as guests, but whose groups the document lacks."""
        listed = self.documents.merged.members
        guests = (each for link, each in self._links.items() if each and each.is_guest and not link.closed)
        return [each.name for each in guests if not ((entry := listed.get((each.key, each.name))) and entry.regrouped)]

    # --- links ---

    def _sign_session(self, session_key: bytes, outbound: bool, ephemeral_keys: bytes) -> dict[str, str]:
        signature = self._key.sign(_LINK_CONTEXT, bytes((outbound,)) + ephemeral_keys + session_key)
        return {FEATURE: b64encode(signature + self._certificate.encoded).decode(), _RANKS: "1"}

    def _authenticate_peer(self, connection: Connection) -> None:
        """Raises RefusalError."""
        try:
            certificate = self._verify_proof(connection)
        except RefusalError:
            # Optional keys also admit those of another authority, so that one can be replaced host by host.
            if self._required:
                raise
            certificate = None
        state = [(CHANNEL, encode_revocations(self.revocations.values()))]
        state += ((DOCUMENT_CHANNEL, document.encoded) for document in self.documents.list_kept())
        if refusal := self._review_link(connection, certificate, state):
            raise refusal
        self._links = {link: other for link, other in self._links.items() if not link.closed}
        self._links[connection] = certificate
        self.on_authenticated()

    def _verify_proof(self, connection: Connection) -> Certificate:
        """Return the certificate whose key has signed this session. Raises RefusalError."""
        assert connection.features is not None
        if connection.session_key is None or FEATURE not in connection.features.raw:
            raise RefusalError(KeyRefusal.MISSING)
        try:
            proof = b64decode(connection.features.raw[FEATURE], validate=True)
        except ValueError:
            raise RefusalError(KeyRefusal.UNPROVED) from None
        if (certificate := verify_certificate(self._authority, proof[SIGNATURE_BYTES:])) is None:
            raise RefusalError(KeyRefusal.FOREIGN)
        session = bytes((not connection.outbound,)) + connection.ephemeral_keys + connection.session_key
        is_signed = verify_signature(certificate.key, _LINK_CONTEXT, session, proof[:SIGNATURE_BYTES])
        if not is_signed or certificate.name != connection.name:
            raise RefusalError(KeyRefusal.UNPROVED)
        return certificate

    def _review_links(self, unsent: _Statements) -> None:
        for link, certificate in list(self._links.items()):
            if refusal := self._review_link(link, certificate, unsent):
                link.close(refusal)

    def _review_link(
        self, link: Connection, certificate: Certificate | None, unsent: _Statements
    ) -> RefusalError | None:
        """Send statements, and return why the link must end, if so. A revoked peer gets only its own."""
        if (key := certificate.key if certificate else None) in self.revocations:
            unsent = [(CHANNEL, self.revocations[key].encoded)]
        for channel, statements in unsent:
            if statements:
                link.send(Tag.GOSSIP, encode_gossip(channel, self._router.ourself, statements))
        if self.is_revoked:
            return RefusalError(KeyRefusal.OWN_REVOKED)
        return RefusalError(KeyRefusal.REVOKED) if key in self.revocations else None

    # --- documents ---

    def send_to_all(self, document: bytes, rank: bytes) -> None:
        for link in list(self._links):
            if rank and link.features is not None and _RANKS in link.features.raw:
                self._send_unicast(link, rank)
            else:
                link.send(Tag.GOSSIP, encode_gossip(DOCUMENT_CHANNEL, self._router.ourself, document))

    def send_to(self, peer: PeerName, message: bytes) -> None:
        if link := next((link for link in self._links if link.name == peer and not link.closed), None):
            self._send_unicast(link, message)

    def _send_unicast(self, link: Connection, message: bytes) -> None:
        link.send(Tag.GOSSIP_UNICAST, encode_gossip_unicast(DOCUMENT_CHANNEL, self._router.ourself, link.name, message))

    # --- revocations ---

    def on_gossip(self, message: bytes) -> None:
        self.merge_revocations(message)

    def merge_revocations(self, encoded: bytes) -> bool:
        """Apply the entries, and return whether all are valid. It stops at a forgery, since each check is slow."""
        known = {revocation.encoded for revocation in self.revocations.values()}
        added, is_valid = [], True
        for entry in split_revocations(encoded):
            if entry in known:
                continue
            if (revocation := verify_revocation(self._authority, entry)) is None:
                is_valid = False
                break
            known.add(entry)
            if self.revocations.setdefault(revocation.key, revocation) is revocation:
                added.append(revocation)
        if added:
            self._review_links([(CHANNEL, encode_revocations(added))])
        for revocation in added:
            self.on_revoked(revocation)
        return is_valid
