"""The consistency check: compares digests of all replicated state with every peer, and names the peers that differ.

Each weave_py router broadcasts a *record* with a digest of each subject on its own gossip channel, after changes and
periodically. A router queries a peer whose record is missing, differs, or shows clock skew. The reply is a current
record, and its round trip bounds the skew. A lasting difference triggers anti-entropy: the full state is sent to that
peer. A digest shows that two routers differ, not which one is right.

Weave Net 2.8 only relays this channel. Its state can still be compared if it is a neighbour, since it gossips its full
state every 30 s. Sans-IO. The record: u8 format, u64 UID, u64 Unix time in milliseconds, u8 flags (a bit for each of
`SUBJECTS`), then a u64 digest and a u32 count for each flag that is set; more bytes may follow.
Source: docs/protocol/extensions.md, "Digests".
"""

import hashlib
import math
import struct
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from mesh.base.config import LIMITS
from mesh.base.names import PeerName, format_peer_name
from mesh.base.timers import Backoff, ScaledWait, interval_scale
from weave_py.shared.log import escape_unprintable
from weave_py.shared.runtime.component import SubjectDigest
from weave_py.shared.runtime.report import format_time

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import AgreementReport, DigestReport, PeerAgreement, SubjectReport

# State that has not changed for this long counts as stable.
_STABLE = ScaledWait(4.0, 1 / 20)
# The time between two queries to one peer. The first waits until our own state has been unchanged for `initial`.
_QUERY = Backoff(2.0, 120.0)
_BUSY_PER_PEER_S = 1 / 10
_IDLE_PER_PEER_S = 4.0
# A younger difference may be a change that is still propagating.
_CONVERGENCE_S = 20.0
# Neighbours gossip their full state every 30 s. A message after a shorter gap has only changes, and is not
# compared.
_GOSSIP_GAP_S = 25.0
# After a change or a new difference, state is compared at short intervals for this long.
_ALERT_S = 30.0
# A record that appears older than this was delayed in transit, or comes from a clock that is behind.
_MAX_TRANSIT_S = 1.0
CHANNEL = "digests"
# The subjects that are compared. "prefix" is the containers' IPv6 prefix.
SUBJECTS = ("topology", "ring", "names", "prefix", "bindings", "view", "revocations", "members")
# These are shown only if some router has an entry.
_RARE_SUBJECTS = ("prefix", "revocations", "members")
# The subjects that have no repair of their own other than periodic gossip or a new link.
_REPAIRED_BY_GOSSIP = frozenset(("ring", "names", "members"))
_FORMAT = 1
_HEADER = struct.Struct(">BQQB")
_DIGEST = struct.Struct(">QI")
# In a unicast, this precedes the record: 0 in a query, and the query's clock in a reply.
_ECHO = struct.Struct(">Q")
_MASK = (1 << 64) - 1
_QUERIES_PER_TICK = 4


Digests = Mapping[str, SubjectDigest]


class Timing(NamedTuple):
    """The intervals of digest records, in seconds."""

    # The time between two records of a router whose state changes, and of an idle one, whose records only carry its
    # clock. Each is the larger of a minimum and a time per peer, so a router receives at most ten a second, or one in
    # four seconds.
    busy: float = 5.0
    idle: float = 120.0


TIMING = Timing()


class DigestRecord(NamedTuple):
    """A router's digests."""

    uid: int
    clock: int  # its Unix time in milliseconds
    digests: Digests


def encode_record(record: DigestRecord) -> bytes:
    present = [name for name in SUBJECTS if name in record.digests]
    bits = sum(1 << SUBJECTS.index(name) for name in present)
    digests = (_DIGEST.pack(record.digests[name].value, record.digests[name].count) for name in present)
    return _HEADER.pack(_FORMAT, record.uid, record.clock, bits) + b"".join(digests)


def decode_record(message: bytes) -> DigestRecord | None:
    """Decode a record, or return None if its format is unknown, which is no fault of the relaying neighbour."""
    if len(message) < _HEADER.size or message[0] != _FORMAT:
        return None
    _, uid, clock, bits = _HEADER.unpack_from(message)
    present = tuple(name for number, name in enumerate(SUBJECTS) if bits >> number & 1)
    end = _HEADER.size + len(present) * _DIGEST.size
    return (
        None if len(message) < end else DigestRecord(uid, clock, _unpack_digests(present, message[_HEADER.size : end]))
    )


def encode_unicast(record: DigestRecord, echo: int = 0) -> bytes:
    """Encode a query or, with `echo`, the reply to the query whose record had this clock."""
    return _ECHO.pack(echo) + encode_record(record)


def decode_unicast(message: bytes) -> tuple[DigestRecord, int] | None:
    """Decode a query or a reply into its record and its echo, or return None if its format is unknown."""
    record = decode_record(message[_ECHO.size :])
    return None if record is None else (record, _ECHO.unpack_from(message)[0])


# Peers that agree share one object.
@lru_cache(maxsize=16)
def _unpack_digests(subjects: tuple[str, ...], digests: bytes) -> Digests:
    return dict(zip(subjects, map(SubjectDigest._make, _DIGEST.iter_unpack(digests)), strict=True))


def compute_digest(parts: Iterable[str]) -> SubjectDigest:
    """The digest of a set of strings, independent of their order."""
    total = count = 0
    for part in parts:
        total, count = total + _hash_entry(part) & _MASK, count + 1
    return SubjectDigest(total, count)


# The ring of a large mesh has a few ranges for each peer, which would otherwise be hashed again after each change.
@lru_cache(maxsize=8192)
def _hash_entry(part: str) -> int:
    return int.from_bytes(hashlib.blake2b(part.encode("utf-8", "surrogatepass"), digest_size=8).digest(), "big")


@dataclass(slots=True, eq=False, repr=False)
class _PeerState:
    digests: Digests = field(default_factory=dict)
    updated_at: float = 0.0
    # The bounds on the seconds by which the peer's clock is ahead of ours. A record gives the lower bound, which is
    # None without one; only a round trip gives the upper bound.
    min_skew: float | None = None
    max_skew: float = math.inf
    # Whether the last record has triggered a repair.
    repaired: bool = False
    # When each subject was last sampled from the peer's gossip.
    sampled_at: dict[str, float] = field(default_factory=dict)
    # Since when each subject has differed.
    since: dict[str, float] = field(default_factory=dict)

    @property
    def skew(self) -> float | None:
        """The seconds by which the peer's clock is certainly ahead (or behind, if negative), or None if unknown."""
        lower_bound = self.min_skew
        if lower_bound is None or lower_bound >= -_MAX_TRANSIT_S:
            return lower_bound
        return self.max_skew if self.max_skew - lower_bound <= _MAX_TRANSIT_S or self.max_skew < 0 else None


class _Query(NamedTuple):
    """The last query to a peer: the clock of its record, and the backoff until the next one."""

    clock: int
    backoff: float


class Agreement:
    """Our own and the peers' digests. All times are Unix times in seconds."""

    def __init__(self) -> None:
        self._ours: Digests = {}
        self._peers: dict[PeerName, _PeerState] = {}
        self._names: Collection[PeerName] = ()
        self._queries: dict[PeerName, _Query] = {}
        self._alerted_at = -math.inf
        self._announced: Digests | None = None
        # When the last record was sent, and the times of the first and the last change since.
        self._announced_at = self._first_change_at = self._changed_at = 0.0

    def __len__(self) -> int:
        """The number of peers whose digests are known."""
        return len(self._peers)

    # --- sending ---

    def set_own_digests(self, digests: Digests, now: float) -> None:
        """Set our own digests."""
        if digests == self._ours:
            return
        if self._ours == self._announced:
            self._first_change_at = now
        self._ours, self._changed_at, self._alerted_at = dict(digests), now, now
        self._queries = {name: query._replace(backoff=_QUERY.initial) for name, query in self._queries.items()}
        for peer in self._peers.values():
            self._compare_subjects(peer, now)

    def on_clock_step(self, seconds: float) -> None:
        """Correct the stored times and skews after our clock was stepped by `seconds`, and send a new record."""
        self._announced = None
        self._queries.clear()
        self._changed_at += seconds
        for peer in self._peers.values():
            peer.updated_at += seconds
            peer.since = {subject: since + seconds for subject, since in peer.since.items()}
            peer.sampled_at = {subject: at + seconds for subject, at in peer.sampled_at.items()}
            if peer.min_skew is not None:
                peer.min_skew -= seconds
                peer.max_skew -= seconds

    def is_sample_due(self, name: PeerName, subject: str, now: float) -> bool:
        """Whether to sample a neighbour's gossip on a subject, which is done only if it has sent no record."""
        peer = self._peers.get(name)
        if peer is None:
            return True
        return peer.min_skew is None and abs(now - peer.sampled_at.get(subject, 0.0)) >= _GOSSIP_GAP_S

    def store_sample(self, name: PeerName, subject: str, digest: SubjectDigest, now: float) -> None:
        """Store the digest of a neighbour's gossip on a subject."""
        peer = self._peers.setdefault(name, _PeerState())
        peer.digests, peer.updated_at = {**peer.digests, subject: digest}, now
        peer.sampled_at[subject] = now
        self._compare_subject(peer, subject, now)

    def claim_broadcast(self, now: float) -> bool:
        """Whether to broadcast a record now, after a change or periodically. If True, the caller must do so."""
        peers = max(len(self._peers), len(self._names))
        waited = abs(now - self._announced_at)
        busy, changing = _record_intervals(peers)
        stable = now - self._changed_at >= _STABLE.for_peers(peers)
        # A large mesh announces only the outcome of a change, since a round of records costs N² messages.
        unannounced = min(waited, abs(now - self._first_change_at)) if interval_scale(peers) > 1 else waited
        changed = self._announced != self._ours and (waited >= busy if stable else unannounced >= changing)
        if not changed and waited < max(TIMING.idle, peers * _IDLE_PER_PEER_S * interval_scale(peers)):
            return False
        self._announced, self._announced_at = self._ours, now
        return True

    def build_record(self, uid: int, now: float) -> DigestRecord:
        """The record to send."""
        return DigestRecord(uid, int(now * 1000), self._ours)

    def is_alert(self, now: float) -> bool:
        """Whether our state has changed, or a peer has begun to differ, a short time ago."""
        return abs(now - self._alerted_at) < _ALERT_S

    def choose_queries(self, now: float) -> list[PeerName]:
        """Choose the peers to query now. The caller sends them the record for this time."""
        stable = abs(now - self._changed_at) >= _QUERY.initial
        due = []
        for name in self._names:
            peer, last = self._peers.get(name), self._queries.get(name, _Query(0, _QUERY.initial / 2))
            if peer is None or peer.min_skew is None:
                in_doubt = stable
            else:
                in_doubt = (stable and bool(peer.since)) or abs(peer.min_skew) > _MAX_TRANSIT_S
            if in_doubt and abs(now - last.clock / 1000) >= last.backoff:
                due.append((last, name))
        chosen = sorted(due)[:_QUERIES_PER_TICK]
        for last, name in chosen:
            self._queries[name] = _Query(int(now * 1000), min(_QUERY.factor * last.backoff, _QUERY.maximum))
        return [name for _, name in chosen]

    def choose_repair(self) -> tuple[PeerName, set[str]] | None:
        """Choose a peer that needs our full state of some subjects: its record differs and is not outdated."""
        for name, peer in self._peers.items():
            if peer.since and not (peer.repaired or peer.sampled_at) and peer.updated_at >= self._changed_at:
                peer.repaired = True
                if subjects := peer.since.keys() & _REPAIRED_BY_GOSSIP:
                    return name, subjects
        return None

    def is_confirmed(self, name: PeerName, subject: str, digest: SubjectDigest | None) -> bool:
        """Whether the peer's last record has this digest. A sample does not count: it may never be renewed."""
        peer = self._peers.get(name)
        return peer is not None and not peer.sampled_at and (subject, digest) in peer.digests.items()

    # --- receiving ---

    def on_record(self, name: PeerName, record: DigestRecord, now: float, echo: int = 0) -> None:
        """Store a peer's record; `echo` marks a reply. Names beyond the peer limit are forged, so ignore them."""
        if name not in self._peers and len(self._peers) >= LIMITS.peers:
            return
        peer = self._peers.setdefault(name, _PeerState())
        lower_bound = record.clock / 1000 - now
        if echo and name in self._queries and echo == self._queries[name].clock:
            peer.max_skew = (record.clock - echo) / 1000
        elif peer.min_skew is None or abs(lower_bound - peer.min_skew) > _MAX_TRANSIT_S:
            # The peer's clock was stepped, or one of the two records was delayed.
            peer.max_skew = math.inf
            self._queries.pop(name, None)
        changed = record.digests != peer.digests
        peer.digests, peer.updated_at, peer.min_skew, peer.repaired = record.digests, now, lower_bound, False
        peer.sampled_at.clear()
        self._compare_subjects(peer, now)
        if changed and peer.since:
            self._alerted_at = now

    def retain_peers(self, names: Collection[PeerName]) -> None:
        """Forget all peers except these."""
        self._names = names
        self._queries = {name: self._queries[name] for name in names if name in self._queries}
        self._peers = {name: self._peers[name] for name in names if name in self._peers}

    def forget_peer(self, name: PeerName) -> None:
        """Forget an incarnation that has ended. Its successor may be Weave Net, which never replaces the record."""
        self._queries.pop(name, None)
        self._peers.pop(name, None)

    def _compare_subjects(self, peer: _PeerState, now: float) -> None:
        for subject in SUBJECTS:
            # A neighbour's gossip is compared with our state at the time it was sent.
            if subject not in peer.sampled_at:
                self._compare_subject(peer, subject, now)

    def _compare_subject(self, peer: _PeerState, subject: str, now: float) -> None:
        ours, theirs = self._ours.get(subject), peer.digests.get(subject)
        if ours is None or theirs is None or ours == theirs:
            peer.since.pop(subject, None)
        else:
            peer.since.setdefault(subject, now)

    # --- output ---

    def count_differing(self, now: float) -> int:
        """The number of peers that have differed for longer than convergence takes."""
        before = now - _convergence_time(len(self._names))
        return sum([min(peer.since.values()) <= before for peer in self._peers.values() if peer.since])

    def report(self, peers: Iterable[tuple[PeerName, str]], now: float) -> AgreementReport:
        """The report's section `Agreement`, for these peers (name and nickname)."""
        others = sorted(peers)
        convergence = _convergence_time(len(others))
        rows = [self._describe_peer(name, nickname, now, convergence) for name, nickname in others]
        differences = [difference for row in rows for difference in row["Differs"]]
        return {
            "Agreed": not any(difference["Lasting"] for difference in differences),
            "Subjects": [self._summarize_subject(subject, others) for subject in SUBJECTS if self._is_used(subject)],
            "Peers": rows,
        }

    def _is_used(self, subject: str) -> bool:
        reported = [self._ours, *(peer.digests for peer in self._peers.values())]
        return subject not in _RARE_SUBJECTS or any(subject in each and each[subject].count for each in reported)

    def _summarize_subject(self, subject: str, others: list[tuple[PeerName, str]]) -> SubjectReport:
        known = [self._peers[name] for name, _ in others if name in self._peers]
        comparable = [peer for peer in known if subject in peer.digests] if subject in self._ours else []
        differ = sum(1 for peer in comparable if subject in peer.since)
        return {
            "Subject": subject,
            "Ours": _describe_digest(self._ours[subject]) if subject in self._ours else None,
            "Agree": len(comparable) - differ,
            "Differ": differ,
            "Unknown": len(others) - len(comparable),
        }

    def _describe_peer(self, name: PeerName, nickname: str, now: float, convergence: float) -> PeerAgreement:
        is_known, peer = name in self._peers, self._peers.get(name) or _PeerState()
        return {
            "Name": format_peer_name(name),
            "NickName": nickname,
            "Says": [subject for subject in SUBJECTS if subject in peer.digests],
            "Heard": format_time(peer.updated_at) if is_known else None,
            "ClockSkew": None if peer.skew is None else round(peer.skew, 3),
            "ByGossip": is_known and peer.min_skew is None,
            "Differs": [
                {
                    "Subject": subject,
                    "Since": format_time(since),
                    "Lasting": peer.sampled_at.get(subject, now) - since >= convergence,
                    "Theirs": _describe_digest(peer.digests[subject]),
                    "Ours": _describe_digest(self._ours[subject]),
                }
                for subject, since in sorted(peer.since.items())
            ],
        }


def _record_intervals(peers: int) -> tuple[float, float]:
    """Seconds between two records of a router: after a change, and while its state keeps changing."""
    busy = max(TIMING.busy, peers * _BUSY_PER_PEER_S)
    return busy, busy * min(2 + peers // 10, 6)


def _convergence_time(peers: int) -> float:
    """Seconds for which a difference may be a change that is still propagating."""
    return _CONVERGENCE_S + _record_intervals(peers)[1]


def _describe_digest(value: SubjectDigest) -> DigestReport:
    return {"Digest": f"{value.value:016x}", "Count": value.count}


def describe_prefix_difference(theirs: int, ours: int) -> str:
    """Describe how a peer's IPv6 prefix differs, given the number of prefixes (0 or 1) on each side."""
    if not theirs:
        return "gives containers no IPv6 addresses, this host does"
    other = "gives containers IPv6 addresses of another prefix, or no IPv4"
    return other if ours else "gives containers IPv6 addresses, this host does not"


def format_agreement(document: AgreementReport) -> str:
    """`/status/agree`: a line for each subject, then one for each peer that differs or sent no record."""
    lines = []
    for row in document["Subjects"]:
        if row["Ours"] is None:
            lines.append(f"{row['Subject']:<8} not used here")
            continue
        tallies = [f"{row['Agree']} agree with us"]
        tallies += [f"{row['Differ']} differ"] if row["Differ"] else []
        tallies += [f"{row['Unknown']} do not say"] if row["Unknown"] else []
        lines.append(f"{row['Subject']:<8} {', '.join(tallies)} ({row['Ours']['Count']} entries)")
    for peer in document["Peers"]:
        label = f"{peer['Name']}({escape_unprintable(peer['NickName'])})"
        for difference in peer["Differs"]:
            what = "differs" if difference["Lasting"] else "is changing"
            theirs, ours = difference["Theirs"]["Count"], difference["Ours"]["Count"]
            counts = f"{theirs} entries, ours {ours}"
            if difference["Subject"] == "prefix":
                counts = f"it {describe_prefix_difference(theirs, ours)}"
            lines.append(f"{label} {difference['Subject']} {what} since {difference['Since']}: {counts}")
        if not peer["Says"]:
            lines.append(f"{label} does not report: it runs Weave Net 2.8, or is new")
        elif peer.get("ByGossip", peer["ClockSkew"] is None):
            lines.append(f"{label} runs Weave Net 2.8: compared by its gossip ({', '.join(peer['Says'])})")
    return "".join(f"{line}\n" for line in lines)
