"""Gives the routers of a small mesh the slow heartbeats of a large one (`mesh.heartbeats`)."""

import os
import time
from pathlib import Path

_ROUND_S = 30.0
# After an offer, fastdp sends one more heartbeat at the usual time.
_SETTLING_S = 3.0


def make_slow_variables(build: Path | None) -> dict[str, str]:
    """Return the environment in which a router of this checkout, or of `build`, runs `sitecustomize.py` first."""
    paths = Path(__file__).parent, build, os.environ.get("PYTHONPATH")
    return {"PYTHONPATH": os.pathsep.join(map(str, filter(None, paths)))}


def await_offers() -> None:
    """Wait for the next round of heartbeats, which all routers align to the wall clock."""
    time.sleep(_ROUND_S - time.time() % _ROUND_S + _SETTLING_S)
