"""`Roster`: the records of all clusters, this cluster's claim, and its tokens. Sans-IO.

Theory of operation. Each cluster writes only its own record, so merging keeps the highest version of each key. After
every change the roster derives its own record from the others':

1. A new key is accepted if it proves one of our tokens, belongs to our inviter, or an accepted cluster knows it. The
   last record of a cluster counts for that only in the message that brings it, so it keeps no key in reserve.
2. The set of removed keys is the union of those in all records, and only grows. Records of removed keys are dropped.
   Whenever the set grows, all tokens end. A departure is final, too.
3. Each removal has the remover's list of the keys that stay (`removals`). A roster takes its identifier only as it
   drops the other keys, and from then on takes a new key only from a cluster that has done the same.
4. The cluster claims its name and aliases (`admission`).

In rule 1, the records that vouch for a key must together have all our `removed`, and our inviter must be on all lists
that we have applied. A token admits no record with a claim that lacks one of them. A record with `left` is taken from
any admitted link if it brings no removal, but vouches only if its key is accepted and stays. No two held keys may have
one peer name. The removals of a message take effect before its new keys are considered.

Whatever peers send, the state is bounded. At a limit the roster accepts no new key, but a held key can always end.

The Secret's `members` stays below 900 KiB. Beyond 32 clusters, a newcomer is `not-admitted`. Beyond 512 records, or 1
MiB of departed ones, no key is accepted until a removal or revocation frees room. Beyond 512 entries in `spent`, the
tokens with a limit on their uses end. Signed records beyond 224 KiB in all are stored `abridged`, and gossip restores
them after a restart.
Source: docs/protocol/clusters.md.
"""

import contextlib
import hmac
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from dataclasses import replace
from typing import Any

from weave_py.kubernetes.clusters.admission import admit_members, find_conflict
from weave_py.kubernetes.clusters.aliases import AddressPlan, choose_aliases
from weave_py.kubernetes.clusters.fields import MAX_NUMBER, Network
from weave_py.kubernetes.clusters.keys import PROOF_BYTES, ClusterKey, compute_proof, derive_peer_name
from weave_py.kubernetes.clusters.names import ClusterError
from weave_py.kubernetes.clusters.records import (
    MAX_RECORD_BYTES,
    Record,
    abridge_record,
    is_oversized,
    sign_record,
    verify_record,
)
from weave_py.kubernetes.clusters.removals import (
    MAX_CLUSTERS,
    MAX_LISTS,
    MAX_REMOVED,
    decode_list,
    encode_list,
    index_lists,
    is_list_id,
)
from weave_py.kubernetes.clusters.secret import ClusterSettings, Invitation, StoredMembers, read_members, read_settings

# The number includes the clusters that have left. With these limits, all records fit into one message.
_MAX_RECORDS, _MAX_DEPARTED_BYTES = 512, 1 << 20
# The stored `home` of a copy, which no Secret has as its UID.
_NO_HOME = "none"


class Roster:
    """The joined clusters, as their signed records describe them.

    `uid` is the Secret's UID, and `clock` gives Unix seconds.
    """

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
        self.records: dict[bytes, Record] = {record.key: record for record in state.abridged}
        # The clusters whose record has listed this one in `known` since the start.
        self.known_by: set[bytes] = set()
        # The clusters whose latest record was refused for its size.
        self.oversized: set[bytes] = set()
        for signed in state.records:
            self._store_record(verify_record(signed), signed)
        blank = Record(self.key.public, 0, "", AddressPlan(settings.pods))
        self.own = self.records.pop(self.key.public, blank)
        # A Secret without a home is of 0.2.0, which routed all aliases. Those stay accepted.
        self._kept_claims = {one for one in self._list_claims() if not state.home or one[1] in state.kept_aliases}
        self._removed, self._lists = self.own.removed, index_lists(state.lists)
        # During a merge, the departed clusters whose last record vouches for nobody.
        self._departed: set[bytes] = set()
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
    def is_closed(self) -> bool:
        """Whether further revocations cannot be stored, so that no new key can be accepted any more."""
        return len(self._removed) >= MAX_REMOVED

    @property
    def is_out_of_room(self) -> bool:
        """Whether the records of departed clusters leave room for no other. A removal frees it."""
        departed = sum(len(self._signed.get(key, b"")) for key, record in self.records.items() if record.has_left)
        return len(self.records) + 1 >= _MAX_RECORDS or departed >= _MAX_DEPARTED_BYTES

    @property
    def is_full(self) -> bool:
        return self.is_closed or self.is_out_of_room or len(self.list_present()) + 1 >= MAX_CLUSTERS

    @property
    def next_revision(self) -> int:
        """The revision for a command. Restored settings may be older than what the gateway has applied."""
        return max(self.settings.revision, self.joined_revision, self._adopted_revision) + 1

    def build_stored(self) -> StoredMembers:
        """At most 900 KiB when encoded, of the 1 MiB that a Secret holds."""
        whole, abridged, room = {self.own.key}, [], MAX_RECORD_BYTES - len(self._signed[self.own.key])
        for key, record in sorted(self.records.items(), key=lambda item: (item[1].has_left, item[0])):
            if 0 < (size := len(self._signed.get(key, b""))) <= room:
                whole.add(key)
                room -= size
            else:
                abridged.append(abridge_record(record, self.own.key, record is self.remover))
        home = _NO_HOME if self.is_copy else self.uid
        kept = self._list_kept_aliases(), tuple(self._lists.values()), tuple(abridged)
        return StoredMembers(self.list_signed(whole), self.joined_revision, home, self._adopted_revision, *kept)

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
        removed, present = set(settings.removed) - self._removed, {one.key for one in self.list_present()}
        if removed & present or (removed and not self.is_closed):
            staying = present - removed
            lists = index_lists([encode_list(removed, {self.own.key, *staying})])
            self._lists |= lists
            self._apply_removals({*removed, *lists}, staying, lists)
        self._merge_removals((), self._index_held_lists())
        self._forget_departed()
        self._update_own_record()

    def merge_records(self, signed_records: Iterable[bytes], sender: bytes = b"", token_proof: bytes = b"") -> bool:
        """Merge another gateway's records, and return whether ours changed. Invalid and unknown ones are skipped."""
        before, received = self.list_signed(), self._verify_records(signed_records)
        if not received:
            return False
        self._departed = {key for key, record in self.records.items() if record.has_left}
        # After a restore, our own lost record knows the later members and removals, whatever its version.
        lost = [record for record in received.values() if record.key == self.own.key]
        # Anybody can begin a handshake, and could supply a list that it has withheld as a member.
        offered = index_lists(one for record in (lost if sender else received.values()) for one in sorted(record.lists))
        # Removals come before new keys, since they end the tokens with which a removed cluster could return.
        for signed, record in received.items():
            self._update_record(record, signed)
        offered |= self._index_held_lists()
        self._merge_removals(lost, offered)
        invitation = None if sender in self.records else self.find_invitation(sender, token_proof)
        while True:
            witnesses = (one for one in (self.own, *lost, *self.records.values()) if one.key not in self._departed)
            vouched = _list_vouched(witnesses, self._removed)
            # A member that a removal has dropped would bring back its claim, which a later one may have taken over.
            claims = (one for one in received.values() if one.key == sender and one.claimed_at)
            if invitation in self.list_invitations() and all(one.removed >= self._removed for one in claims):
                vouched.add(sender)
            if not (new := next((signed for signed, one in received.items() if self._accepts_key(one, vouched)), b"")):
                break
            self._store_record(received[new], new)
            offered |= index_lists(sorted(received[new].lists))
            self._merge_removals(lost, offered)
        # Nobody knows a cluster that has left. A restored member must learn of that from the later ones, too.
        for signed, record in received.items():
            # Nobody vouches for such a record, so it must bring no removal.
            if (
                record.has_left
                and not sender
                and record.removed <= self._removed
                and self._accepts_key(record, {record.key})
            ):
                self._store_record(record, signed)
        self._forget_departed()
        self._merge_removals(lost, offered)
        self._update_own_record(invitation if sender in self.records else None)
        # Not in a handshake: only over an open link does the inviter learn that it was dropped.
        if not sender and self.is_joining and self.is_member and any(map(self._is_dropped_inviter, received.values())):
            self.joined_revision = self.settings.token_revision
            return True
        return self.list_signed() != before

    def _list_claims(self) -> set[tuple[bytes, Network]]:
        return {(one.key, alias) for one in self.records.values() if one.claimed_at for alias in one.plan.aliases}

    def _list_kept_aliases(self) -> tuple[Network, ...]:
        """Return the aliases that stay accepted until their cluster is gone, or until `accept --only`."""
        self._kept_claims &= set() if self.settings.accepts_only else self._list_claims()
        return tuple(alias for _, alias in sorted(self._kept_claims, key=lambda claim: (claim[0], claim[1].version)))

    # --- tokens ---

    def count_removed(self) -> int:
        """Count the removed keys.

        Lists do not count, since a gateway makes only one for the commands that it reads together.
        """
        return sum(not is_list_id(key) for key in self._removed)

    def list_invitations(self) -> list[Invitation]:
        """The invitations that have not been revoked, have not expired, and have a use left."""
        return [
            one
            for one in self.settings.invitations
            if one.removals == self.count_removed() and self.remover is None
            if not one.expires_at or self._clock() < one.expires_at
            if not one.uses or self.own.spent.count(compute_proof(one.secret, self.own.key)) < one.uses
            if not one.uses or len(self.own.spent) < _MAX_RECORDS
            if compute_proof(one.secret, b"") not in self.own.spent
        ]

    def find_invitation(self, key: bytes, proof: bytes) -> Invitation | None:
        valid = self.list_invitations()
        return next((one for one in valid if hmac.compare_digest(proof, compute_proof(one.secret, key))), None)

    def _list_spent(self, used: Invitation | None) -> tuple[bytes, ...]:
        """List the spent uses of tokens.

        They are in the record, so the other members keep them for a gateway that could not store them.
        """
        limited = {compute_proof(one.secret, self.own.key) for one in self.settings.invitations if one.uses}
        latest = compute_proof(used.secret, self.own.key) if used else b""
        ended = [compute_proof(one.secret, b"") for one in self.settings.invitations if one.uses]
        # A record that 0.2.0 has stored lacks the count, so these tokens end.
        spent = self.own.spent if self.own.signs_links else ended
        return tuple(proof for proof in (*spent, latest) if proof in limited or proof in ended)

    # --- records ---

    def _verify_records(self, signed_records: Iterable[bytes]) -> dict[bytes, Record]:
        """The valid records that we do not hold, by their signed form."""
        held, received = set(self._signed.values()), {}
        for signed in (one for one in list(signed_records)[:_MAX_RECORDS] if one not in held):
            # A later release may have another format.
            with contextlib.suppress(ClusterError):
                if not is_oversized(record := verify_record(signed), signed):
                    received[signed] = record
                elif record.key in self.records and record.version > self.records[record.key].version:
                    self.oversized = {record.key, *self.oversized} & self.records.keys()
        return received

    def _drop_record(self, key: bytes) -> None:
        del self.records[key]
        self._signed.pop(key, None)

    def _store_record(self, record: Record, signed: bytes) -> None:
        self.records[record.key], self._signed[record.key] = record, signed
        self.oversized.discard(record.key)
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
        elif record.has_left or record.version >= held.version + (record.key in self._signed):
            # An abridged record also gives way to its own version.
            self._store_record(record, signed)

    def _accepts_key(self, record: Record, vouched: Container[bytes]) -> bool:
        key = record.key
        if key in self._removed or key in self.records:
            return False
        # A dropped inviter can copy our `removed`, so after a removal it needs a witness like any other key.
        is_inviter = self.accepts_link(key) and record.removed >= self._removed and self._is_listed(key, self._removed)
        if not (key in vouched or is_inviter):
            return False
        has_room = not (self.is_out_of_room if record.has_left else self.is_full)
        return has_room and derive_peer_name(key) not in map(derive_peer_name, (self.own.key, *self.records))

    # --- removals ---

    def _index_held_lists(self) -> dict[bytes, bytes]:
        return index_lists(one for record in self.records.values() for one in sorted(record.lists))

    def _merge_removals(self, lost: Collection[Record], offered: dict[bytes, bytes]) -> None:
        """Apply the removals after which this cluster stays. It never publishes another, so it vouches for nobody.

        All held records count, so two clusters that have removed each other both end. A list proves itself, so it may
        be `offered` in the record of an unknown key.
        """
        own, excluding, lists = self.own, [], self._lists | offered
        records = [*lost, *(record for _, record in sorted(self.records.items()))]
        for record in records:
            if record.removed <= self._removed:
                continue
            removed, staying = set(record.removed - self._removed), {own.key, *self.records}
            present, decisive = {one.key for one in self.list_present()}, []
            for list_id in sorted(filter(is_list_id, removed)):
                aware = [one for one in records if list_id in one.removed]
                if listed := self._list_staying(decode_list(lists.get(list_id, b"")), aware):
                    decisive += [list_id] if (staying & present) - listed else []
                    staying &= listed
                elif own.key in record.known or record.has_left:
                    # The list follows when the others see that our record lacks it.
                    removed.remove(list_id)
                else:
                    staying.clear()
            if own.key not in staying - removed:
                excluding.append(record)
            elif removed:
                self._apply_removals(removed, staying, decisive)
        self._lists = dict([item for item in lists.items() if item[0] in self._removed][-MAX_LISTS:])
        removers = (one for one in excluding if one.key in self.records and one.removed - self._removed)
        self.remover = own if own.has_left and not self.settings.is_leaving else next(removers, None)

    def _list_staying(self, listed: set[bytes], aware: list[Record]) -> set[bytes]:
        """The keys of a list, and those that their clusters have accepted since. `aware` claim to have applied it."""
        own = self.own
        if own.key not in listed:
            # A newcomer relies on its inviter for the earlier removals, and a restored cluster on its lost record.
            trusted = own.key, self.settings.inviter_key if self.is_joining else b""
            listed = listed | {one.key for one in aware if one.key in trusted}
        return _add_known_keys(listed, aware)

    def _is_unlisted(self, record: Record) -> bool:
        """Whether it has missed a removal that we cannot show to list it. A newcomer gets no earlier lists."""
        return not self._is_listed(record.key, self._removed - record.removed)

    def _is_listed(self, key: bytes, removed: Iterable[bytes]) -> bool:
        return all(key in decode_list(self._lists.get(list_id, b"")) for list_id in filter(is_list_id, removed))

    def _forget_departed(self) -> None:
        """Forget departed clusters.

        A removal has ended the unlisted keys, so their last records serve only those who still expect them.
        """
        inviter = self.settings.inviter_key if self.is_joining else b""
        expected = _add_known_keys({inviter, *(one.key for one in self.list_present())}, self.records.values())
        for key in self.records.keys() - expected:
            if self._is_unlisted(self.records[key]):
                self._drop_record(key)

    def _is_dropped_inviter(self, record: Record) -> bool:
        """Whether a removal has dropped our inviter.

        A cluster that has joined after a removal has that list's identifier before it claims.
        """
        is_inviter = record.key == self.settings.inviter_key and record.key not in self.records
        return is_inviter and bool(record.claimed_at) and self._is_unlisted(record)

    def _select_lists(self, present: list[Record]) -> frozenset[bytes]:
        """The lists that one of their clusters lacks. One record with each is enough, so the lowest key has it."""
        lacking = ((one.key, self._lists[list_id]) for one in present for list_id in self._lists.keys() - one.removed)
        needed = frozenset(key_list for key, key_list in lacking if key in decode_list(key_list))
        return needed.difference(*(one.lists for one in present if one.key < self.own.key))

    def _apply_removals(self, removed: set[bytes], staying: set[bytes], decisive: Iterable[bytes]) -> None:
        """Take over removals.

        The keys that end and the `decisive` lists are always taken, and other entries as far as there is room.
        """
        self._removed |= {*decisive, *(one.key for one in self.list_present() if one.key in removed)}
        self._removed |= set(sorted(removed - self._removed)[: max(0, MAX_REMOVED - len(self._removed))])
        self._departed |= {key for key, record in self.records.items() if record.has_left} - staying
        for key, record in list(self.records.items()):
            if key in removed or not (key in staying or record.has_left):
                self._drop_record(key)

    # --- this cluster's record ---

    def _update_own_record(self, used: Invitation | None = None) -> None:
        own, present, settings = self.own, self.list_present(), self.settings
        known = frozenset(record.key for record in present)
        if self.remover is None and settings.is_leaving:
            own = Record(own.key, own.version, settings.name, AddressPlan(own.plan.pods), removed=self._removed)
            # The last record may stay for good, so it names others only if a member has missed a join or a removal.
            is_needed = any(known - {one.key, *one.known} or self._removed - one.removed for one in present)
            own = replace(own, known=known) if is_needed else own
            own = replace(own, lists=self._select_lists(present), has_left=True)
        elif self.remover is None:
            own = replace(
                self._renew_claim(replace(own, name=settings.name)),
                addresses=settings.addresses,
                accepted=(*settings.accepted, *self._list_kept_aliases()),
                removed=self._removed,
                known=known,
                lists=self._select_lists(present),
                spent=self._list_spent(used),
                signs_links=True,
                proof=bytes(PROOF_BYTES),
            )
        if own != self.own:
            self.own = replace(own, version=own.version + 1)
            self._signed[own.key] = sign_record(self.own, self.key)
        self.members = admit_members([self.own, *present])

    def _renew_claim(self, own: Record) -> Record:
        """Keep a claim that holds. Otherwise make one if that is possible, or withdraw it."""
        present = self.list_present()
        members = admit_members(present)
        if own in admit_members([own, *present]):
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


def _add_known_keys(keys: set[bytes], records: Collection[Record]) -> set[bytes]:
    """These keys, and all that their records know, directly or through others."""
    while later := {key for one in records if one.key in keys for key in one.known} - keys:
        keys = keys | later
    return keys


def _list_vouched(records: Iterable[Record], removed: frozenset[bytes]) -> set[bytes]:
    """The keys that are known after each of these removals. No single record may have all concurrent ones yet."""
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
