"""Runs a `Roster` on the router of the gateways' mesh: gossips it, and has `links` follow it. Sans-IO.

Its owner resolves and dials `list_addresses`, and calls `check_connections` several times a second.

Besides the members' addresses, those in the last token are dialled while that inviter is unreachable.
"""

from collections.abc import Callable
from math import inf

from mesh.base.errors import ProtocolError
from mesh.base.interfaces import Gossiper, GossipError
from mesh.base.names import PeerName
from mesh.router import Router
from weave_py.kubernetes.clusters.admission import find_unaccepted
from weave_py.kubernetes.clusters.keys import derive_peer_name
from weave_py.kubernetes.clusters.links import CHANNEL, LinkAuthenticator, Notice
from weave_py.kubernetes.clusters.member import Member, MemberView
from weave_py.kubernetes.clusters.members import Roster
from weave_py.kubernetes.clusters.names import ClusterError
from weave_py.kubernetes.clusters.records import Record, decode_message, encode_message
from weave_py.kubernetes.clusters.secret import ClusterSettings

# How long an inviter may have a link without showing that it has outlasted the removals that we know.
_UNVOUCHED_S = 5.0


class MembersChannel(Gossiper):
    """The gossiper of the channel. `on_change` is called when the roster changed."""

    def __init__(self, roster: Roster, router: Router, on_change: Callable[[], None]) -> None:
        self.roster = roster
        self.router = router
        self._on_change = on_change
        self._vouch_deadline = inf
        self._channel = router.open_channel(CHANNEL, self)
        self.links = LinkAuthenticator(roster, router, self._channel, self._publish_roster)

    def apply_settings(self, settings: ClusterSettings) -> None:
        if settings.revision != self.roster.settings.revision:
            self._vouch_deadline = inf
            self.links.forget_notices()
            self.router.connection_maker.retry_refused()
        self.roster.apply_settings(settings)
        self._publish_roster()

    def check_connections(self) -> None:
        """Notice when the inviter is reached, or never will be."""
        roster = self.roster
        inviters = (member for member in roster.members if member.name == roster.settings.inviter)
        is_gone = roster.has_ended(roster.settings.inviter_key)
        if roster.is_joining and roster.is_member and (is_gone or any(map(self.is_reachable, inviters))):
            roster.joined_revision = roster.settings.token_revision
        key, now = roster.settings.inviter_key, self.router.now()
        if roster.is_joining and roster.own.removed and key not in roster.records:
            if now >= self._vouch_deadline:
                roster.joined_revision = roster.settings.token_revision
                self._publish_roster()
            elif derive_peer_name(key) in self.router.connections:
                self._vouch_deadline = min(self._vouch_deadline, now + _UNVOUCHED_S)

    # --- what the gateway reads ---

    def build_view(self) -> MemberView:
        """The members with which this cluster exchanges packets: each of the two accepts the other's aliases."""
        own, members = self.roster.own, sorted(self.roster.members, key=lambda member: member.name)
        if not self.roster.is_member:
            return MemberView()
        others = (other for other in members if other is not own and find_unaccepted(own, other) is None)
        return MemberView(self._build_member(own), tuple(map(self._build_member, others)))

    def list_addresses(self) -> list[str]:
        """Return the members' addresses to dial, and the last token's addresses until its inviter is reached."""
        roster = self.roster
        if roster.remover is not None:
            return []
        # The inviter's record has the addresses of its latest token, which may be meant for a cluster elsewhere.
        is_lost = any(one.name == roster.settings.inviter and not self.is_reachable(one) for one in roster.members)
        invited = roster.settings.inviter_addresses if roster.is_joining or is_lost else ()
        published = (address for record in roster.members for address in record.addresses)
        return list(
            dict.fromkeys((*invited, *(address for address in published if address not in roster.own.addresses)))
        )

    def is_reachable(self, record: Record) -> bool:
        return self.router.unicast(derive_peer_name(record.key)) is not None

    def _build_member(self, record: Record) -> Member:
        is_reachable = record is self.roster.own or self.is_reachable(record)
        return Member(record.name, record.key, record.plan.aliases, derive_peer_name(record.key), is_reachable)

    # --- gossip ---

    def gossip(self) -> bytes:
        return encode_message(self.roster.list_signed())

    def on_gossip(self, message: bytes) -> None:
        if message in (notice.value for notice in Notice):
            self.links.on_notice(Notice(message))
        try:
            records = decode_message(message)
        except ClusterError as error:
            raise GossipError(f"{CHANNEL}: {error}") from ProtocolError(str(error))
        if self.roster.merge_records(records):
            self._publish_roster()

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        if message in (Notice.RIVAL.value, Notice.COPY.value):
            self.links.on_notice(Notice(message))

    def _publish_roster(self) -> None:
        """Send all records to all neighbours, since a new key is accepted only beside a record that knows it."""
        self.links.review_links()
        for neighbour in list(self.router.connections):
            self._channel.send_state(CHANNEL, neighbour)
        self._on_change()
