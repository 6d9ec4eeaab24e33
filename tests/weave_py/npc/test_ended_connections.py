"""An ended connection stays ended, although the node of its other end still tracks it."""

import contextlib
from collections.abc import Iterator

import pytest

from lab.router import wait_until
from tests.weave_py.npc.daemons import Daemon, nft
from tests.weave_py.npc.names import resolvers
from tests.weave_py.npc.test_running_connections import CART, DB, FRONT, MASQUERADED, NAT, Path, Rules, Scene

pytestmark = pytest.mark.slow
_BLOCK_S = 8
_HASTY = f"""
from weave_py.npc.kernel import flows
flows.BLOCK_REPLIES_S = {_BLOCK_S}
from weave_py.programs.npc import main
main()
"""


@pytest.fixture
def scene(monkeypatch: pytest.MonkeyPatch) -> Iterator[Scene]:
    monkeypatch.setattr(Daemon, "program", ("-c", _HASTY))
    with resolvers.make_site() as (place, resolver), contextlib.ExitStack() as stack:
        place.add_pod("n2", [CART, "fd00:32:1::2"])
        nft(place, NAT)
        yield Scene(place, resolver, stack)


def test_former_server_reaches_only_the_client_that_allows_it(scene: Scene) -> None:
    paths = (Path(DB, CART, CART), Path(FRONT, CART, CART), MASQUERADED)
    allowed, *denied = connections = list(map(scene.connect, paths))
    spec = {"podSelector": {"matchLabels": {"app": "db"}}, "ingress": [{}]}
    scene.api.objects.put("networkpolicies", {"metadata": {"namespace": "shop", "name": "db"}, "spec": spec})
    scene.change(Rules(ingress=[], egress=[{"to": [{"ipBlock": {"cidr": "10.32.0.0/12"}}], "ports": []}]))
    for connection in connections:
        connection.await_end()
        connection.client.send(b"keeps the entry on the client's node")
    wait_until("the block expires", allowed.passes_reply, 10 * _BLOCK_S)
    assert [connection.passes_reply(1) for connection in denied] == [False, False]
