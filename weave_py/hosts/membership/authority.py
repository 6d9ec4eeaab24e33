"""The authority: one private key, in a file with the certificates and revocations that it has signed.

Only commands write the file. The router of its host reads it to sign the list of members, and reads a copy of the
revocations, which thus outlast a loss of its state.

A host's key is derived from the authority's key, its label, and the number of that label's revoked keys. So a backup of
any age can revoke every host, once it has the mesh's revocations.
"""

import contextlib
import fcntl
import hashlib
import itertools
import json
import os
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator
from pathlib import Path

from linux.errors import as_host_error
from linux.files import open_private, write_atomically
from mesh.base.names import NAME_SIZE, PeerName, format_peer_name, peer_name_from_bytes
from mesh.session.signatures import KEY_BYTES, PrivateKey
from weave_py.hosts.membership.document import Document, Members, sign_document, verify_document
from weave_py.hosts.membership.key_file import AUTHORITY_FILE, REVOCATIONS_FILE
from weave_py.hosts.membership.statements import (
    Certificate,
    Credentials,
    MembershipError,
    Revocation,
    encode_revocations,
    parse_label,
    sign_certificate,
    sign_revocation,
    split_revocations,
    verify_certificate,
    verify_revocation,
)
from weave_py.shared.config.key_directory import find_key_directory

_FORMAT = 1


class Authority:
    """The content of the file at `path`. Issuing a key writes it at once; other changes need `save`."""

    def __init__(self, path: Path, seed: bytes) -> None:
        self._path, self._seed, self._key = path, seed, PrivateKey(seed)
        self.public = self._key.public
        self.certificates: list[Certificate] = []
        self.revocations: list[Revocation] = []

    def list_valid(self) -> list[Certificate]:
        revoked = {revocation.key for revocation in self.revocations}
        return [certificate for certificate in self.certificates if certificate.key not in revoked]

    def issue_credentials(self, label: str, name: PeerName | None = None) -> Credentials:
        """Certify a label's current key. `name` is the peer name of a host that has one already.

        Otherwise a label keeps its last peer name, and thus its addresses, also after a revocation.
        """
        credentials = self._certify(parse_label(label), name)
        self.save()
        return credentials

    def issue_several(self, labels: Iterable[str]) -> list[Credentials]:
        """Like `issue_credentials` for each label, with one write."""
        issued = [self._certify(parse_label(label), None) for label in labels]
        self.save()
        return issued

    def _certify(self, label: str, name: PeerName | None) -> Credentials:
        owners = {certificate.name: certificate.label for certificate in self.certificates}
        valid = self.list_valid()
        if name is None:
            earlier = [each.name for each in (*self.certificates, *valid) if each.label == label == owners[each.name]]
            name = earlier[-1] if earlier else next(each for each in self._derive_names(label) if each not in owners)
        elif any(each.name == name and each.label != label for each in valid):
            raise MembershipError(
                f"the peer {format_peer_name(name)} was invited as {owners[name]}: use that name, or revoke it first"
            )
        # A renamed host keeps the key of its previous label.
        taken = {each.key for each in self.revocations} | {each.key for each in valid if each.label != label}
        seed = next(each for each in self._derive(b"weave host key", label) if PrivateKey(each).public not in taken)
        certificate = sign_certificate(self._key, PrivateKey(seed).public, name, label)
        self.certificates = [*(each for each in self.certificates if each != certificate), certificate]
        return Credentials(self.public, seed, certificate)

    def mark_guest(self, credentials: Credentials) -> Credentials:
        """Return credentials with a guest's certificate. The file keeps the ordinary one, which 0.4.0 can read."""
        key, name, label, *_ = credentials.certificate
        return Credentials(self.public, credentials.seed, sign_certificate(self._key, key, name, label, is_guest=True))

    def revoke_label(self, label: str) -> bool:
        """Revoke the valid keys of a label, and return whether it had any."""
        by_key = {each.key: each for each in self.list_valid() if each.label == label}
        self.revocations += (sign_revocation(self._key, each) for each in by_key.values())
        return bool(by_key)

    def sign_document(self, previous: Document, members: Members) -> Document:
        """Return the successor of a document. Raises MembershipError if it is too large."""
        return sign_document(self._key, previous, members)

    def adopt_document(self, encoded: bytes) -> None:
        """Certify the mesh's members that a restored file lacks, and the new names of renamed ones."""
        if (document := verify_document(self.public, encoded)) is None:
            return
        certificates = {(each.key, each.name): each for each in self.certificates}
        for member in document.members.values():
            known = certificates.get(member.id)
            if known is None or (member.renamed and known.label != member.name):
                certificates[member.id] = sign_certificate(self._key, member.key, member.peer, member.name)
        self.certificates = list(certificates.values())

    def adopt_revocations(self, encoded: bytes) -> None:
        """Add the mesh's revocations that a restored file lacks."""
        known = {revocation.encoded for revocation in self.revocations}
        missing = (verify_revocation(self.public, entry) for entry in split_revocations(encoded) if entry not in known)
        self.revocations += filter(None, missing)

    def _derive(self, purpose: bytes, label: str) -> Iterator[bytes]:
        """Yield an endless sequence of secret values. Keyed BLAKE2b is a pseudorandom function (RFC 7693)."""
        for number in itertools.count():
            message = f"{label} {number}".encode()
            yield hashlib.blake2b(message, key=self._seed, person=purpose, digest_size=KEY_BYTES).digest()

    def _derive_names(self, label: str) -> Iterator[PeerName]:
        """Yield locally administered unicast MAC addresses, since the bridge takes the peer name as its own."""
        for value in self._derive(b"weave host name", label):
            yield peer_name_from_bytes(bytes((value[0] & 0xFC | 0x02,)) + value[1:NAME_SIZE])

    def save(self) -> bool:
        """Write the files that have changed, and return whether any has. Raises HostError."""
        content = {
            "format": _FORMAT,
            "key": b64encode(self._seed).decode(),
            "certificates": [b64encode(each.encoded).decode() for each in self.certificates],
            "revocations": [b64encode(each.encoded).decode() for each in self.revocations],
        }
        files = {self._path: json.dumps(content, indent=1).encode() + b"\n"}
        if self.revocations:
            files[self._path.with_name(REVOCATIONS_FILE)] = encode_revocations(self.revocations)
        with as_host_error(f"unable to write {self._path}"):
            changed = [path for path in files if not path.exists() or path.read_bytes() != files[path]]
            for path in changed:
                write_atomically(path, files[path])
        return bool(changed)


def find_authority_file() -> Path:
    return find_key_directory() / AUTHORITY_FILE


@contextlib.contextmanager
def open_authority(path: Path, *, create: bool = False) -> Iterator[Authority]:
    """Read the authority, and keep other commands from changing it meanwhile. Raises HostError.

    With `create`, a missing one gets a new key, and is written with its first certificate.
    """
    with contextlib.ExitStack() as stack:
        with as_host_error(f"unable to open the authority {path}"):
            if create:
                path.parent.mkdir(0o755, parents=True, exist_ok=True)
            elif not path.exists():
                raise MembershipError(
                    f"{path} does not exist: run this command on the host that ran 'weave init', or restore the file"
                )
            fcntl.flock(stack.enter_context(open(f"{path}.lock", "ab", opener=open_private)), fcntl.LOCK_EX)
            authority = read_authority(path) if path.exists() else Authority(path, os.urandom(KEY_BYTES))
        yield authority


def read_authority(path: Path) -> Authority:
    """Read the authority without its lock. Raises MembershipError, OSError."""
    damaged = MembershipError(f"{path} is damaged: restore it from a backup")
    try:
        document = json.loads(path.read_bytes())
        if document["format"] != _FORMAT:
            raise MembershipError(f"{path} was written by a later release: upgrade this host")
        authority = Authority(path, b64decode(document["key"]))
        certificates = [verify_certificate(authority.public, b64decode(text)) for text in document["certificates"]]
        revocations = [verify_revocation(authority.public, b64decode(text)) for text in document["revocations"]]
    except ValueError, KeyError, TypeError:
        raise damaged from None
    if None in certificates or None in revocations:
        raise damaged
    authority.certificates += filter(None, certificates)
    authority.revocations += filter(None, revocations)
    return authority
