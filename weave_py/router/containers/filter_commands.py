"""The anti-spoofing filters on pods' bridge ports, for `weave attach --any-source` and `weave npc drops`."""

from fastdp import anti_spoofing
from linux import netns
from linux.netlink.links import list_bridge_ports
from linux.netlink.rtnetlink import Link, Rtnetlink
from weave_py.router.bridge.find import find_bridge
from weave_py.router.bridge.ports.pod_port import MAX_POD_NAME, parse_pod_alias, parse_pod_name


def allow_any_source(target: str) -> bool:
    """Let a container send from any address for its lifetime. False if it has no filter. Raises HostError, OSError."""
    filters = [port_filter for port in _find_ports(target) if (port_filter := anti_spoofing.find_filter(port.index))]
    for port_filter in filters:
        port_filter.permit_any_source()
        port_filter.close()
    return bool(filters)


def _find_ports(target: str) -> list[Link]:
    """The bridge ports of a pod. They bear its sandbox ID and NAMESPACE/NAME, so no runtime is needed."""
    bridge_ports = list_bridge_ports(find_bridge())
    if named_ports := [
        port
        for port in bridge_ports
        if (pod := parse_pod_alias(port.alias))
        and (pod.container == target or parse_pod_name(port.altnames) == target[:MAX_POD_NAME] != "")
    ]:
        return named_ports
    with netns.open_namespace(target) as container, Rtnetlink() as host:
        namespace_id = host.get_nsid(container.descriptor)
    return [port for port in bridge_ports if namespace_id is not None and port.peer_nsid == namespace_id]


def describe_drops() -> list[str]:
    """One line for each pod whose frames were dropped because of a spoofed source address. Raises OSError."""
    lines = []
    for port in list_bridge_ports(find_bridge()):
        port_filter, pod = anti_spoofing.find_filter(port.index), parse_pod_alias(port.alias)
        if port_filter is None:
            continue
        counts = {kind: count for kind, count in port_filter.read().dropped.items() if count}
        port_filter.close()
        if total := sum(counts.values()):
            details = ", ".join(f"{kind} {count}" for kind, count in counts.items())
            owner = "" if pod is None else f" of pod {parse_pod_name(port.altnames) or pod.container}"
            lines.append(
                f"port {port.name}{owner} dropped {total} frame{'s' * (total > 1)} under addresses that are not the "
                f"{'container' if pod is None else 'pod'}'s: {details}"
            )
    return lines
