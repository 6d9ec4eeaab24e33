"""Removes the flow cache when this host leaves the mesh, or returns to Weave Net."""

from weave_py.router.flow_cache.cached_ports import remove_flow_cache
from weave_py.router.flow_cache.conntrack_settings import restore_settings
from weave_py.shared.runtime.hooks import HAND_BACK, RESET


@RESET.register
def reset(bridge: str) -> list[str]:
    """Restore conntrack's settings. The eBPF programs disappear with the bridge's ports."""
    return restore_settings(bridge)


@HAND_BACK.register
def hand_back(bridge: str) -> list[str]:
    return [f"the flow cache of {name}" for name in remove_flow_cache(bridge)]
