"""The intervals, timeouts and backoffs of the Docker plugin and of the container watcher."""

from typing import NamedTuple

from mesh.base.timers import Backoff


class Timing(NamedTuple):
    """The plugin's intervals and timeouts, in seconds."""

    ipam_timeout: float = 20.0  # the engine has no timeout, so `docker run` and `docker network create` wait this long
    pending_address: float = 5.0  # from RequestAddress to CreateEndpoint, which a killed engine never sends
    endpoint_poll: float = 0.05  # for the engine to create an endpoint
    sandbox_poll: Backoff = Backoff(0.05, 1.0, factor=1.02)  # for the engine to move an endpoint into its container
    abandon_after: float = 120.0  # the longest time from CreateEndpoint until the engine lists the endpoint

    recreate_delay: float = 5.0  # lets an operator who removed the network `weave` create it with other options
    network_retry: float = 30.0  # after the engine refused the network, and while another host has a reserved address
    foreign_poll: float = 5.0  # for the endpoints of other network drivers; well below IPAM's delay of a release
    prefix_poll: float = 0.5  # for the IPv6 prefix, while the network lacks it

    reconnect: Backoff = Backoff(1.0, 4.0)  # short, because a restarted engine's containers have no names meanwhile
    job_retry: Backoff = Backoff(1.0, 4.0, factor=4.0)  # after the engine or IPAM refused a request


TIMING = Timing()
