"""`Roster`: the records of all clusters, this cluster's claim, and its tokens. It does no I/O.

Theory of operation. Each cluster writes only its own record, so merging keeps the highest version of each key. After
every change the roster derives its own record from the others':

1. A new key is accepted if it proves one of our tokens, is that of our inviter, or an accepted cluster knows it. The
   last record of a cluster counts for that only in the message that brings it, so it keeps no key in reserve.
2. The set of removed keys is the union of those in all records, and only grows. Records of removed keys are dropped.
   Whenever the set grows, all tokens end. A departure is final, too.
3. A record's `known` lists the keys that stay after all its `removed`. So a roster that learns of a removal drops the
   keys that this list lacks, and takes a new key only if it is listed after each of its removals.
4. The cluster claims its name and aliases (`admission`).

Source: docs/protocol/clusters.md.
"""

import contextlib
import hmac
from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import replace
from typing import Any

from weave_py.clusters.admission import admit_members, find_conflict
from weave_py.clusters.aliases import AddressPlan, choose_aliases
from weave_py.clusters.fields import MAX_NUMBER
from weave_py.clusters.keys import ClusterKey, compute_proof, derive_peer_name
from weave_py.clusters.names import ClusterError
from weave_py.clusters.records import Record, sign_record, verify_record
from weave_py.clusters.secret import ClusterSettings, Invitation, StoredMembers, read_members, read_settings
from weave_py.clusters.shared_secret import SharedSecret, derive_placeholder

# With these limits the Secret stays well below 1 MiB. The second includes the short records of clusters that have left.
MAX_CLUSTERS, _MAX_RECORDS = 32, 512
# The stored `home` of a copy, which no Secret has as its UID.
_NO_HOME = "none"


class Roster:
    """`uid` is that of the Secret, and `clock` gives Unix seconds."""

    def __init__(
        self, settings: ClusterSettings, stored: StoredMembers | None, uid: str, clock: Callable[[], float]
    ) -> None:
        """Raises ClusterError if a stored record is damaged."""
        self.key = ClusterKey(settings.private_key)
        self.uid, self._clock, state = uid, clock, stored or StoredMembers()
        self.joined_revision, self._adopted_revision = state.joined_revision, state.adopted_revision
        # Whether the Secret was restored or copied, so that another cluster may be using the key.
        self.is_copy = state.home not in ("", uid)
        self._signed: dict[bytes, bytes] = {}
        # The records of the other clusters, including those that have left.
        self.records: dict[bytes, Record] = {}
        # The clusters whose record has listed this one in `known` since the start.
        self.known_by: set[bytes] = set()
        for signed in state.records:
            self._store_record(verify_record(signed), signed)
        blank = Record(self.key.public, 0, "", AddressPlan(settings.pods))
        self.own = self.records.pop(self.key.public, blank)
        self.shared = SharedSecret(settings, stored, self.records, self.own)
        self._removed = self.own.removed
        # The record whose removals end this cluster; or its own, if it was restored from before its departure.
        self.remover: Record | None = None
        self.members: list[Record] = []
        self.apply_settings(settings)

    @property
    def is_member(self) -> bool:
        return self.remover is None and not self.is_copy and self.own in self.members

    @property
    def is_joining(self) -> bool:
        """Whether the inviter of the last token is yet to be reached as a fellow member."""
        return bool(self.settings.inviter) and self.joined_revision < self.settings.token_revision

    @property
    def is_full(self) -> bool:
        return len(self._signed) >= _MAX_RECORDS or len(self.list_present()) + 1 >= MAX_CLUSTERS

    @property
    def next_revision(self) -> int:
        """The revision for a command. Restored settings may be older than what the gateway has applied."""
        return max(self.settings.revision, self.joined_revision, self._adopted_revision) + 1

    def build_stored(self) -> StoredMembers:
        home = _NO_HOME if self.is_copy else self.uid
        secret = self.shared.secret or derive_placeholder(self.settings.private_key, self.own)
        shared = secret, self.shared.list_kept_aliases(self.settings)
        return StoredMembers(self.list_signed(), self.joined_revision, home, self._adopted_revision, *shared)

    def list_signed(self, keys: Container[bytes] | None = None) -> tuple[bytes, ...]:
        return tuple(signed for key, signed in sorted(self._signed.items()) if keys is None or key in keys)

    def list_present(self) -> list[Record]:
        """The other clusters that have not left, members or not."""
        return [record for _, record in sorted(self.records.items()) if not record.has_left]

    def has_ended(self, key: bytes) -> bool:
        return key in self._removed or (key in self.records and self.records[key].has_left)

    def accepts_link(self, key: bytes) -> bool:
        is_inviter = self.is_joining and key == self.settings.inviter_key
        return (key in self.records or is_inviter) and not self.has_ended(key)

    def apply_settings(self, settings: ClusterSettings) -> None:
        self.settings = settings
        if settings.adopted_revision > self._adopted_revision:
            self._adopted_revision, self.is_copy = settings.adopted_revision, False
        self._apply_removals(frozenset(settings.removed), self.records)
        self._merge_removals()
        self._update_own_record()

    def merge_records(self, signed_records: Iterable[bytes], sender: bytes = b"", token_proof: bytes = b"") -> bool:
        """Merge another gateway's records, and return whether ours changed. Invalid and unknown ones are skipped."""
        before, held = self.list_signed(), set(self._signed.values())
        received: dict[bytes, Record] = {}
        for signed in list(signed_records)[:_MAX_RECORDS]:
            if signed not in held:
                # A later release may have another format.
                with contextlib.suppress(ClusterError):
                    received[signed] = verify_record(signed)
        if not received:
            return False
        departed = {key for key, record in self.records.items() if record.has_left}
        # After a restore, our own lost record knows the later members and removals, whatever its version.
        lost = [record for record in received.values() if record.key == self.own.key]
        # Removals come before new keys, since they end the tokens with which a removed cluster could return.
        for signed, record in received.items():
            self._update_record(record, signed)
        self._merge_removals(lost)
        invitation = None if sender in self.records else self.find_invitation(sender, token_proof)
        # Nobody knows a cluster that has left. A restored member must learn of that from the later ones, too.
        left = {one.key for one in received.values() if one.has_left and not sender}
        while True:
            witnesses = (one for one in (self.own, *lost, *self.records.values()) if one.key not in departed)
            vouched = left | _list_staying(witnesses, self._removed)
            # A member that a removal has dropped would bring back its claim, which a later one may have taken over.
            claims = (one for one in received.values() if one.key == sender and one.claimed_at)
            if invitation in self.list_invitations() and all(one.removed >= self._removed for one in claims):
                vouched.add(sender)
            if not (new := next((signed for signed, one in received.items() if self._accepts_key(one, vouched)), b"")):
                break
            self._store_record(received.pop(new), new)
            self._merge_removals()
        self._update_own_record(invitation if sender in self.records else None)
        return self.list_signed() != before

    # --- tokens ---

    def list_invitations(self) -> list[Invitation]:
        """The invitations that have not been revoked, have not expired, and have a use left."""
        return [
            one
            for one in self.settings.invitations
            if one.removals == len(self._removed) and self.remover is None
            if not one.expires_at or self._clock() < one.expires_at
            if not one.uses or self.own.spent.count(compute_proof(one.secret, self.own.key)) < one.uses
            if compute_proof(one.secret, b"") not in self.own.spent
        ]

    def find_invitation(self, key: bytes, proof: bytes) -> Invitation | None:
        valid = self.list_invitations()
        return next((one for one in valid if hmac.compare_digest(proof, compute_proof(one.secret, key))), None)

    def _list_spent(self, used: Invitation | None) -> tuple[bytes, ...]:
        """The uses are in the record, so the other members keep them for a gateway that could not store them."""
        limited = {compute_proof(one.secret, self.own.key) for one in self.settings.invitations if one.uses}
        latest = compute_proof(used.secret, self.own.key) if used else b""
        ended = [compute_proof(one.secret, b"") for one in self.settings.invitations if one.uses]
        # A rollback to 0.2.0 loses the count, so these tokens end.
        spent = self.own.spent if self.own.signs_links else ended
        return tuple(proof for proof in (*spent, latest) if proof in limited or proof in ended)

    # --- records ---

    def _store_record(self, record: Record, signed: bytes) -> None:
        self.records[record.key], self._signed[record.key] = record, signed
        if self.key.public in record.known:
            self.known_by.add(record.key)

    def _update_record(self, record: Record, signed: bytes) -> None:
        held = self.own if record.key == self.own.key else self.records.get(record.key)
        if held is None or held.has_left:
            return
        if held is self.own:
            # An earlier gateway published it, and ended before it was stored; or the Secret is from a backup.
            if record.has_left or record.version >= held.version:
                self.own, self._signed[record.key] = record, signed
        elif record.has_left or record.version > held.version:
            self._store_record(record, signed)

    def _accepts_key(self, record: Record, vouched: Container[bytes]) -> bool:
        key = record.key
        if key in self._removed or derive_peer_name(key) in map(derive_peer_name, self._signed):
            return False
        if len(self._signed) >= _MAX_RECORDS or (self.is_full and not record.has_left):
            return False
        is_inviter = self.accepts_link(key) and record.removed >= self._removed
        return key in vouched or is_inviter or self.shared.admits_record(record)

    # --- removals ---

    def _merge_removals(self, lost: Iterable[Record] = ()) -> None:
        """Apply the removals after which this cluster stays. It never publishes another, so it vouches for nobody."""
        own, excluding = self.own, []
        for record in (*lost, *(record for _, record in sorted(self.records.items()))):
            if record.removed <= self._removed or record.key not in (own.key, *self.records):
                continue
            staying = _list_staying((record, *self.records.values()), record.removed)
            if record.has_left and not record.known and own.key not in record.removed:
                # The others had its removals already, and have the list. 0.2.0 leaves without one in any case.
                if record.signs_links:
                    continue
                staying = {own.key, *self.records}
            # 0.2.0 sends its records before it lists a newcomer. Their proof shows that the token is the later one.
            is_new = not (own.known or own.claimed_at) and self.shared.admits_record(record)
            if own.key not in record.removed and (own.key in staying or is_new):
                self._apply_removals(record.removed, staying)
            else:
                excluding.append(record)
        removers = (one for one in excluding if one.key in self.records and one.removed - self._removed)
        self.remover = own if own.has_left and not self.settings.is_leaving else next(removers, None)

    def _apply_removals(self, removed: frozenset[bytes], staying: Container[bytes]) -> None:
        if removed - self._removed:
            self.shared.on_removal(self.settings, self.own)
        self._removed |= removed
        for key, record in list(self.records.items()):
            if key in removed or not (key in staying or record.has_left):
                del self.records[key], self._signed[key]

    # --- this cluster's record ---

    def _update_own_record(self, used: Invitation | None = None) -> None:
        own, present, settings = self.own, self.list_present(), self.settings
        known = frozenset(record.key for record in present)
        if self.remover is None and settings.is_leaving:
            own = Record(own.key, own.version, settings.name, AddressPlan(own.plan.pods), removed=self._removed)
            # The last record is kept for good, so it has the list only if a member has missed a join or a removal.
            is_needed = any(known - {one.key, *one.known} or self._removed - one.removed for one in present)
            own = replace(own, known=known if is_needed else frozenset(), has_left=True)
        elif self.remover is None:
            own = replace(
                self._renew_claim(replace(own, name=settings.name)),
                addresses=settings.addresses,
                accepted=(*settings.accepted, *self.shared.list_kept_aliases(settings)),
                removed=self._removed,
                known=known,
                spent=self._list_spent(used),
                signs_links=True,
                proof=self.shared.compute_proof(own.key),
            )
        if own != self.own:
            self.own = replace(own, version=own.version + 1)
            self._signed[own.key] = sign_record(self.own, self.key)
        self.members = admit_members([self.own, *present])

    def _renew_claim(self, own: Record) -> Record:
        """Keep a claim that holds. Otherwise make one if that is possible, or withdraw it."""
        present = self.list_present()
        admitted = admit_members([own, *present])
        members = [member for member in admitted if member.key != own.key]
        if len(members) < len(admitted):
            return own
        plan = AddressPlan(self.settings.pods, self.settings.networks, self.settings.aliases)
        # A newcomer waits until it has the members' records. The founder waits for the first newcomer's networks.
        if not any(own.key in member.known for member in members) and (self.settings.inviter or not present):
            return replace(own, plan=plan, claimed_at=0)
        # Clusters that wait for admission are avoided only if that leaves room.
        choices = (choose_aliases(plan, [one.plan for one in others], own.key) for others in (present, members))
        if aliases := next(filter(None, choices), None):
            latest = max((record.claimed_at for record in present), default=0)
            claimed_at = min(max(int(self._clock()), latest + 1), MAX_NUMBER)
            claim = replace(own, plan=plan._replace(aliases=aliases), claimed_at=claimed_at)
            if find_conflict(claim, members) is None:
                return claim
        return replace(own, plan=plan, claimed_at=0)


def _list_staying(records: Iterable[Record], removed: frozenset[bytes]) -> set[bytes]:
    """The keys that are listed after each of these removals. No single record may have all concurrent ones yet."""
    lacking: dict[bytes, frozenset[bytes]] = {}
    for record in records:
        missed = removed - record.removed
        lacking |= {key: lacking.get(key, missed) & missed for key in (record.key, *record.known)}
    return {key for key, missed in lacking.items() if not missed}


def read_roster(secret: Mapping[str, Any], clock: Callable[[], float]) -> Roster:
    """Raises ClusterError."""
    try:
        return Roster(read_settings(secret), read_members(secret), secret["metadata"]["uid"], clock)
    except ClusterError as error:
        raise ClusterError(f"{error}; 'kubectl weave cluster leave' deletes the Secret") from error
