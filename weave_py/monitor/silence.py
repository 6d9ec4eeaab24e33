"""Finds the peers that have fallen silent as a whole, such as a laptop that has gone to sleep. Sans-IO.

The topology keeps such a peer until its connections time out. Its neighbours know much earlier that nothing is answered
on their links to it, and each publishes that as a field.
"""

from collections import deque
from collections.abc import Callable

from mesh.base.names import PeerName, format_peer_name
from mesh.topology.peers import Topology
from weave_py.monitor.wire import Fields


def format_stalled_key(peer: PeerName) -> str:
    """The key of the field by which a node reports that its link to a peer answers neither UDP nor TCP."""
    return f"stalled:{format_peer_name(peer)}"


def find_silent_peers(topology: Topology, read_fields: Callable[[PeerName], Fields]) -> set[PeerName]:
    """The peers to which every path has a stalled link.

    There are none if this host reaches nobody, since its own uplink may be what has failed. The search ends once all
    peers are reached, so in a healthy full mesh it decodes no other node's state.
    """
    unreached = set(topology.names()) - {topology.ourself.name}
    others, queue = len(unreached), deque([topology.ourself.name])
    while queue and unreached:
        entry = topology.get(queue.popleft())
        if entry is not None and (linked := entry.links.keys() & unreached):
            fields = read_fields(entry.name)
            answering = [peer for peer in linked if format_stalled_key(peer) not in fields]
            unreached.difference_update(answering)
            queue.extend(answering)
    return unreached if len(unreached) < others else set()
