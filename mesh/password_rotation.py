"""Password rotation in a running mesh: every peer gets the new password, and the old one is retired when all have it.

Peers accept several passwords, so no connection ends: an existing one keeps its keys, a new one uses a password that
both ends have. Weave Net peers have a single password and keep the old one until they are restarted with the new one. A
peer that connects with the old password after the change is a full member, but is not sent the new password: only peers
that are in the mesh at the change, or are named later, receive it.

If all routers get a new password from elsewhere, none is sent: each calls `set_passwords`, and `retire_old_passwords`
once no member lags. A member lags until it prefers that password, since it might otherwise retire it for another one.

Only the newest password is sent, and only to peers that have proved one of ours. After two concurrent rotations both
new passwords are valid. The messages are unicasts on a channel of their own. They use only encrypted connections
(`mesh/gossip/channels.py`), but are readable by relays, which are members.

    QUERY     u8 0, a nonce of 16 bytes
    RESPONSE  u8 1, the nonce, then 4 bytes of proof for each password, the preferred one first
    ADD       u8 2, u8 count, u16 size and bytes of each password, then 6 bytes for each peer that has the first one
    ONLY      u8 3, then as in ADD; the receiver accepts no other password from then on
"""

import hashlib
import struct
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from mesh.base.config import MAX_PASSWORDS
from mesh.base.counters import RefusalReason
from mesh.base.errors import ProtocolError
from mesh.base.interfaces import Gossip, Gossiper, GossipError
from mesh.base.names import PeerName, format_peer_name, peer_name_from_bytes, peer_name_to_bytes
from mesh.gossip.channels import PASSWORDS_CHANNEL
from mesh.password_changes import change_passwords
from mesh.router import Router

MAX_PASSWORD_BYTES = 1024
_NONCE_BYTES, _PROOF_BYTES, _NAME_BYTES = 16, 4, 6
_QUERY, _RESPONSE, _ADD, _ONLY = 0, 1, 2, 3


class RotationError(Exception):
    """The change is not possible now; the text is one line."""


class PasswordChange(NamedTuple):
    """Passwords that are added to a peer's own or replace them (`exclusive`), and the peers that have the first."""

    passwords: tuple[bytes, ...]
    holders: frozenset[PeerName]
    exclusive: bool = False


def encode_change(change: PasswordChange) -> bytes:
    """Encode an ADD or ONLY message."""
    parts = [bytes((_ONLY if change.exclusive else _ADD, len(change.passwords)))]
    parts += [struct.pack(">H", len(password)) + password for password in change.passwords]
    return b"".join([*parts, *map(peer_name_to_bytes, sorted(change.holders))])


def decode_change(message: bytes, *, exclusive: bool = False) -> PasswordChange:
    """Decode an ADD or ONLY message without its first byte. Raises ProtocolError."""
    count, position = message[0] if message else 0, 1
    passwords = []
    for _ in range(count):
        size = int.from_bytes(message[position : position + 2], "big")
        password = message[position + 2 : position + 2 + size]
        if not 0 < size <= MAX_PASSWORD_BYTES or len(password) != size:
            raise ProtocolError("password change is truncated, or has a password that is too long")
        passwords.append(password)
        position += 2 + size
    rest = message[position:]
    if not 0 < count <= MAX_PASSWORDS or len(set(passwords)) != count or len(rest) % _NAME_BYTES:
        raise ProtocolError("malformed password change")
    names = (peer_name_from_bytes(rest[at : at + _NAME_BYTES]) for at in range(0, len(rest), _NAME_BYTES))
    return PasswordChange(tuple(passwords), frozenset(names), exclusive)


def compute_proof(password: bytes, nonce: bytes, name: PeerName) -> bytes:
    """A proof, for a peer with the same password, that `name` has it. It is too short to help in guessing it."""
    return hashlib.blake2b(nonce + peer_name_to_bytes(name), digest_size=_PROOF_BYTES, key=password[:64]).digest()


class PasswordRotation(Gossiper):
    """The passwords of one router. `store` persists them and may raise OSError.

    Passwords are stored before they are used, so the methods that change them are coroutines, which must not overlap.
    `enqueue` has a peer's request handled in turn with those, and returns False if too many are waiting.
    `members` returns the peers that belong to the mesh even while they are unreachable, with their nicknames.
    """

    CHANNEL = PASSWORDS_CHANNEL

    def __init__(
        self,
        router: Router,
        store: Callable[[Sequence[bytes]], Awaitable[None]],
        enqueue: Callable[[Callable[[], Awaitable[None]]], bool],
        entropy: Callable[[int], bytes],
        members: Callable[[], Mapping[PeerName, str]] = dict,
    ) -> None:
        self._members = members
        self._router = router
        self._store = store
        self._enqueue = enqueue
        self._entropy = entropy
        self._gossip: Gossip | None = None
        self._nonce = b""
        # The peers to which our last query could be sent, and which of our passwords each has proved.
        self._queried: list[PeerName] = []
        self._proved: dict[PeerName, set[bytes]] = {}
        # Peers that responded without any password, which shows that a relay used an unencrypted connection.
        self._unencrypted: set[PeerName] = set()
        # Peers whose response had more than one password.
        self._with_several: set[PeerName] = set()
        # For each peer whose response shows which password it prefers: that one, or None if it is none of ours.
        self._preferred: dict[PeerName, bytes | None] = {}

    def start(self, gossip: Gossip) -> None:
        """Start to send on this channel."""
        self._gossip = gossip

    # --- operators' requests ---

    def query_peers(self) -> None:
        """Query all peers for their passwords; `holders` grows with their responses."""
        self._nonce = self._entropy(_NONCE_BYTES)
        self._proved.clear()
        self._unencrypted.clear()
        self._with_several.clear()
        self._preferred.clear()
        self._queried = self._send_to_peers(self._other_peers(), bytes((_QUERY,)) + self._nonce)

    async def rotate(self, password: bytes) -> list[PeerName]:
        """Use a new password and send it to all peers. Returns those reached. Raises RotationError, OSError."""
        current = self._router.passwords
        if not current:
            raise RotationError("this router has no password: give all routers one first")
        if password in current:
            raise RotationError("this password is in use: choose another")
        if len(current) >= MAX_PASSWORDS:
            raise RotationError(f"{MAX_PASSWORDS} passwords are valid: 'weave password finish' ends the old ones")
        if not 0 < len(password) <= MAX_PASSWORD_BYTES:
            raise RotationError(f"a password has 1 to {MAX_PASSWORD_BYTES} bytes")
        self._check_relays()
        await self._adopt_passwords((password, *current), frozenset())
        return self.send_newest_password(self._other_peers())

    def send_newest_password(self, peers: Iterable[PeerName]) -> list[PeerName]:
        """Send the newest password to each of `peers` that has proved a password; `query_peers` comes first.

        Returns the peers that can be reached. Raises RotationError.
        """
        self._check_relays()
        change = PasswordChange(self._router.passwords[:1], frozenset(self.holders()))
        return self._send_to_peers(self._peers_with(self._router.passwords).intersection(peers), encode_change(change))

    async def finish(self, *, force: bool = False) -> list[PeerName]:
        """Retire all passwords but the newest. Raises RotationError, OSError.

        Peers without it are locked out, so without `force` every member must be reachable and have it.
        """
        lacking = self.peers_without_newest()
        if not force:
            self._check_relays()
            if away := self.unreachable_members():
                labels = ", ".join(f"{format_peer_name(name)}({nickname})" for name, nickname in away.items())
                raise RotationError(
                    f"unreachable hosts would be locked out: {labels}; start them and run 'weave password give', "
                    "remove them with 'weave rmpeer', or use --force"
                )
            if lacking:
                raise RotationError(f"{len(lacking)} peers lack the new password")
        newest, holders = self._router.passwords[:1], frozenset((*self.holders(), self._router.ourself))
        # Peers that have the newest password come first: the route to them may lead over one that is cut off.
        self._send_to_peers(
            holders - {self._router.ourself}, encode_change(PasswordChange(newest, holders, exclusive=True))
        )
        await self._adopt_passwords(newest, holders)
        return lacking

    def holders(self) -> set[PeerName]:
        """Peers that have proved the newest password, by their response or by their connection to us."""
        return self._peers_with(self._router.passwords[:1])

    def peers_without_newest(self) -> list[PeerName]:
        """Peers that have not proved the newest password."""
        holders = self.holders()
        return sorted(name for name in self._other_peers() if name not in holders)

    def unreachable_members(self) -> dict[PeerName, str]:
        """Members that are not in the topology, with their nicknames."""
        knows = self._router.topology.knows
        return {name: nickname for name, nickname in sorted(self._members().items()) if not knows(name)}

    def peers_with_retired_password(self) -> list[PeerName]:
        """Peers that still accept a password that we have retired: they missed the change or could not store it."""
        return sorted(self._with_several & self.holders()) if len(self._router.passwords) == 1 else []

    def all_responded(self) -> bool:
        """Whether every peer that could be queried has responded."""
        return all(name in self._proved for name in self._queried)

    # --- passwords from elsewhere ---

    async def set_passwords(self, passwords: tuple[bytes, ...]) -> None:
        """Accept these passwords, without telling any peer. Raises OSError."""
        await self._adopt_passwords(passwords, frozenset())

    def find_lagging_members(self) -> dict[PeerName, str]:
        """Members that may still need an older password or no encryption, with nicknames; `query_peers` comes first."""
        router, lagging = self._router, self.unreachable_members()
        for name in self._other_peers():
            connection = router.connections.get(name)
            # Weave Net does not respond, but it has only the password of its connection.
            preferred = self._preferred.get(name, None if connection is None else connection.password)
            if preferred != router.passwords[0] or (connection is not None and connection.session_key is None):
                lagging[name] = router.topology.nickname(name)
        return lagging

    async def retire_old_passwords(self) -> None:
        """Accept only the newest password on this router, once no member lags. Raises OSError."""
        await self._adopt_passwords(self._router.passwords[:1], frozenset(self.holders()))

    def _peers_with(self, passwords: Sequence[bytes]) -> set[PeerName]:
        """Peers that have proved one of the passwords, by their response or by an encrypted connection to us."""
        encrypted = (connection for connection in self._router.connections.values() if connection.session_key)
        neighbours = {connection.name for connection in encrypted if connection.password in passwords}
        return neighbours | {name for name, proved in self._proved.items() if not proved.isdisjoint(passwords)}

    def _check_relays(self) -> None:
        """Raise RotationError if a relay is known to pass this channel's messages to an unencrypted connection."""
        if self._unencrypted:
            name = min(self._unencrypted)
            raise RotationError(
                f"{format_peer_name(name)}({self._router.topology.nickname(name)}) has no password, and a relay could "
                "pass passwords to it unencrypted: restart it with the password first"
            )

    # --- the channel ---

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        """Handle a query, response or change. A malformed one is only counted, since the neighbour may be a relay."""
        kind, body = message[:1], message[1:]
        if kind == bytes((_RESPONSE,)):
            if body[:_NONCE_BYTES] == self._nonce:
                self._on_response(sender, body[_NONCE_BYTES:])
        elif not self._enqueue(partial(self._handle_request, sender, kind, body)):
            self._router.refusals[RefusalReason.CHANGES_REFUSED] += 1

    async def _handle_request(self, sender: PeerName, kind: bytes, body: bytes) -> None:
        """Handle a change or a query. A query waits for earlier changes, since its response acknowledges them."""
        try:
            if kind == bytes((_QUERY,)) and len(body) == _NONCE_BYTES:
                self._answer_query(sender, body)
            elif kind in (bytes((_ADD,)), bytes((_ONLY,))) and self._router.passwords:
                change = decode_change(body, exclusive=kind == bytes((_ONLY,)))
                before = () if change.exclusive else self._router.passwords
                await self._adopt_passwords(
                    tuple(dict.fromkeys((*change.passwords, *before)))[:MAX_PASSWORDS], change.holders
                )
        except ProtocolError, OSError:
            # A password that cannot be stored would be lost at a restart, so it is refused; the sender learns that we
            # lack it.
            self._router.refusals[RefusalReason.CHANGES_REFUSED] += 1

    def _answer_query(self, sender: PeerName, nonce: bytes) -> None:
        ourself = self._router.ourself
        proofs = b"".join(compute_proof(password, nonce, ourself) for password in self._list_secrets())
        self._send_to_peers([sender], bytes((_RESPONSE,)) + nonce + proofs)

    def _on_response(self, name: PeerName, proofs: bytes) -> None:
        ours = {compute_proof(password, self._nonce, name): password for password in self._list_secrets()}
        end = min(len(proofs), _PROOF_BYTES * MAX_PASSWORDS)
        theirs = (proofs[at : at + _PROOF_BYTES] for at in range(0, end, _PROOF_BYTES))
        if self._router.topology.knows(name):
            self._proved[name] = {ours[digest] for digest in theirs if digest in ours}
            if not proofs:
                self._unencrypted.add(name)
            if len(proofs) > _PROOF_BYTES:
                self._with_several.add(name)
            # Passwords that begin with the same 64 bytes have the same proof.
            if len(ours) == len(self._list_secrets()):
                self._preferred[name] = ours.get(proofs[:_PROOF_BYTES])

    def _list_secrets(self) -> list[bytes]:
        """Our passwords without `NO_PASSWORD`, which everybody could prove."""
        return [password for password in self._router.passwords if password]

    async def _adopt_passwords(self, passwords: tuple[bytes, ...], holders: frozenset[PeerName]) -> None:
        await self._store(passwords)
        change_passwords(self._router, passwords, holders)

    def _other_peers(self) -> list[PeerName]:
        return [name for name in self._router.topology.names() if name != self._router.ourself]

    def _send_to_peers(self, peers: Iterable[PeerName], message: bytes) -> list[PeerName]:
        reached = []
        for name in sorted(peers):
            try:
                if self._gossip is not None:
                    self._gossip.unicast(name, message)
                    reached.append(name)
            except GossipError:
                continue
        return reached
