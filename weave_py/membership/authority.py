"""The authority: one private key, in a file with the certificates and revocations that it has signed.

Only commands read the file; the router never does. A certificate is stored before its token is shown, so that every
token can be revoked. The hosts' private keys are not stored.
"""

import contextlib
import fcntl
import json
import os
from base64 import b64decode, b64encode
from collections.abc import Iterator
from pathlib import Path

from linux.errors import as_host_error
from linux.files import open_private, write_atomically
from mesh.base.names import NAME_SIZE, PeerName, format_peer_name, peer_name_from_bytes
from mesh.session.signatures import KEY_BYTES, PrivateKey
from weave_py.membership.key_file import find_key_directory
from weave_py.membership.statements import (
    Certificate,
    Credentials,
    MembershipError,
    Revocation,
    parse_label,
    sign_certificate,
    sign_revocation,
    verify_certificate,
    verify_revocation,
)

_FORMAT = 1


class Authority:
    """The content of the file at `path`. Each change is written at once, and raises HostError if that fails."""

    def __init__(self, path: Path, seed: bytes) -> None:
        self._path, self._seed, self._key = path, seed, PrivateKey(seed)
        self.public = self._key.public
        self.certificates: list[Certificate] = []
        self.revocations: list[Revocation] = []

    def list_valid(self) -> list[Certificate]:
        revoked = {revocation.key for revocation in self.revocations}
        return [certificate for certificate in self.certificates if certificate.key not in revoked]

    def issue_credentials(self, label: str, name: PeerName | None = None) -> Credentials:
        """Make and certify a key. `name` is the peer name of a host that has one already.

        Otherwise a label keeps its last peer name, and thus its addresses, also after a revocation.
        """
        label = parse_label(label)
        owners = {certificate.name: certificate.label for certificate in self.certificates}
        if name is None:
            earlier = [each.name for each in self.certificates if each.label == label == owners[each.name]]
            name = earlier[-1] if earlier else _generate_peer_name()
        elif any(each.name == name and each.label != label for each in self.list_valid()):
            raise MembershipError(
                f"the peer {format_peer_name(name)} was invited as {owners[name]}: use that name, or revoke it first"
            )
        seed = os.urandom(KEY_BYTES)
        certificate = sign_certificate(self._key, PrivateKey(seed).public, name, label)
        self.certificates.append(certificate)
        self._write_file()
        return Credentials(self.public, seed, certificate)

    def revoke_label(self, label: str) -> None:
        """Revoke all keys that were issued for a label so far."""
        self.revocations += [sign_revocation(self._key, each) for each in self.list_valid() if each.label == label]
        self._write_file()

    def _write_file(self) -> None:
        document = {
            "format": _FORMAT,
            "key": b64encode(self._seed).decode(),
            "certificates": [b64encode(each.encoded).decode() for each in self.certificates],
            "revocations": [b64encode(each.encoded).decode() for each in self.revocations],
        }
        with as_host_error(f"unable to write {self._path}"):
            write_atomically(self._path, json.dumps(document, indent=1).encode() + b"\n")


def find_authority_file() -> Path:
    return find_key_directory() / "authority"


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
                raise MembershipError(f"{path} does not exist: run this command on the host that ran 'weave init'")
            fcntl.flock(stack.enter_context(open(f"{path}.lock", "ab", opener=open_private)), fcntl.LOCK_EX)
            authority = _read_file(path) if path.exists() else Authority(path, os.urandom(KEY_BYTES))
        yield authority


def _read_file(path: Path) -> Authority:
    damaged = MembershipError(f"{path} is damaged: restore it from a backup")
    try:
        document = json.loads(path.read_bytes())
        if document["format"] != _FORMAT:
            raise MembershipError(f"{path} was written by a later release: upgrade this host")
        authority = Authority(path, b64decode(document["key"]))
        certificates = [verify_certificate(authority.public, b64decode(text)) for text in document["certificates"]]
        revocations = [verify_revocation(authority.public, b64decode(text)) for text in document["revocations"]]
    except (ValueError, KeyError, TypeError):
        raise damaged from None
    if None in certificates or None in revocations:
        raise damaged
    authority.certificates += filter(None, certificates)
    authority.revocations += filter(None, revocations)
    return authority


def _generate_peer_name() -> PeerName:
    """Return a locally administered unicast MAC address, since the bridge takes the peer name as its own."""
    first, *rest = os.urandom(NAME_SIZE)
    return peer_name_from_bytes(bytes((first & 0xFC | 0x02, *rest)))
