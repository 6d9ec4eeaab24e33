"""`Roster`: the records of all clusters, this cluster's claim, and its tokens. It does no I/O.

Theory of operation. Each cluster writes only its own record, so merging keeps the highest version of each key. After
every change the roster derives its own record from the others':

1. A new key is accepted if it proves one of our tokens, is that of our inviter, or an accepted cluster knows it. The
   last record of a cluster counts for that only in the message that brings it, so it keeps no key in reserve.
2. The set of removed keys is the union of those in all records, and only grows. Records of removed keys are dropped.
   Whenever the set grows, all tokens end. A departure is final, too.
3. A key counts only while a chain of admissions leads to it. A removal freezes the admissions of its target at those
   that the remover knew. Of several removals the intersection counts, so their order does not matter. A remover
   also vouches itself for those that it keeps, so a second one that knows less takes none away.
4. A cluster that hears of a removal late removes the guests, of any member, whose token that removal had ended.
5. The cluster claims its name and aliases (`admission`).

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
from weave_py.clusters.records import Guest, Kept, Record, sign_record, verify_record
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
        # A record of 0.2.0 lists no admissions.
        self._admitted = set(self.own.admitted or self.records)
        self._kept: dict[bytes, frozenset[bytes]] = {}
        self._guests, self._removed_at = set(self.own.guests), self.own.removed_at
        # The record that lists this cluster as removed; or its own, if it was restored from before its departure.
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

    def accepts_link(self, key: bytes) -> bool:
        if key in self.records:
            return not self.records[key].has_left
        return key == self.settings.inviter_key and key not in self._removed

    def apply_settings(self, settings: ClusterSettings) -> None:
        self.settings = settings
        if settings.adopted_revision > self._adopted_revision:
            self._adopted_revision, self.is_copy = settings.adopted_revision, False
        self._admitted.update(filter(None, [settings.inviter_key]))
        if targets := set(settings.removed) - self._removed:
            self._begin_removal(targets)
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
        previous = dict(self.records)
        # Removals come before new keys, since they end the tokens with which a removed cluster could return.
        for signed, record in received.items():
            self._update_record(record, signed)
        self._merge_removals()
        invitation = None if sender in self.records else self.find_invitation(sender, token_proof)
        guest = sender if invitation else b""
        invited = {self.settings.inviter_key, guest}
        # After a restore, our own lost record knows the later members, whatever its version.
        invited.update(*(one.known for one in received.values() if one.key == self.own.key))
        if not sender:
            # Nobody knows a cluster that has left. A restored member must learn of that from the later ones, too.
            invited.update(one.key for one in received.values() if one.has_left)
        while new := self._find_new_record(received, guest, invited, departed):
            self._store_record(record := received.pop(new), new)
            if record.key == guest or self.shared.vouches_for(record):
                self._admitted.add(record.key)
            if self.own.claimed_at and self.shared.admits_record(record) and not record.has_left:
                self._guests.add(Guest(record.key, 0, min(record.claimed_at or MAX_NUMBER, int(self._clock()))))
            self._merge_removals()
        self._remove_late_guests(previous)
        if invitation and sender in self.records:
            self._guests.add(Guest(sender, invitation.issued_at, int(self._clock())))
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
        if held is self.own:
            self._admitted |= record.admitted
            self._guests.update(record.guests)
            self._removed_at |= record.removed_at
        if held is None or held.has_left:
            return
        if held is self.own:
            # An earlier gateway published it, and ended before it was stored; or the Secret is from a backup.
            if record.has_left or record.version >= held.version:
                self.own, self._signed[record.key] = record, signed
        # A restored cluster first has to learn of the admissions that it has lost, since others depend on them.
        elif (record.has_left or record.version > held.version) and (
            record.admitted >= held.admitted or not record.signs_links
        ):
            # After a rollback, the record of 0.2.0 may be the last one, which does not even list whom it knows.
            self._admitted.update((held.admitted - record.admitted) & self.records.keys())
            self._store_record(record, signed)

    def _find_new_record(
        self, received: Mapping[bytes, Record], guest: bytes, invited: Container[bytes], departed: Container[bytes]
    ) -> bytes | None:
        """The next signed record to accept. `guest` has proved one of our tokens."""
        traced = {guest, *self._trace_admissions()}
        for signed, record in received.items():
            is_admitted = record.key in traced or record.has_left or self.shared.vouches_for(record)
            if is_admitted and self._accepts_key(record, invited, departed):
                return signed
        return None

    def _accepts_key(self, record: Record, invited: Container[bytes], departed: Container[bytes]) -> bool:
        key, present = record.key, self.list_present()
        if key in self._removed or derive_peer_name(key) in map(derive_peer_name, self._signed):
            return False
        if len(self._signed) >= _MAX_RECORDS or (len(present) + 1 >= MAX_CLUSTERS and not record.has_left):
            return False
        # A cluster that has missed a removal may know a newcomer with a token that has ended.
        current = (other for other in (self.own, *self.records.values()) if other.removed >= self._removed)
        witnesses = (other for other in current if other.key not in departed)
        return key in invited or any(key in other.known for other in witnesses) or self.shared.admits_record(record)

    # --- removals ---

    def _begin_removal(self, targets: set[bytes]) -> None:
        """Note the time of this cluster's own removal, and take over the admissions of its targets."""
        now = int(self._clock())
        self._removed_at |= {now}
        inherited = {key for target in targets & self.records.keys() for key in self.records[target].admitted}
        for key in (inherited & self.records.keys()) - targets - self._admitted:
            self._admitted.add(key)
            # An earlier removal of the target, of which we have not heard, may precede this admission.
            self._guests.add(Guest(key, 0, min(self.records[key].claimed_at, now)))

    def _remove_late_guests(self, previous: Mapping[bytes, Record]) -> None:
        """Clocks decide only about guests that a cluster with a new time did not know in its `previous` record."""
        late, guests = set(), self._guests.union(*(one.guests for one in previous.values() if one.key in self.records))
        for key, record in self.records.items():
            times, known = record.removed_at - self._removed_at, previous[key].known if key in previous else ()
            unknown = (guest for guest in guests if guest.key not in (key, *known))
            late |= {one.key for one in unknown if any(one.invited_at <= at <= one.admitted_at for at in times)}
        if late := late & self.records.keys():
            self._kept |= dict.fromkeys(late, frozenset())
            self._merge_removals(late)

    def _merge_removals(self, further: Iterable[bytes] = ()) -> None:
        self._admitted.update(key for key, record in self.records.items() if self.shared.vouches_for(record))
        removed = self._removed | self.own.removed | {*self.settings.removed, *further}
        self._merge_kept(self.own)
        if self.own.has_left and not self.settings.is_leaving:
            self.remover = self.own
        for key, record in sorted(self.records.items()):
            if key not in removed:
                if self.own.key in record.removed:
                    self.remover = record
                    return
                removed |= record.removed
                self._merge_kept(record)
        known = {self.own.key, *self.records, *removed}
        for key in removed & self.records.keys():
            self._kept.setdefault(key, self.records[key].admitted & known)
            del self.records[key], self._signed[key]
        if removed != self._removed:
            self.shared.on_removal(self.settings, self.own)
        self._removed = removed

    def _merge_kept(self, record: Record) -> None:
        for key, admitted in record.kept:
            if key in record.removed:
                self._kept[key] = self._kept.get(key, admitted) & admitted

    def _trace_admissions(self) -> set[bytes]:
        """The keys to which a chain of admissions leads from this cluster."""
        found, pending = {self.own.key}, list(self._admitted)
        while pending:
            if (key := pending.pop()) not in found:
                found.add(key)
                pending += self.records[key].admitted if key in self.records else self._kept.get(key, ())
        return found

    # --- this cluster's record ---

    def _update_own_record(self, used: Invitation | None = None) -> None:
        for key in {record.key for record in self.list_present()} - self._trace_admissions():
            del self.records[key], self._signed[key]
        own, present, settings = self.own, self.list_present(), self.settings
        unknown = frozenset(key for key in self.records if any(key not in (one.key, *one.known) for one in present))
        self._guests = {guest for guest in self._guests if guest.key in unknown}
        self._removed_at = self._removed_at.union(*(record.removed_at for record in self.records.values()))
        if self.remover is None and settings.is_leaving:
            own = Record(own.key, own.version, settings.name, AddressPlan(own.plan.pods), removed=self._removed)
            # A member that is offline needs a witness for the clusters that have joined meanwhile.
            own = replace(own, known=unknown & {one.key for one in present}, has_left=True)
        elif self.remover is None:
            own = replace(
                self._renew_claim(replace(own, name=settings.name)),
                addresses=settings.addresses,
                accepted=(*settings.accepted, *self.shared.list_kept_aliases(settings)),
                removed=self._removed,
                known=frozenset(record.key for record in present),
                spent=self._list_spent(used),
                signs_links=True,
                proof=self.shared.compute_proof(own.key),
            )
        if self.remover is None:
            kept, guests = tuple(Kept(*item) for item in sorted(self._kept.items())), tuple(sorted(self._guests))
            own = replace(
                own, admitted=frozenset(self._admitted), kept=kept, guests=guests, removed_at=self._removed_at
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


def read_roster(secret: Mapping[str, Any], clock: Callable[[], float]) -> Roster:
    """Raises ClusterError."""
    try:
        return Roster(read_settings(secret), read_members(secret), secret["metadata"]["uid"], clock)
    except ClusterError as error:
        raise ClusterError(f"{error}; 'kubectl weave cluster leave' deletes the Secret") from error
