"""Removes the routes to joined clusters when this node leaves the mesh, or returns to Weave Net."""

from weave_py.kubernetes.clusters.alias_routes import remove_routes
from weave_py.shared.runtime.hooks import HAND_BACK, RESET


@HAND_BACK.register
@RESET.register
def reset(bridge: str) -> list[str]:
    return remove_routes(bridge)
