"""The guards of pods' ports, for `weave attach --any-source` and `weave npc drops`."""

from linux import netns
from linux.netlink.links import ports
from linux.netlink.rtnetlink import Link, Rtnetlink
from weave_py.host.containers.pod_port import pod_port

_BRIDGE = "weave"


def let_off(target: str) -> bool:
    """Permit a pod to send from any address for as long as it lives; False if it has no guard.

    Raises HostError, OSError.
    """
    from fastdp import anti_spoofing as guard

    found = [guard.find(port.index) for port in _find_ports(target)]
    held = [one for one in found if one is not None]
    for one in held:
        one.open_to_any()
        one.close()
    return bool(held)


def _find_ports(target: str) -> list[Link]:
    """The ports of a pod. Its sandbox's id is in their aliases, so it is found without the runtime's help."""
    listed = ports(_BRIDGE)
    if named := [port for port in listed if (pod := pod_port(port.alias)) and pod.container == target]:
        return named
    with netns.opened(target) as container, Rtnetlink() as host:
        number = host.namespace_number(container.descriptor)
    return [port for port in listed if number is not None and port.peer_namespace == number]


def drops() -> list[str]:
    """A line for each pod whose packets were dropped because of a foreign source address. Raises OSError."""
    from fastdp import anti_spoofing as guard

    lines = []
    for port in ports(_BRIDGE):
        held, pod = guard.find(port.index), pod_port(port.alias)
        if held is None:
            continue
        counts = {kind: count for kind, count in held.read().dropped.items() if count}
        held.close()
        if counts:
            number = sum(counts.values())
            what = ", ".join(f"{kind} {count}" for kind, count in counts.items())
            whose = "" if pod is None else f" of pod {pod.container}"
            lines.append(
                f"port {port.name}{whose} dropped {number} frame{'s' * (number > 1)} under addresses that are not the "
                f"pod's: {what}"
            )
    return lines
