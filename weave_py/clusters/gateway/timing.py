"""The gateway's intervals. Together they let traffic resume within 10 s after the active gateway has died."""

from typing import NamedTuple

from mesh.base.timers import Backoff
from mesh.base.timing import Timing as MeshTiming


class Timing(NamedTuple):
    """All values are in seconds."""

    # A standby takes over once it has seen no renewal for this long, while the API server was answering.
    lease_duration: int = 3
    # The limit for one request about the Lease, and the pause after a failed one.
    lease_timeout: float = 2.0
    lease_retry: float = 0.25
    # The interval of heartbeats on each link, and the silence after which the link is closed. The end that dials waits
    # for one more interval, so that the other end has room for its new connection.
    link_heartbeat: float = 0.5
    link_silence: float = 2.5
    # The pause after a failed write of an EndpointSlice or of the Deployment.
    write_retry: Backoff = Backoff(0.25, 10.0)


TIMING = Timing()
# For a few seconds after a failure, a node port still leads to the dead or frozen gateway. An attempt that got there
# stays with it, so attempts are short and frequent.
MESH_TIMING = MeshTiming(
    dial_timeout=1.2,
    header_timeout=1.5,
    handshake_timeout=5.0,
    retry=Backoff(0.25, 5.0, 1.5, jitter=(0.5, 1.5)),
    retry_silent_min=0.25,
)
