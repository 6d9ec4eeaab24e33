"""A restarted router knows which of its peers are servers."""

import contextlib
import logging

from tests.mesh.sim import Network
from weave_py.links.known_servers import KnownServers
from weave_py.store.store import Store


async def test_changes_just_before_a_stop_are_stored(tmp_path):
    def start_router():
        states = Network().add(1).router.states
        return states, KnownServers(states, store, logging.getLogger("test"))

    with contextlib.closing(Store(f"{tmp_path}/")) as store:
        states, servers = start_router()
        states.on_connected(2, is_server=True)
        await servers.stop()
        states, servers = start_router()
        assert states.servers == {2}
        states.on_removed(2)
        await servers.stop()
        states, _ = start_router()
        assert not states.servers
