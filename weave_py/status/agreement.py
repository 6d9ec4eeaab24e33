"""Compares all replicated state with that of all peers, and names the peers that differ.

Each router of this project broadcasts a record with a digest of each subject, after changes and at intervals, on a
gossip channel of its own. A router queries a peer whose record is missing, differs, or shows a wrong clock; the reply
is a current record, and its round trip bounds the clock skew. Weave Net 2.8 only relays that channel. The state of a
2.8 router can be compared if it is a neighbour, since it gossips its whole state every half minute. A digest shows that
two routers differ, not which one is right.

The record: u8 format, u64 UID, u64 milliseconds since 1970, u8 flags of the digests that follow (a bit for each of
`SUBJECTS`), then u64 digest and u32 count for each; more bytes may follow.
Source: docs/protocol/extensions.md, "Digests".
"""

import hashlib
import math
import struct
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

from mesh.base.config import LIMITS
from mesh.base.names import PeerName, format_peer_name
from mesh.base.scheduler import stretch
from weave_py.ipam.ranges import Subnet
from weave_py.ipam.wire import decode_state
from weave_py.log import printable
from weave_py.status.report import time_text

if TYPE_CHECKING:
    from weave_py.status.report_types import AgreementReport, DigestReport, PeerAgreement, SubjectReport

CHANNEL = "digests"
# The prefix is that of containers' IPv6 addresses; it is shown where a router has one.
SUBJECTS = ("topology", "ring", "names", "prefix", "bindings", "view")
# Subjects without a repair of their own except periodic gossip.
_GOSSIPED = frozenset(("ring", "names"))
_FORMAT = 1
_HEAD = struct.Struct(">BQQB")
_DIGEST = struct.Struct(">QI")
# Before the record in a unicast: the clock of the query that it answers; 0 in a query.
_ECHO = struct.Struct(">Q")
_MASK = (1 << 64) - 1
# Seconds between two records of a busy router and of an idle one. Both grow with the number of peers, so that a router
# receives at most about ten a second, or one in four seconds. An idle router's record has nothing new but its clock.
_BUSY_INTERVAL_S, _BUSY_S_PER_PEER = 5.0, 1 / 10
_IDLE_INTERVAL_S, _IDLE_S_PER_PEER = 120.0, 4.0
# The state is not changing any more.
_STILL_S, _STILL_S_PER_PEER = 4.0, 1 / 20
# A younger difference may be a change on its way.
_LASTING_AFTER_S = 20.0
# Neighbours gossip their whole state every 30 s. After a shorter gap the message contains changes only and is not
# compared.
_GOSSIP_GAP_S = 25.0
# Queries wait until our own state has been unchanged for the first time, and then back off to the second.
_FIRST_QUERY_S, _LAST_QUERY_S = 2.0, 120.0
_QUERIES_PER_TURN = 4
# After a change or a new difference, state is compared at short intervals for this long.
_ALERT_S = 30.0
# A record that appears older than this has waited on its way, or comes from a clock that is behind.
_USUAL_DELAY_S = 1.0


class Digest(NamedTuple):
    """A hash of a router's state in one subject, and the number of its parts."""

    value: int
    count: int  # type: ignore[assignment]  # a tuple's method, unused


Holding = Mapping[str, Digest]


class Record(NamedTuple):
    """A router's message about itself. `clock`: its milliseconds since 1970."""

    uid: int
    clock: int
    holding: Holding


def encode(record: Record) -> bytes:
    """Encode a record."""
    present = [name for name in SUBJECTS if name in record.holding]
    bits = sum(1 << SUBJECTS.index(name) for name in present)
    digests = (_DIGEST.pack(record.holding[name].value, record.holding[name].count) for name in present)
    return _HEAD.pack(_FORMAT, record.uid, record.clock, bits) + b"".join(digests)


def decode(message: bytes) -> Record | None:
    """Decode a record; None if its format is unknown. That is no error of the neighbour, which merely relays it."""
    if len(message) < _HEAD.size or message[0] != _FORMAT:
        return None
    _, uid, clock, bits = _HEAD.unpack_from(message)
    present = tuple(name for number, name in enumerate(SUBJECTS) if bits >> number & 1)
    end = _HEAD.size + len(present) * _DIGEST.size
    return None if len(message) < end else Record(uid, clock, _holding(present, message[_HEAD.size : end]))


def encode_unicast(record: Record, echo: int = 0) -> bytes:
    """A query; with `echo` the reply to the query whose record had this clock."""
    return _ECHO.pack(echo) + encode(record)


def decode_unicast(message: bytes) -> tuple[Record, int] | None:
    """The record and the echo of a query or reply; None if its format is unknown."""
    record = decode(message[_ECHO.size :])
    return None if record is None else (record, _ECHO.unpack_from(message)[0])


# Peers that agree share one object.
@lru_cache(maxsize=16)
def _holding(subjects: tuple[str, ...], digests: bytes) -> Holding:
    return dict(zip(subjects, map(Digest._make, _DIGEST.iter_unpack(digests)), strict=True))


def digest(parts: Iterable[str]) -> Digest:
    """The digest of texts in any order."""
    total = count = 0
    for part in parts:
        total, count = total + _hashed(part) & _MASK, count + 1
    return Digest(total, count)


# A large mesh has a few parts of the ring for each peer, which are hashed again at every look.
@lru_cache(maxsize=8192)
def _hashed(part: str) -> int:
    return int.from_bytes(hashlib.blake2b(part.encode("utf-8", "surrogatepass"), digest_size=8).digest(), "big")


def ring_digest(ipam: Mapping[str, Any]) -> Digest:
    """The digest of the report's object `IPAM`: the owner of each range.

    Versions are left out: they change with every allocated address and reach the peers later.
    """
    entries = ipam["Entries"] or ()
    owners = [f"{entry['Token']} {entry['Size']} {entry['Peer']}" for entry in entries]
    return Digest(digest([*owners, ipam["Range"]]).value, len(owners))


def neighbour_ring(message: bytes, universe: Subnet) -> Digest | None:
    """The digest of a neighbour's ring, from its gossip on the channel of allocation; None if it has no ring.

    The message was merged already, so it is valid.
    """
    copy = decode_state(message).ring
    if copy is None or copy.bounds != universe.range:
        return None
    entries = [
        {"Token": str(universe.address(span.start)), "Size": span.size, "Peer": format_peer_name(entry.peer)}
        for entry, span in copy.over(universe).divided()
    ]
    return ring_digest({"Range": str(universe), "Entries": entries})


@dataclass(slots=True)
class _Peer:
    holding: Holding = field(default_factory=dict)
    heard: float = 0.0
    # The least and the most seconds that the peer's clock can be ahead of ours. A record gives the first, which is
    # None without one; only a round trip gives the second.
    least_skew: float | None = None
    most_skew: float = math.inf
    # Whether the last record has led to a repair.
    repaired: bool = False
    # When the peer's gossip last showed a subject, in Unix seconds.
    glances: dict[str, float] = field(default_factory=dict)
    # Since when a subject differs, in Unix seconds.
    since: dict[str, float] = field(default_factory=dict)

    @property
    def skew(self) -> float | None:
        """The seconds that the peer's clock is certainly ahead, or behind if negative; None if that is unknown."""
        least = self.least_skew
        if least is None or least >= -_USUAL_DELAY_S:
            return least
        return self.most_skew if self.most_skew - least <= _USUAL_DELAY_S or self.most_skew < 0 else None


class _Query(NamedTuple):
    """The last query to a peer: its record's clock, and the seconds until the next one."""

    clock: int
    pause: float


class Agreement:
    """Our digests and those of the peers. All times are Unix seconds."""

    def __init__(self) -> None:
        self._ours: Holding = {}
        self._peers: dict[PeerName, _Peer] = {}
        self._names: Collection[PeerName] = ()
        self._queries: dict[PeerName, _Query] = {}
        self._alerted_at = -math.inf
        self._told: Holding | None = None
        # When the last record was sent, and the first and the last change since.
        self._told_at = self._first_change_at = self._changed_at = 0.0

    def __len__(self) -> int:
        """The number of peers that were heard."""
        return len(self._peers)

    # --- sending ---

    def hold(self, holding: Holding, now: float) -> None:
        """Set our own digests."""
        if holding == self._ours:
            return
        if self._ours == self._told:
            self._first_change_at = now
        self._ours, self._changed_at, self._alerted_at = dict(holding), now, now
        self._queries = {name: query._replace(pause=_FIRST_QUERY_S) for name, query in self._queries.items()}
        for peer in self._peers.values():
            self._compare(peer, now)

    def clock_stepped(self, seconds: float) -> None:
        """Our clock was set forward, or back: correct the stored times and skews, and send a new record."""
        self._told = None
        self._queries.clear()
        self._changed_at += seconds
        for peer in self._peers.values():
            peer.heard += seconds
            peer.since = {subject: since + seconds for subject, since in peer.since.items()}
            peer.glances = {subject: at + seconds for subject, at in peer.glances.items()}
            if peer.least_skew is not None:
                peer.least_skew -= seconds
                peer.most_skew -= seconds

    def glance_due(self, name: PeerName, subject: str, now: float) -> bool:
        """Whether to compare a neighbour's gossip on a subject: only if the neighbour has sent no record."""
        peer = self._peers.get(name)
        if peer is None:
            return True
        return peer.least_skew is None and abs(now - peer.glances.get(subject, 0.0)) >= _GOSSIP_GAP_S

    def glanced(self, name: PeerName, subject: str, digest: Digest, now: float) -> None:
        """Take the digest of a neighbour's gossip on a subject."""
        peer = self._peers.setdefault(name, _Peer())
        peer.holding, peer.heard = {**peer.holding, subject: digest}, now
        peer.glances[subject] = now
        self._compare_one(peer, subject, now)

    def due(self, now: float) -> bool:
        """Whether to broadcast a record: after a change, or after some time. If True, the caller does so."""
        peers = max(len(self._peers), len(self._names))
        waited = abs(now - self._told_at)
        busy, changing = _distances(peers)
        still = now - self._changed_at >= _STILL_S + peers * _STILL_S_PER_PEER
        # A large mesh tells only the outcome of a change, since a round of records costs N².
        untold = min(waited, abs(now - self._first_change_at)) if stretch(peers) > 1 else waited
        changed = self._told != self._ours and (waited >= busy if still else untold >= changing)
        if not changed and waited < max(_IDLE_INTERVAL_S, peers * _IDLE_S_PER_PEER * stretch(peers)):
            return False
        self._told, self._told_at = self._ours, now
        return True

    def record(self, uid: int, now: float) -> Record:
        """The record to send."""
        return Record(uid, int(now * 1000), self._ours)

    def is_alert(self, now: float) -> bool:
        """Whether state has changed or begun to differ a short time ago."""
        return abs(now - self._alerted_at) < _ALERT_S

    def choose_queries(self, now: float) -> list[PeerName]:
        """The peers to query now. The caller sends them the record of this time."""
        still = abs(now - self._changed_at) >= _FIRST_QUERY_S
        due = []
        for name in self._names:
            peer, last = self._peers.get(name), self._queries.get(name, _Query(0, _FIRST_QUERY_S / 2))
            if peer is None or peer.least_skew is None:
                in_doubt = still
            else:
                in_doubt = (still and bool(peer.since)) or abs(peer.least_skew) > _USUAL_DELAY_S
            if in_doubt and abs(now - last.clock / 1000) >= last.pause:
                due.append((last, name))
        chosen = sorted(due)[:_QUERIES_PER_TURN]
        for last, name in chosen:
            self._queries[name] = _Query(int(now * 1000), min(2 * last.pause, _LAST_QUERY_S))
        return [name for _, name in chosen]

    def choose_repair(self) -> tuple[PeerName, set[str]] | None:
        """A peer that needs our whole state of some subjects: its record differs, and is newer than our last change."""
        for name, peer in self._peers.items():
            if peer.since and not (peer.repaired or peer.glances) and peer.heard >= self._changed_at:
                peer.repaired = True
                if subjects := peer.since.keys() & _GOSSIPED:
                    return name, subjects
        return None

    # --- receiving ---

    def heard(self, name: PeerName, record: Record, now: float, echo: int = 0) -> None:
        """A peer's record arrived, with `echo` as a reply. Beyond the limit of peers, the names are invented."""
        if name not in self._peers and len(self._peers) >= LIMITS.peers:
            return
        peer = self._peers.setdefault(name, _Peer())
        least = record.clock / 1000 - now
        if echo and name in self._queries and echo == self._queries[name].clock:
            peer.most_skew = (record.clock - echo) / 1000
        elif peer.least_skew is None or abs(least - peer.least_skew) > _USUAL_DELAY_S:
            # The peer's clock was set, or one of the two records was delayed.
            peer.most_skew = math.inf
            self._queries.pop(name, None)
        changed = record.holding != peer.holding
        peer.holding, peer.heard, peer.least_skew, peer.repaired = record.holding, now, least, False
        peer.glances.clear()
        self._compare(peer, now)
        if changed and peer.since:
            self._alerted_at = now

    def keep(self, names: Collection[PeerName]) -> None:
        """Forget all peers except these."""
        self._names = names
        self._queries = {name: self._queries[name] for name in names if name in self._queries}
        self._peers = {name: self._peers[name] for name in names if name in self._peers}

    def _compare(self, peer: _Peer, now: float) -> None:
        for subject in SUBJECTS:
            # A neighbour's gossip is compared with our state at the time it was sent.
            if subject not in peer.glances:
                self._compare_one(peer, subject, now)

    def _compare_one(self, peer: _Peer, subject: str, now: float) -> None:
        ours, theirs = self._ours.get(subject), peer.holding.get(subject)
        if ours is None or theirs is None or ours == theirs:
            peer.since.pop(subject, None)
        else:
            peer.since.setdefault(subject, now)

    # --- output ---

    def differing(self, now: float) -> int:
        """The number of peers that have differed for longer than a change takes."""
        before = now - _settling(len(self._names))
        return sum([min(peer.since.values()) <= before for peer in self._peers.values() if peer.since])

    def document(self, peers: Iterable[tuple[PeerName, str]], now: float) -> dict[str, Any]:
        return dict(self.report(peers, now))

    def report(self, peers: Iterable[tuple[PeerName, str]], now: float) -> "AgreementReport":
        """The report's object `Agreement`, with these peers (name, nickname)."""
        others = sorted(peers)
        settling = _settling(len(others))
        rows = [self._row(name, nickname, now, settling) for name, nickname in others]
        differences = [difference for row in rows for difference in row["Differs"]]
        return {
            "Agreed": not any(difference["Lasting"] for difference in differences),
            "Subjects": [self._subject(subject, others) for subject in SUBJECTS if self._is_used(subject)],
            "Peers": rows,
        }

    def _is_used(self, subject: str) -> bool:
        """Whether to show a subject: the prefix only if any router has one."""
        told = [self._ours, *(peer.holding for peer in self._peers.values())]
        return subject != "prefix" or any(subject in each and each[subject].count for each in told)

    def _subject(self, subject: str, others: list[tuple[PeerName, str]]) -> "SubjectReport":
        said = [self._peers[name] for name, _ in others if name in self._peers]
        comparable = [peer for peer in said if subject in peer.holding] if subject in self._ours else []
        differ = sum(1 for peer in comparable if subject in peer.since)
        return {
            "Subject": subject,
            "Ours": _shown(self._ours[subject]) if subject in self._ours else None,
            "Agree": len(comparable) - differ,
            "Differ": differ,
            "Unknown": len(others) - len(comparable),
        }

    def _row(self, name: PeerName, nickname: str, now: float, settling: float) -> "PeerAgreement":
        peer = self._peers.get(name)
        return {
            "Name": format_peer_name(name),
            "NickName": nickname,
            "Says": [] if peer is None else [subject for subject in SUBJECTS if subject in peer.holding],
            "Heard": None if peer is None else time_text(peer.heard),
            "ClockSkew": None if peer is None or peer.skew is None else round(peer.skew, 3),
            "ByGossip": peer is not None and peer.least_skew is None,
            "Differs": []
            if peer is None
            else [
                {
                    "Subject": subject,
                    "Since": time_text(since),
                    "Lasting": peer.glances.get(subject, now) - since >= settling,
                    "Theirs": _shown(peer.holding[subject]),
                    "Ours": _shown(self._ours[subject]),
                }
                for subject, since in sorted(peer.since.items())
            ],
        }


def _distances(peers: int) -> tuple[float, float]:
    """Seconds between two records of a router: after a change, and while its state goes on changing."""
    busy = max(_BUSY_INTERVAL_S, peers * _BUSY_S_PER_PEER)
    return busy, busy * min(2 + peers // 10, 6)


def _settling(peers: int) -> float:
    """Seconds for which a difference may be a change on its way."""
    return _LASTING_AFTER_S + _distances(peers)[1]


def _shown(value: Digest) -> "DigestReport":
    return {"Digest": f"{value.value:016x}", "Count": value.count}


def prefix_text(theirs: int, ours: int) -> str:
    """How a peer's IPv6 prefix differs, by the number of prefixes."""
    if not theirs:
        return "gives containers no IPv6 addresses, this host does"
    other = "gives containers IPv6 addresses of another prefix, or no IPv4"
    return other if ours else "gives containers IPv6 addresses, this host does not"


def text(document: Mapping[str, Any]) -> str:
    """The text for people: a line for each subject, then one for each peer that differs or sent no record."""
    lines = []
    for row in document["Subjects"]:
        if row["Ours"] is None:
            lines.append(f"{row['Subject']:<8} not used here")
            continue
        said = [f"{row['Agree']} agree with us"]
        said += [f"{row['Differ']} differ"] if row["Differ"] else []
        said += [f"{row['Unknown']} do not say"] if row["Unknown"] else []
        lines.append(f"{row['Subject']:<8} {', '.join(said)} ({row['Ours']['Count']} entries)")
    for peer in document["Peers"]:
        label = f"{peer['Name']}({printable(peer['NickName'])})"
        for difference in peer["Differs"]:
            what = "differs" if difference["Lasting"] else "is changing"
            theirs, ours = difference["Theirs"]["Count"], difference["Ours"]["Count"]
            counts = f"{theirs} entries, ours {ours}"
            if difference["Subject"] == "prefix":
                counts = f"it {prefix_text(theirs, ours)}"
            lines.append(f"{label} {difference['Subject']} {what} since {difference['Since']}: {counts}")
        if not peer["Says"]:
            lines.append(f"{label} does not report: it runs Weave Net 2.8, or is new")
        elif peer.get("ByGossip", peer["ClockSkew"] is None):
            lines.append(f"{label} runs Weave Net 2.8: compared by its gossip ({', '.join(peer['Says'])})")
    return "".join(f"{line}\n" for line in lines)
