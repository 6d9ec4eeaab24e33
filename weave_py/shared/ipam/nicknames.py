"""The nicknames of peers, which users see and type; they need not be unique. Source: docs/protocol/ipam.md."""

from collections.abc import Iterable, Mapping, Sequence, Set

from mesh.base.names import UNKNOWN, InvalidPeerNameError, PeerName, format_peer_name, parse_peer_name
from mesh.base.text import sanitise_text
from weave_py.shared.ipam.interfaces import IpamError, Mesh

_MAX_NICKNAMES, _MAX_DEPARTED = 4096, 256
# The limit of bytes for all nicknames in a message, each with its name. Peers refuse a message that is too large.
_MAX_MESSAGE_BYTES, _NAME_BYTES = 1 << 20, 16


class Nicknames:
    """The nicknames of this peer, of owners in the ring, and of peers in the mesh. Other peers cannot change ours."""

    def __init__(self, ourself: PeerName, nickname: str, mesh: Mesh) -> None:
        self._ourself = ourself
        self._mesh = mesh
        self._ours = nickname
        self._known = {ourself: nickname}
        # The peers that left the mesh and own nothing, oldest first, so that `weave rmpeer` finds them by nickname.
        self._departed: dict[str, PeerName] = {}
        # The peers in the mesh that have sent a ring. Others may run without IPAM, and would never donate a range.
        self._ring_holders: set[PeerName] = set()

    def record_ring_holder(self, name: PeerName) -> None:
        if self._mesh.knows(name):
            self._ring_holders.add(name)

    def learn(self, others: Mapping[PeerName, str]) -> None:
        """Add the nicknames in a peer's message, unless they would exceed the limit."""
        if len(self._known) + len(others) <= _MAX_NICKNAMES:
            self._known.update((name, sanitise_text(nickname)) for name, nickname in others.items())
            self._known[self._ourself] = self._ours

    def prune(self, owners: Set[PeerName]) -> None:
        """Forget peers that own nothing and are not in the mesh."""
        keep = {*owners, self._ourself}
        self._known = {n: nick for n, nick in self._known.items() if n in keep or self._mesh.knows(n)}

    def forget(self, name: PeerName) -> None:
        self._ring_holders.discard(name)
        if name != self._ourself and (nickname := self._known.pop(name, "")):
            self._departed[nickname] = name
            if len(self._departed) > _MAX_DEPARTED:
                del self._departed[next(iter(self._departed))]

    def heir(self, owners: Sequence[PeerName]) -> PeerName | None:
        """The peer that inherits our ranges: the first reachable owner in ring order, else the first owner."""
        if not owners:
            return None
        other_owners = [name for name in owners if name not in (self._ourself, UNKNOWN)]
        others, knows = [name for name in self.all() if name != self._ourself], self._mesh.knows
        others.sort(key=lambda name: name not in self._ring_holders)
        choices = [*filter(knows, other_owners), *filter(knows, others), *other_owners, *others]
        return choices[0] if choices else None

    def all(self) -> dict[PeerName, str]:
        """All nicknames, including those that only the mesh knows."""
        return {name: self.get(name) for name in (*self._mesh.names(), *self._known)}

    def select_for_message(self) -> dict[PeerName, str]:
        """The nicknames for a message: all of them, unless a peer has sent very many or very long ones."""
        room, selected = _MAX_MESSAGE_BYTES, {}
        for name, nickname in self.all().items():
            room -= _NAME_BYTES + len(nickname.encode(errors="surrogatepass"))
            if room < 0:
                break
            selected[name] = nickname
        return selected

    def get(self, name: PeerName) -> str:
        """A peer's nickname; empty if unknown. The mesh has the current one of a renamed peer."""
        return self._mesh.nickname(name) or self._known.get(name, "")

    def format_peers(self, names: Iterable[PeerName]) -> str:
        """Format peers as `name(nickname)`, separated by spaces."""
        nicknames = ((name, self.get(name)) for name in names)
        return " ".join(format_peer_name(name) + (f"({nickname})" if nickname else "") for name, nickname in nicknames)

    def find(self, text: str, owners: Set[PeerName]) -> PeerName | None:
        """Find a peer by nickname (owners first, then unreachable ones) or name. Raises IpamError if ambiguous."""
        same_nickname = [name for name, nickname in self.all().items() if nickname == text and name != self._ourself]
        matching = [name for name in same_nickname if name in owners] or same_nickname
        unreachable = [name for name in matching if not self._mesh.knows(name)]
        if len(unreachable) > 1:
            raise IpamError(
                f"several peers are called {text}: {self.format_peers(sorted(unreachable))}; give the name of one"
            )
        if matching:
            return unreachable[0] if unreachable else matching[0]
        try:
            return parse_peer_name(text)
        except InvalidPeerNameError:
            return self._departed.get(text)
