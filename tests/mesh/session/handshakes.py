"""Runs two handshakes against each other in memory."""

from typing import Any

from mesh.base.names import parse_peer_name
from mesh.session.handshake import Handshake


def side(outbound: bool, **changes: Any) -> Handshake:
    settings: dict[str, Any] = {
        "outbound": outbound,
        "name": parse_peer_name("::a" if outbound else "::b"),
        "nickname": "dialer" if outbound else "acceptor",
        "uid": 1 if outbound else 2,
        "conn_id": 100 if outbound else 7,
        "short_id": 5,
        "trusted": False,
        "extra": {"Overlays": "sleeve"},
        "key_seed": bytes((1 + outbound,)) * 32,
    }
    return Handshake(**{**settings, **changes})


def run(dialer: Handshake, acceptor: Handshake, portion: int = 1 << 20) -> None:
    """Carry bytes between two machines, in chunks, until neither has more to send."""
    waiting = {True: dialer.start(0.0), False: acceptor.start(0.0)}
    clock = 0.0
    while waiting[True] or waiting[False] or dialer.deadline is not None:
        for sender, receiver in ((True, acceptor), (False, dialer)):
            data, waiting[sender] = waiting[sender][:portion], waiting[sender][portion:]
            if data and receiver.result is None:
                waiting[not sender] += receiver.receive(data, clock)
        if not waiting[True] and not waiting[False] and dialer.deadline is not None:
            clock = dialer.deadline
            waiting[True] += dialer.tick(clock)
