"""Docker's part of `weave reset`. The engine needs the plugin for it, so the router must still run."""

import asyncio
import sys
from typing import TYPE_CHECKING

from weave_py.hosts.docker.engine import Engine, EngineError
from weave_py.hosts.docker.networks import remove_default_network
from weave_py.shared.runtime.hooks import PREPARE_RESET

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import Report


@PREPARE_RESET.register
def prepare_reset(report: Report) -> None:
    """Remove Docker's network `weave`, and name the networks that remain. A failure does not stop the reset."""
    plugin = report.get("Plugin")
    if not plugin or not plugin.get("EngineAnswers"):
        return
    try:
        remaining = asyncio.run(remove_default_network(Engine(plugin["EngineSocket"])))
    except EngineError as error:
        print(f"unable to remove Docker's network weave: {error}; run 'docker network rm weave'", file=sys.stderr)
        return
    for name in remaining:
        remedy = f"if it is not needed, remove its containers and run 'docker network rm {name}'"
        print(f"kept Docker's network {name}: {remedy}", file=sys.stderr)
