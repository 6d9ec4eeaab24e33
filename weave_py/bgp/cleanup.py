"""Withdraws the exported routes when this host leaves the mesh, or returns to Weave Net."""

from weave_py.bgp.exported_routes import remove_routes


def reset(bridge: str) -> list[str]:
    return remove_routes()


hand_back = reset
