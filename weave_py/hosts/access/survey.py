"""Asks the members which rules they enforce, what those have dropped, and which addresses a gateway has.

A message of the gossip channel `access` is a JSON list: a topic for a query, or a topic and a value for its answer.
Source: docs/protocol/host-keys.md, "Access rules".
"""

import asyncio
import contextlib
import json
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from ipaddress import ip_address
from typing import NamedTuple, NoReturn

from mesh.base.interfaces import Gossip, Gossiper, GossipError
from mesh.base.names import PeerName

CHANNEL = "access"
STATUS, DROPS, ADDRESSES = "status", "drops", "addresses"
_FIRST_PAUSE_S, _MAX_PAUSE_S = 0.05, 0.8
_MAX_MESSAGE_BYTES = 64 << 10


class Status(NamedTuple):
    """What a router enforces."""

    # The serial number of the document with the groups, and the time of the rules' version.
    serial: int = 0
    time: int = 0
    # Why these rules do not hold now; and why none would, which is a matter of the router's flags.
    fault: str = ""
    obstacle: str = ""


class Drop(NamedTuple):
    """The attempts of one source to reach one port. `time` is the Unix time of the last that was logged."""

    source: str
    destination: str
    port: str
    time: int


Answer = Status | list[Drop] | list[str]


def decode_message(message: bytes) -> tuple[str, Answer | None] | None:
    """Return the topic, and the answer unless it is a query. None stands for a message that this release lacks."""
    with contextlib.suppress(ValueError, RecursionError):
        match json.loads(message) if len(message) <= _MAX_MESSAGE_BYTES else None:
            case ["status" | "drops" | "addresses" as topic]:
                return topic, None
            case ["status", [int(serial), int(time), str(fault), str(obstacle), *_]]:
                return STATUS, Status(serial, time, fault, obstacle)
            case ["drops", list(rows)]:
                return DROPS, list(filter(None, map(_decode_drop, rows)))
            case ["addresses", list(texts)]:
                return ADDRESSES, [str(ip_address(str(text))) for text in texts]
    return None


def _decode_drop(row: object) -> Drop | None:
    match row:
        case [str(source), str(destination), str(port), int(time), *_] if 0 <= time < 1 << 33:
            return Drop(source, destination, port, time)
    return None


class Survey(Gossiper):
    """Sends and answers queries. Its owner sets `channel`, and `may_ask` for a peer and a topic."""

    channel: Gossip
    may_ask: Callable[[PeerName, str], bool]

    def __init__(self, ourself: PeerName, readers: Mapping[str, Callable[[], Awaitable[Answer]]]) -> None:
        self._ourself, self._readers = ourself, readers
        # The topic of each running survey, and the last answer of every peer that it asks.
        self._running: dict[object, tuple[str, dict[PeerName, Answer | None]]] = {}
        self._unanswered: set[tuple[PeerName, str]] = set()
        self._has_queries = asyncio.Event()

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        topic, answer = decode_message(message) or ("", None)
        if answer is not None:
            for asked, answers in self._running.values():
                if asked == topic and sender in answers:
                    answers[sender] = answer
        elif topic and self.may_ask(sender, topic):
            self._unanswered.add((sender, topic))
            self._has_queries.set()

    async def answer_queries(self) -> NoReturn:
        while True:
            await self._has_queries.wait()
            self._has_queries.clear()
            while self._unanswered:
                peer, topic = self._unanswered.pop()
                self._send(peer, [topic, await self._readers[topic]()])

    async def ask_peers(
        self, topic: str, peers: Collection[PeerName], timeout: float, is_final: Callable[[Answer], bool]
    ) -> dict[PeerName, Answer | None]:
        """Ask until all have given a final answer, or for `timeout` seconds. None stands for no answer."""
        answers: dict[PeerName, Answer | None] = dict.fromkeys(peers)
        self._running[key := object()] = topic, answers
        deadline, pause = time.monotonic() + timeout, _FIRST_PAUSE_S
        try:
            while time.monotonic() < deadline:
                if not (awaited := [peer for peer, last in answers.items() if last is None or not is_final(last)]):
                    break
                for peer in awaited:
                    if peer == self._ourself:
                        answers[peer] = await self._readers[topic]()
                    else:
                        self._send(peer, [topic])
                await asyncio.sleep(pause)
                pause = min(2 * pause, _MAX_PAUSE_S)
        finally:
            del self._running[key]
        return answers

    def _send(self, peer: PeerName, message: object) -> None:
        # Without a route, the peer is reported as silent.
        with contextlib.suppress(GossipError):
            self.channel.unicast(peer, json.dumps(message).encode())
