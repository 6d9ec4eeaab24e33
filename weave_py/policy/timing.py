"""The intervals and timeouts of weave-npc."""

from typing import NamedTuple

from mesh.base.timers import Backoff


class Timing(NamedTuple):
    """The intervals and timeouts, in seconds."""

    # The backoff after the kernel refused the whole table. A failed write of the admitted pods waits for the maximum.
    commit_retry: Backoff = Backoff(1.0, 60.0)
    # The audit waits this long after another program's edit, since more edits usually follow.
    audit_debounce: float = 0.2
    # A starting pod waits this long for its rules, and fetching the pod may take part of that time.
    admit_timeout: float = 5.0
    pod_fetch_timeout: float = 3.0
    # A watch that a starting pod waits for is replaced after this much silence.
    watch_stalled_after: float = 5.0
    # Another node's pod keeps its permissions this long after the end of its Pod: ten default grace periods.
    linger_limit: float = 300.0
    # This limit applies instead while its node has not confirmed that the sandbox still runs.
    unconfirmed_linger_limit: float = 10.0
    # The interval between two reviews of the connections of pods that have started or ended.
    review_round: float = 30.0
    # By this time after the end of a sandbox, its conntrack entries should have been deleted.
    release_review_delay: float = 90.0
    # After this long without its router, weave-npc asks the other nodes to list their pods in their Nodes.
    router_absent_after: float = 10.0
    # By this time after a router has left or started, its node has either announced that or got the mesh's
    # publications.
    mesh_settles_after: float = 15.0
    # A node's descriptions of its pods are outdated once their watch has been interrupted for this long.
    outdated_after: float = 10.0
    # After an outage of the API server, the other nodes need this long for their backoff, and to sign again.
    outage_settles_after: float = 45.0
    # A large cluster's watch of all pods ends after it has been needless for this long. It resumes after too many
    # nodes have been silent for this long, by which time Kubernetes has marked those that have failed.
    full_watch_delay: float = 60.0
    # Each node delays that by a random part of this time for each node, or all would list all pods at once.
    full_watch_spread: float = 0.05
    # A client of the control socket has this long to send its request, and to read a response.
    client_timeout: float = 300.0
    # A failing watch makes weave-npc unready after this much silence, which is checked at the interval below.
    api_unreachable_after: float = 60.0
    api_check_interval: float = 5.0
    # The interval between two searches for the definition of a foreign kind of policy. Most clusters never have one.
    foreign_discovery_interval: float = 60.0
    # A learner that does not respond to a request is killed. The first request includes the start of its interpreter.
    learner_request_timeout: float = 20.0
    learner_retry: Backoff = Backoff(0.1, 30.0)
    # The interval of expiring learned addresses. Each time may dump the conntrack table, and reads the DNS Services.
    name_expiry_interval: float = 60.0
    dns_service_timeout: float = 10.0
    # `explain` lists the Services for each address family, and must answer before its client gives up.
    service_list_timeout: float = 10.0


TIMING = Timing()
