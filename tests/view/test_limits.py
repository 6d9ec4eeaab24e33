"""What members and viewers can make a router hold."""

from types import SimpleNamespace
from typing import Any

import pytest

from mesh.names import PeerName
from mesh.replication import Update, Version
from weave_py.api.http import HttpError, Request, Routes
from weave_py.view import routes
from weave_py.view.entries import MAX_ALL_PARTS, MAX_PARTS, Entries
from weave_py.view.wire import News


def store(entries: Entries, origin: int, base: int, parts: Any) -> None:
    entries.apply(Update(Version(PeerName(origin), 7, base + 1), base, News(7, base, base + 1, 5.0, parts)))


def test_a_node_that_grows_without_end_is_dropped() -> None:
    """Each message is small; their sum is bounded, and the node may begin anew."""
    ours, other = Entries(PeerName(1), 1, float), PeerName(2)
    for version in range(30):
        store(ours, other, version, {f"{version}:{n}": (n,) for n in range(999)})
        assert len(ours.others[other].parts if other in ours.others else ()) <= MAX_PARTS
    assert ours.whole(other) is None, "an incomplete state is not passed on"
    store(ours, other, 0, {"a": (1,)})
    assert ours.others[other].parts == {"a": (1,)}


def test_all_nodes_together_have_a_limit() -> None:
    ours = Entries(PeerName(1), 1, float)
    parts = {f"pod:{number}": ("10.32.0.1/12",) for number in range(MAX_PARTS)}
    for number in range(MAX_ALL_PARTS // MAX_PARTS + 5):
        store(ours, number + 2, 0, parts)
    assert sum(len(entry.parts) for entry in ours.others.values()) <= MAX_ALL_PARTS
    assert ours.dropped == 5, "the others stay"


async def test_so_many_pages_follow_the_mesh_and_no_more() -> None:
    view: Any = SimpleNamespace(followers=0, ourself=PeerName(1), serial=0, nodes=dict, ring=list)
    made = Routes()
    routes.add_routes(made, view, read_only=True)
    request = Request("GET", "/ui/live", {})
    live = made.find(request).handler
    streams = []
    for _ in range(routes._MAX_FOLLOWERS):
        stream: Any = (await live(request)).stream
        assert (await anext(stream)).startswith(b"data: ")
        streams.append(stream)
    with pytest.raises(HttpError, match="32 pages") as refused:
        await live(request)
    assert refused.value.reason == "pages"
    await streams.pop().aclose()
    assert (await live(request)).stream is not None
