"""What remains of the scheme of 0.2.0, in which one secret was both the token and the password of all links. Sans-IO.

A gateway of 0.2.0 signs no link. It dials with that secret, or with the password of the pair, which proves its key. The
secret ends here with the next removal and is not replaced: such gateways agree on a new one among themselves.
Source: docs/protocol/clusters.md, "Gateways with a shared secret".
"""

import hashlib
from collections.abc import Collection, Iterable, Mapping
from functools import cache, partial

from nacl.public import Box
from nacl.signing import SigningKey, VerifyKey

from mesh.session.connection import Connection
from weave_py.clusters.fields import Network
from weave_py.clusters.keys import PROOF_BYTES, compute_proof, derive_peer_name
from weave_py.clusters.records import Record
from weave_py.clusters.secret import ClusterSettings, StoredMembers


def derive_pair_password(seed: bytes, other: bytes) -> bytes:
    """The password that only the cluster with this private key and the one with the `other` public key know."""
    box = Box(SigningKey(seed).to_curve25519_private_key(), VerifyKey(other).to_curve25519_public_key())
    return hashlib.blake2b(key=box.shared_key(), digest_size=32, person=b"weave pair 1").digest()


def derive_placeholder(seed: bytes, own: Record) -> bytes:
    """What is stored in place of an ended secret, since 0.2.0 does not start without one. Each removal changes it."""
    return hashlib.blake2b(len(own.removed).to_bytes(4), key=seed, digest_size=32, person=b"weave ended 1").digest()


def _read_token_secret(settings: ClusterSettings) -> bytes:
    """The shared secret with which the cluster has founded or joined its set; empty if there was none."""
    return b"" if settings.inviter_key else settings.secret


def _may_run_old_release(record: Record) -> bool:
    """A member can be rolled back while it has a shared secret, even one that we lack. Only a link would reveal it."""
    return not record.has_left and (any(record.proof) or not record.signs_links)


class SharedSecret:
    """`secret` is empty once it has ended. `records` is the roster's own table of the other clusters."""

    def __init__(
        self, settings: ClusterSettings, stored: StoredMembers | None, records: Mapping[bytes, Record], own: Record
    ) -> None:
        self._records = records
        self._derive_password = cache(partial(derive_pair_password, settings.private_key))
        self.secret = _read_token_secret(settings) if stored is None else stored.secret
        if self.secret == derive_placeholder(settings.private_key, own) and not self.admits_record(own):
            self.secret = b""
        # Without a home, 0.2.0 has written the Secret, and has routed all aliases.
        self._kept = [
            one for one in self._list_claims() if stored and (not stored.home or one[1] in stored.kept_aliases)
        ]

    def list_kept_aliases(self, settings: ClusterSettings) -> tuple[Network, ...]:
        """The aliases from before the upgrade. Each stays accepted until its cluster is gone, or `accept --only`."""
        self._kept = [claim for claim in self._list_claims() if claim in self._kept and not settings.accepts_only]
        return tuple(alias for _, alias in self._kept)

    def _list_claims(self) -> Iterable[tuple[bytes, Network]]:
        claimants = (record for _, record in sorted(self._records.items()) if record.claimed_at)
        return ((record.key, alias) for record in claimants for alias in record.plan.aliases)

    def _list_old_members(self) -> list[Record]:
        return [record for record in self._records.values() if not (record.signs_links or record.has_left)]

    # --- records ---

    def compute_proof(self, key: bytes) -> bytes:
        return compute_proof(self.secret, key) if self.secret else bytes(PROOF_BYTES)

    def admits_record(self, record: Record) -> bool:
        return bool(self.secret) and record.proof == self.compute_proof(record.key)

    def on_removal(self, settings: ClusterSettings, own: Record) -> None:
        """End the secret, unless a newcomer is only learning of the removals that preceded its token."""
        if own.known or own.claimed_at or not settings.inviter:
            self.secret = b""

    # --- links ---

    def list_passwords(self) -> list[bytes]:
        """The passwords to accept. During a rollout, a standby of 0.2.0 may take over from an upgraded gateway."""
        present = (key for key, record in self._records.items() if not record.has_left)
        return list(filter(None, (self.secret, *map(self._derive_password, present))))

    def choose_passwords(self, addresses: Collection[str], settings: ClusterSettings, is_joining: bool) -> list[bytes]:
        """The passwords to try in turn where 0.2.0 may answer. `addresses` is empty for a discovered one."""
        old_members = self._list_old_members()
        candidates = filter(_may_run_old_release, self._records.values())
        owners = [one for one in candidates if set(addresses) & set(one.addresses)]
        passwords = [self._derive_password(one.key) for one in owners]
        passwords += [settings.mesh_id] if any(one.signs_links for one in owners) else []
        if is_joining and _read_token_secret(settings) and set(addresses) & set(settings.inviter_addresses):
            return [settings.secret, *passwords]
        return [self.secret, settings.mesh_id] if old_members and self.secret and not addresses else passwords

    def permits_link(self, connection: Connection, token_secret: bytes, removed: Iterable[bytes]) -> bool:
        """Whether to admit or keep a link on which no accepted key has signed. `token_secret`: of a running join."""
        if connection.name in map(derive_peer_name, removed):
            return False
        dialled_with = token_secret if connection.outbound else b""
        has_secret = connection.password in filter(None, (self.secret, dialled_with))
        record = next((one for key, one in self._records.items() if derive_peer_name(key) == connection.name), None)
        if record is None or record.has_left:
            return has_secret and record is None
        if connection.password == self._derive_password(record.key):
            # Our own key derives it, too, so it replaces a signature only while the member may run 0.2.0.
            return _may_run_old_release(record) or connection.active
        # An open link outlasts the secret, so that a revocation interrupts no member.
        return not record.signs_links and (has_secret or connection.active)

    def describe_upgrade(self, settings: ClusterSettings) -> str:
        """A line for the status; empty if this cluster has nothing to do with the scheme."""
        if names := ", ".join(sorted(record.name for record in self._list_old_members())):
            return f"The shared secret of 0.2.0 is still in use by {names}. A removal is not final until all upgrade."
        done = "All members have left the shared secret of 0.2.0, so a removal is final."
        if self.secret:
            return f"{done} Its tokens work until 'kubectl weave cluster revoke'."
        return done if _read_token_secret(settings) else ""
