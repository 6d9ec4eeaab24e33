"""Dead links and hole punching beside older routers: Weave Net 2.8 and the latest release."""

import os

import pytest

from lab.releases import LATEST_RELEASE
from lab.wan import scenarios
from lab.wan.gateway import Nat
from lab.wan.scenarios import build_triangle
from lab.wan.testbed import PASSWORD, Program, create_wan
from tests.releases import require_release

REAL = os.environ.get("WEAVE_NET_ROUTER", "")
NEEDS_REAL = pytest.mark.skipif(not REAL, reason="no Weave Net 2.8 router: WEAVE_NET_ROUTER=/path/to/weaver")
WEAVE_NET = "weave-net"
OLDER = [
    pytest.param(WEAVE_NET, PASSWORD, id=WEAVE_NET, marks=NEEDS_REAL),
    pytest.param(LATEST_RELEASE, PASSWORD, id="earlier"),
    pytest.param(LATEST_RELEASE, None, id="earlier-vxlan"),
]
# Far below the 60 s after which a silent connection times out.
LIMIT_S = 25.0


@pytest.fixture
def program(release: str) -> Program:
    return Program(foreign=REAL) if release == WEAVE_NET else Program(build=require_release(release))


@pytest.mark.parametrize("roles", ["hub", "receiver", "hub receiver"])
@pytest.mark.parametrize(("release", "password"), OLDER)
def test_dead_link_is_left_beside_older_routers(program: Program, password: str | None, roles: str) -> None:
    with create_wan(password=password) as wan:
        wan.programs.update(dict.fromkeys(roles.split(), program))
        triangle = build_triangle(wan)
        for udp_from in (triangle.sender, triangle.receiver, None):
            scenarios.break_link(wan, triangle, udp_from=udp_from, limit=LIMIT_S, hold=0, watch=0)


@pytest.mark.parametrize(("release", "password"), OLDER[:2])
def test_older_router_is_the_rendezvous_for_hole_punching(program: Program, password: str) -> None:
    with create_wan(password=password) as wan:
        wan.programs["hub"] = program
        triangle = build_triangle(wan, Nat.PORT_PRESERVING)
        assert wan.routers[triangle.hub].report()["Router"]["TerminationCount"] == 0
        scenarios.kill_hub(wan, triangle, limit=LIMIT_S, watch=3)
