"""Finds the bridge on which this host's commands operate."""


def find_bridge() -> str:
    """Return "weave", unless it does not exist and a router runs with another `--weave-bridge`."""
    from linux.netlink.links import get_link, interface_name, link_exists
    from weave_py.host.bridge.device import DEFAULT_BRIDGE
    from weave_py.host.bridge.tap import TAP_NAME

    tap = None if link_exists(DEFAULT_BRIDGE) else get_link(TAP_NAME)
    return DEFAULT_BRIDGE if tap is None or tap.master is None else interface_name(tap.master)
