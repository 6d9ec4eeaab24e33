"""The gateway's intervals. Together they let traffic resume within 10 s after the active gateway has died."""

from typing import NamedTuple

from mesh.base.timers import Backoff
from mesh.base.timing import Timing as MeshTiming


class Timing(NamedTuple):
    """All values are in seconds."""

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
