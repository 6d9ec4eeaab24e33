"""Withdraws the exported routes when this host leaves the mesh, or returns to Weave Net."""

from weave_py.hosts.bgp.exported_routes import remove_routes
from weave_py.shared.runtime.hooks import HAND_BACK, RESET


@HAND_BACK.register
@RESET.register
def reset(bridge: str) -> list[str]:
    return remove_routes()
