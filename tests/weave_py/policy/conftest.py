"""Fixtures: the site of the table of cases, and weave-npc that follows a cluster there.

A module that needs another place makes its own by the same name.
"""

from collections.abc import Iterator

import pytest

from tests.weave_py.policy.cases import policy
from tests.weave_py.policy.daemons import Daemon, cluster, daemons, make_program
from tests.weave_py.policy.populated import populated
from tests.weave_py.policy.site import Site
from tests.weave_py.shared.kube_api.api_server import ApiServer


@pytest.fixture(scope="module")
def place() -> Iterator[Site]:
    """Two nodes with every pod."""
    with populated() as made:
        yield made


@pytest.fixture
def api(place: Site) -> Iterator[tuple[ApiServer, str]]:
    """An external API server and its URL. Its one policy lets only the allowed client reach the server."""
    with cluster(place) as made:
        made[0].objects.put("networkpolicies", policy("front", {"matchLabels": {"app": "front"}}))
        yield made


@pytest.fixture
def both(place: Site, api: tuple[ApiServer, str]) -> Iterator[list[Daemon]]:
    """weave-npc on both nodes, ready."""
    with daemons(place, api[1]) as made:
        yield made


@pytest.fixture
def lasting_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    """The daemons that start afterwards replace no stalled watch for a waiting pod."""
    monkeypatch.setattr(Daemon, "program", make_program(watch_stalled_after=3600))
