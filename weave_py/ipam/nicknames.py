"""Nicknames of peers, which people see and type; they need not be unique. Source: docs/protocol/ipam.md, "Messages"."""

from collections.abc import Iterable, Mapping, Sequence, Set

from mesh.base.names import UNKNOWN, InvalidPeerNameError, PeerName, format_peer_name, parse_peer_name
from mesh.base.text import legible
from weave_py.ipam.interfaces import IpamError, Mesh

_MAX_NICKNAMES, _MAX_DEPARTED = 4096, 256
# Bytes of all nicknames in a message, each with its name. Peers refuse a message that is too large.
_MAX_TOLD_BYTES, _NAME_BYTES = 1 << 20, 16


class Nicknames:
    """Nicknames of ourselves, of owners in the ring, and of peers in the mesh. Other peers cannot change ours."""

    def __init__(self, ourself: PeerName, nickname: str, mesh: Mesh) -> None:
        self._ourself = ourself
        self._mesh = mesh
        self._ours = nickname
        self._known = {ourself: nickname}
        # Peers that left the mesh and own nothing, the oldest first: `weave rmpeer` still finds them by nickname.
        self._departed: dict[str, PeerName] = {}

    def learn(self, others: Mapping[PeerName, str]) -> None:
        """Add nicknames from a peer's message; ignored above the limit."""
        if len(self._known) + len(others) <= _MAX_NICKNAMES:
            self._known.update((name, legible(nickname)) for name, nickname in others.items())
            self._known[self._ourself] = self._ours

    def prune(self, owners: Set[PeerName]) -> None:
        """Forget peers that own nothing and are not in the mesh."""
        keep = {*owners, self._ourself}
        self._known = {n: nick for n, nick in self._known.items() if n in keep or self._mesh.knows(n)}

    def forget(self, name: PeerName) -> None:
        if name != self._ourself and (nickname := self._known.pop(name, "")):
            self._departed[nickname] = name
            if len(self._departed) > _MAX_DEPARTED:
                del self._departed[next(iter(self._departed))]

    def others(self) -> list[PeerName]:
        return [name for name in self.all() if name != self._ourself]

    def heir(self, owners: Sequence[PeerName]) -> PeerName | None:
        """The peer that inherits our ranges: the first reachable owner in ring order, else the first owner."""
        if not owners:
            return None
        having = [name for name in owners if name not in (self._ourself, UNKNOWN)]
        others, knows = self.others(), self._mesh.knows
        choices = [*filter(knows, having), *filter(knows, others), *having, *others]
        return choices[0] if choices else None

    def all(self) -> dict[PeerName, str]:
        """All nicknames, including those that only the mesh knows."""
        return {**{name: self._mesh.nickname(name) for name in self._mesh.names()}, **self._known}

    def told(self) -> dict[PeerName, str]:
        """The nicknames for a message: all, unless somebody invented very many or long ones."""
        left, told = _MAX_TOLD_BYTES, {}
        for name, nickname in self.all().items():
            left -= _NAME_BYTES + len(nickname.encode(errors="surrogatepass"))
            if left < 0:
                break
            told[name] = nickname
        return told

    def of(self, name: PeerName) -> str:
        """A peer's nickname; empty if unknown."""
        return self._known.get(name) or self._mesh.nickname(name)

    def text(self, names: Iterable[PeerName]) -> str:
        """Peers as people see them, separated by spaces."""
        labels = []
        for name in names:
            nickname = self.of(name)
            labels.append(format_peer_name(name) + (f"({nickname})" if nickname else ""))
        return " ".join(labels)

    def find(self, text: str, owners: Set[PeerName]) -> PeerName | None:
        """Find a peer by nickname, preferring owners, then unreachable ones; else by name.

        Raises IpamError if several remain.
        """
        called = [name for name, nickname in self.all().items() if nickname == text and name != self._ourself]
        matching = [name for name in called if name in owners] or called
        gone = [name for name in matching if not self._mesh.knows(name)]
        if len(gone) > 1:
            raise IpamError(f"several peers are called {text}: {self.text(sorted(gone))}; give the name of one")
        if matching:
            return gone[0] if gone else matching[0]
        try:
            return parse_peer_name(text)
        except InvalidPeerNameError:
            return self._departed.get(text)
