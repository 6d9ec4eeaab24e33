"""Finds the bridge on which this host's commands operate."""


def find_bridge() -> str:
    """Return "weave", unless it does not exist and the bridge of `--weave-bridge` has one of our ports."""
    from linux.netlink.links import link_exists, list_links
    from weave_py.router.bridge.device import DEFAULT_BRIDGE

    if link_exists(DEFAULT_BRIDGE):
        return DEFAULT_BRIDGE
    from fastdp.vxlan_devices import is_per_peer_vxlan
    from weave_py.router.bridge.ports.discovery import is_container_port
    from weave_py.router.bridge.tap import TAP_NAME
    from weave_py.router.bridge.vxlan import external

    links = list_links()
    bridges = {link.index: link.name for link in links if link.kind == "bridge"}
    # The TAP device identifies a running router's bridge. The other ports outlive the router.
    ports = [link for link in links if link.name == TAP_NAME]
    ports += [link for link in links if external.is_ours(link, bridge_index=None) or is_container_port(link)]
    ports += filter(is_per_peer_vxlan, links)
    return next((bridges[port.master] for port in ports if port.master in bridges), DEFAULT_BRIDGE)
