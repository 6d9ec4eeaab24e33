"""Detects two hosts with the same peer name, which are copies of one machine.

A host that restarts gets a new UID and never uses an old one again. So if a peer returns with a UID that another one
had replaced, there are two hosts. A router that is connected to both detects this and tells them: u8 (1: connection
refused), then the other host's address.
"""

import logging
from collections import Counter, OrderedDict
from collections.abc import Callable

from mesh.base.counters import Guard
from mesh.base.errors import MeshError, NamesakeError, ProtocolError
from mesh.base.names import PeerName
from mesh.base.text import legible
from mesh.session.connection import Connection
from mesh.session.features import announces
from mesh.session.messages import ExtensionTag

NAMESAKE_EXTENSION = "namesake"
_MAX_NAMES, _MAX_RUNS, _ADDRESS_BYTES = 1024, 8, 100


class Namesakes:
    """Remembers replaced UIDs of each peer, and names that several hosts have.

    `memory`: after this many seconds without another host, the problem counts as solved. It is longer than the longest
    pause between two attempts to connect.
    """

    def __init__(
        self,
        label: str,
        name: PeerName,
        *,
        now: Callable[[], float],
        memory: float,
        guards: Counter[Guard],
        log: logging.Logger,
    ) -> None:
        self._label = label
        self._name = name
        self._now = now
        self._memory = memory
        self._guards = guards
        self._log = log
        self._former: OrderedDict[PeerName, list[int]] = OrderedDict()
        self._found: dict[PeerName, tuple[float, tuple[str, ...]]] = {}

    def found(self) -> dict[PeerName, tuple[str, ...]]:
        """The addresses of hosts that share a name; for this host's own name, those of the others."""
        since = self._now() - self._memory
        self._found = {name: entry for name, entry in self._found.items() if entry[0] > since}
        return {name: addresses for name, (_, addresses) in self._found.items()}

    def is_new_run(self, existing: Connection, new: Connection) -> bool:
        """Whether the peer was restarted, so that the existing connection belongs to its earlier run and can be closed.

        This end may not have noticed the earlier run's end if the host lost power. Raises NamesakeError if it is
        another host.
        """
        assert existing.features is not None
        assert new.features is not None
        name, uid = new.name, new.features.uid
        if existing.features.uid == uid:
            return False
        if uid in self._former.get(name, ()):
            self._guards[Guard.NAMESAKES_REFUSED] += 1
            here, there = existing.remote[0], new.remote[0]
            self._note(name, here, there)
            _tell(existing, there, refused=False)
            _tell(new, here, refused=True)
            raise NamesakeError(f"peer names collision: {here} and {there} are both {new.label}")
        runs = self._former.pop(name, [])
        self._former[name] = [*runs[1 - _MAX_RUNS :], existing.features.uid]
        if len(self._former) > _MAX_NAMES:
            self._former.popitem(last=False)
        existing.close(MeshError(f"{new.label} was restarted"))
        return True

    def heard(self, payload: bytes) -> None:
        """A peer reports another host with this router's name.

        Raises NamesakeError if the peer accepts that one and refuses this one.
        """
        if not 1 < len(payload) <= _ADDRESS_BYTES:
            raise ProtocolError(f"a namesake's address of {len(payload) - 1} bytes")
        address = legible(payload[1:].decode(errors="replace"))
        self._note(self._name, address)
        text = f"peer names collision: {address} is {self._label} too"
        if payload[0]:
            raise NamesakeError(text)
        self._log.error("%s; give one of the two hosts another --name", text)

    def _note(self, name: PeerName, *addresses: str) -> None:
        if name in self._found or len(self._found) < _MAX_NAMES:
            self._found[name] = (self._now(), addresses)


def _tell(connection: Connection, address: str, *, refused: bool) -> None:
    """Send the other host's address to a peer that understands the message."""
    assert connection.features is not None
    if announces(connection.features, NAMESAKE_EXTENSION):
        connection.send(ExtensionTag.NAMESAKE, bytes((refused,)) + address.encode())
