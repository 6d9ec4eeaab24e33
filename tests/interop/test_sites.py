"""Dead links and hole punching beside older routers: Weave Net 2.8, and the checkout in WEAVE_INTEROP_BUILD."""

import os
from pathlib import Path

import pytest

from lab.wan import scenarios
from lab.wan.gateway import Nat
from lab.wan.scenarios import build_triangle
from lab.wan.testbed import PASSWORD, Program, create_wan

REAL = os.environ.get("WEAVE_NET_ROUTER", "")
BUILD = os.environ.get("WEAVE_INTEROP_BUILD", "")
NEEDS_REAL = pytest.mark.skipif(not REAL, reason="no Weave Net 2.8 router: WEAVE_NET_ROUTER=/path/to/weaver")
NEEDS_BUILD = pytest.mark.skipif(not BUILD, reason="no built checkout of a41a6b5: WEAVE_INTEROP_BUILD=/path/to/it")
WEAVE_NET, EARLIER = Program(foreign=REAL), Program(build=Path(BUILD).resolve())
OLDER = [
    pytest.param(WEAVE_NET, PASSWORD, id="weave-net", marks=NEEDS_REAL),
    pytest.param(EARLIER, PASSWORD, id="earlier", marks=NEEDS_BUILD),
    pytest.param(EARLIER, None, id="earlier-vxlan", marks=NEEDS_BUILD),
]
# Far below the 60 s after which a silent connection times out.
LIMIT_S = 25.0
pytestmark = pytest.mark.slow


@pytest.mark.parametrize("roles", ["hub", "receiver", "hub receiver"])
@pytest.mark.parametrize(("program", "password"), OLDER)
def test_dead_link_is_left_beside_older_routers(program: Program, password: str | None, roles: str) -> None:
    with create_wan(password=password) as wan:
        wan.programs.update(dict.fromkeys(roles.split(), program))
        triangle = build_triangle(wan)
        for udp_from in (triangle.sender, triangle.receiver, None):
            scenarios.break_link(wan, triangle, udp_from=udp_from, limit=LIMIT_S, hold=0, watch=0)


@pytest.mark.parametrize(("program", "password"), OLDER[:2])
def test_older_router_is_the_rendezvous_for_hole_punching(program: Program, password: str) -> None:
    with create_wan(password=password) as wan:
        wan.programs["hub"] = program
        triangle = build_triangle(wan, Nat.PORT_PRESERVING)
        assert wan.routers[triangle.hub].report()["Router"]["TerminationCount"] == 0
        scenarios.kill_hub(wan, triangle, limit=LIMIT_S, watch=3)
