"""The section `routes` of the authority's document: which host may be the gateway of which target. Sans-IO.

Each decision has a time, and a denial is kept. Two versions therefore merge, and an authority from a backup brings back
no route that was denied later. Source: docs/protocol/host-keys.md, "The document".
"""

import contextlib
from collections.abc import Iterable, Iterator
from itertools import zip_longest
from operator import itemgetter

from mesh.base.names import InvalidPeerNameError, PeerName, format_peer_name, parse_peer_name
from weave_py.hosts.routes.targets import is_target

SECTION = "routes"
# By gateway and target: the time of the decision, and whether it is a denial.
_Decisions = dict[tuple[str, str], tuple[int, bool]]


def list_approvals(section: object) -> list[tuple[PeerName, str]]:
    """Return the approved gateways with their targets. The earlier approval comes first, and is preferred."""
    rows = sorted(_decode(section).items(), key=itemgetter(1))
    peers = {}
    for text in {peer for (peer, _), _ in rows}:
        with contextlib.suppress(InvalidPeerNameError):
            peers[text] = parse_peer_name(text)
    # A later release may have other kinds of targets.
    approved = (key for key, (_, is_denied) in rows if not is_denied)
    return [(peers[peer], target) for peer, target in approved if peer in peers and is_target(target)]


def decide(section: object, peer: PeerName, targets: Iterable[str], *, is_denied: bool, now: int) -> object:
    """Return the section with new decisions. Repeating one changes nothing. `now` is a Unix time."""
    decisions = _decode(section)
    time = max([now, *(time + 1 for time, _ in decisions.values())])
    for key in ((format_peer_name(peer), target) for target in targets):
        if decisions.get(key, (0, True))[1] != is_denied:
            decisions[key] = time, is_denied
    return _encode(decisions)


def merge_sections(section: object, other: object) -> object:
    """Return the later decision about each route. At equal times, a denial wins."""
    rows = _list_rows(section)
    # Every host compares each version with the previous one, in which nearly all rows are equal and in place.
    others = _decode([row for row, own in zip_longest(_list_rows(other), rows) if row != own])
    decisions = _decode(rows) if others else {}
    later = {key: each for key, each in others.items() if key not in decisions or each > decisions[key]}
    return _encode(decisions | later) if later else rows


def _encode(decisions: _Decisions) -> object:
    return [[*key, *decision] for key, decision in decisions.items()]


def _list_rows(section: object) -> list[object]:
    return section if isinstance(section, list) else []


def _decode(section: object) -> _Decisions:
    return dict(_iter_rows(_list_rows(section)))


def _iter_rows(rows: Iterable[object]) -> Iterator[tuple[tuple[str, str], tuple[int, bool]]]:
    for row in rows:
        # Class patterns of `match` would take four times as long.
        if isinstance(row, list) and tuple(map(type, row[:4])) == (str, str, int, bool):
            yield (row[0], row[1]), (row[2], row[3])
