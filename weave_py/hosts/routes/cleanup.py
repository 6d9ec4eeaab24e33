"""Removes the routes through the mesh and the block of an exit, when this host leaves or returns to Weave Net."""

from weave_py.hosts.routes.exit_file import write_exits
from weave_py.hosts.routes.forwarding import release_forwarding
from weave_py.hosts.routes.host_view import read_host_view
from weave_py.hosts.routes.packet_rules import write_packet_rules
from weave_py.hosts.routes.table import write_routes, write_rules
from weave_py.shared.runtime.hooks import HAND_BACK, RESET


def remove_routes() -> tuple[bool, ...]:
    """Remove all that a user of routes has, and return which parts existed. Raises HostError."""
    write_exits(None)
    return write_rules(None), write_routes({}, 0, None) > 0, write_packet_rules(None)


@HAND_BACK.register
@RESET.register
def reset(bridge: str) -> list[str]:
    changes = (*remove_routes(), release_forwarding(bridge, read_host_view(bridge)))
    return ["routes through the mesh"] if any(changes) else []
