"""Runs a `Roster` on the router of the gateways' mesh: gossips it, sets the passwords, and locks removed clusters out.

The router accepts the mesh's secret, and the password of each pair that this cluster is part of. An old secret is thus
refused from the moment of a removal, while a member that has missed the removal still gets in. Existing connections
stay. Only those of other than accepted clusters are closed, after they have relayed the removal.

It does no I/O: its owner resolves and dials `list_addresses`, and calls `check_connections` several times a second.
Source: docs/protocol/clusters.md, "Removal".
"""

from collections.abc import Callable

from mesh.base.errors import MeshError, ProtocolError
from mesh.base.interfaces import Gossiper, GossipError
from mesh.gossip.channels import GossipChannel
from mesh.router import Router
from mesh.session.connection import Connection
from weave_py.clusters.keys import derive_peer_name
from weave_py.clusters.member import Member, MemberView
from weave_py.clusters.members import Roster
from weave_py.clusters.names import ClusterError
from weave_py.clusters.records import Record, decode_message, encode_message
from weave_py.clusters.secret import ClusterSettings, StoredMembers

# A removed cluster stays connected to receive its removal, and longer while members behind it lack that.
_MIN_LINGER_S = 1.0
_MAX_LINGER_S = 5.0
CHANNEL = "clusters"


class MembersChannel(Gossiper):
    """The gossiper of the channel. `on_change` is called when the roster changed."""

    def __init__(self, roster: Roster, router: Router, joined_revision: int, on_change: Callable[[], None]) -> None:
        self.roster = roster
        self.router = router
        self._joined_revision = joined_revision
        self._on_change = on_change
        self._channel: GossipChannel | None = None
        # The connections to close, with the time since which they are.
        self._lingering: dict[Connection, float] = {}
        router.choose_passwords = self._choose_passwords
        router.change_passwords(self._list_passwords(), ())

    def start(self, channel: GossipChannel) -> None:
        self._channel = channel

    def apply_settings(self, settings: ClusterSettings) -> None:
        if settings.token_revision != self.roster.settings.token_revision:
            self.router.connection_maker.retry_refused()
        self.roster.apply_settings(settings)
        self._publish_roster()

    # --- what the gateway reads ---

    def build_view(self) -> MemberView:
        members = {record.key: self._build_member(record) for record in self.roster.members}
        local = members.pop(self.roster.own.key, None)
        if local is None or self.roster.remover is not None:
            return MemberView()
        return MemberView(local, tuple(sorted(members.values(), key=lambda member: member.name)))

    def build_stored(self) -> StoredMembers:
        return StoredMembers(self.roster.secret, self.roster.list_signed(), self._joined_revision)

    def list_addresses(self) -> list[str]:
        """The addresses to dial: those of the members, and those in a token until its inviter is reached."""
        roster = self.roster
        if roster.remover is not None:
            return []
        invited = roster.settings.inviter_addresses if self.is_joining else ()
        published = (address for record in roster.members for address in record.addresses)
        return list(
            dict.fromkeys((*invited, *(address for address in published if address not in roster.own.addresses)))
        )

    @property
    def is_joining(self) -> bool:
        """Whether the inviter of the last token is yet to be reached as a fellow member."""
        settings = self.roster.settings
        return bool(settings.inviter) and self._joined_revision < settings.token_revision

    @property
    def is_settled(self) -> bool:
        """Whether all removed clusters are locked out here."""
        return not self._lingering

    def is_reachable(self, record: Record) -> bool:
        return self.router.unicast(derive_peer_name(record.key)) is not None

    def _list_reachable(self) -> list[Record]:
        return list(filter(self.is_reachable, self.roster.list_present()))

    def _build_member(self, record: Record) -> Member:
        plan, is_reachable = record.plan, record is self.roster.own or self.is_reachable(record)
        return Member(record.name, record.key, plan.pods, plan.aliases, derive_peer_name(record.key), is_reachable)

    # --- gossip ---

    def gossip(self) -> bytes:
        return encode_message(self.roster.list_signed())

    def on_gossip(self, message: bytes) -> None:
        try:
            records = decode_message(message)
        except ClusterError as error:
            raise GossipError(f"{CHANNEL}: {error}") from ProtocolError(str(error))
        if self.roster.merge_records(records):
            self._publish_roster()

    def _publish_roster(self) -> None:
        """Send all records to all neighbours, since a new key is accepted only beside a record that knows it."""
        self._update_passwords()
        if self._channel is not None:
            for neighbour in list(self.router.connections):
                self._channel.send_state(CHANNEL, neighbour)
        self._on_change()

    # --- passwords ---

    def _list_passwords(self) -> tuple[bytes, ...]:
        roster = self.roster
        return roster.secret, *(roster.key.derive_pair_password(record.key) for record in roster.list_present())

    def _update_passwords(self) -> None:
        router, passwords = self.router, self._list_passwords()
        if passwords[0] != router.passwords[0]:
            for connection in router.connections.values():
                self._lingering.setdefault(connection, router.now())
        if passwords != router.passwords:
            router.change_passwords(passwords, router.connections.keys())

    def _choose_passwords(self, address: str, attempt: int) -> tuple[bytes, ...]:
        """One password for each attempt, in turn, of those that the cluster at this address may accept."""
        roster, given = self.roster, set(self.router.connection_maker.find_direct_peers(address))
        owners = (record for record in roster.list_present() if given.intersection(record.addresses))
        passwords = [*(roster.key.derive_pair_password(record.key) for record in owners), roster.secret]
        if self.is_joining and given.intersection(roster.settings.inviter_addresses):
            passwords.insert(0, roster.settings.secret)
        passwords = list(dict.fromkeys(passwords))
        return (passwords[(attempt - 1) % len(passwords)],)

    # --- connections ---

    def check_connections(self) -> None:
        """Close the connections of clusters that are locked out, and notice when the inviter is reached."""
        roster, now = self.roster, self.router.now()
        for name in self.router.connections.keys() & set(map(derive_peer_name, roster.own.removed)):
            self._lingering.setdefault(self.router.connections[name], now)
        if self._lingering:
            accepted = {derive_peer_name(record.key) for record in roster.list_present()}
            linger = _MIN_LINGER_S if all(map(roster.has_secret, self._list_reachable())) else _MAX_LINGER_S
            for connection, since in list(self._lingering.items()):
                if now - since >= linger:
                    del self._lingering[connection]
                    if connection.name not in accepted:
                        connection.close(MeshError("the peer's cluster is not a member"))
        if self.is_joining:
            others = self.build_view().others
            if any(other.name == roster.settings.inviter and other.is_reachable for other in others):
                self._joined_revision = roster.settings.token_revision
