"""Names follow Docker's containers, also over the end of an engine."""

import logging

import pytest

from moby import follower
from moby.engine import EngineError
from tests.dns.names import Rows, serving
from tests.moby.test_names import IDENT, container, endpoint

WEB = "web.weave.local."


class Engine:
    """An engine with one container, which ends after the comparison."""

    async def containers(self):
        return [IDENT]

    async def container(self, ident):
        return {**container(weave=endpoint()), "State": {"Running": True}}

    async def events(self, filters, since):
        for event in ():
            yield event


@pytest.fixture(autouse=True)
def on_the_bridge(monkeypatch):
    monkeypatch.setattr(follower, "port_name", lambda ident: "there")
    monkeypatch.setattr(follower, "_links", lambda: frozenset({"there"}))


async def compare(made):
    with pytest.raises(EngineError, match="ended"):
        await made._follow(Engine())


async def test_names_that_were_removed_while_the_engine_was_away_return():
    async with serving() as node:
        made = follower.Follower("", node.service, None, logging.getLogger("test"))
        for _ in range(2):
            await compare(made)
            assert node.names() == [(WEB, "10.32.0.1")]
            node.service.container_died(IDENT)


@pytest.mark.parametrize(
    ("stored", "kept"),
    [
        # The host lost power, and the container was back before the router had looked for it.
        ([(WEB, "10.32.0.3"), ("www.weave.local.", "10.32.0.3")], []),
        # Only the router restarted: what was added by hand stays.
        ([(WEB, "10.32.0.1"), (WEB, "192.0.2.1")], [(WEB, "192.0.2.1")]),
        ([("www.weave.local.", "192.0.2.1")], [("www.weave.local.", "192.0.2.1")]),
    ],
)
async def test_a_container_that_returns_with_another_address_loses_the_stored_one(stored, kept):
    rows = Rows()
    rows.rows = [(hostname, IDENT, address) for hostname, address in stored]
    async with serving(journal=rows) as node:
        await compare(follower.Follower("", node.service, None, logging.getLogger("test")))
        assert node.names() == [(WEB, "10.32.0.1"), *kept]
