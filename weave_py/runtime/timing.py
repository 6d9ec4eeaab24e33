"""The intervals, timeouts and backoffs of the daemon and its components."""

from typing import NamedTuple

from mesh.base.timers import Backoff


class Timing(NamedTuple):
    """All times are in seconds."""

    # --- supervision ---
    task_restart: Backoff = Backoff(0.5, 30.0)
    task_max_restarts: int = 7  # in a row, which takes a minute; a shorter fault does not stop the router
    task_stable_after: float = 60.0  # a task that ran this long had recovered, so its backoff begins anew
    task_problem_memory: float = 3600.0  # `weave doctor` reports a restarted task this long
    task_cancel_timeout: float = 0.2  # short, because a replacing router waits meanwhile
    unready_before_exit: float = 10.0  # lets a readiness probe see the reason

    # --- start and stop ---
    startup_deferral: float = 0.3  # work that can wait does so: containers are cut off until there are connections
    cleanup_deferral: float = 0.5  # the same for removing what the previous router left
    takeover_timeout: float = 60.0  # for the previous router to exit, and for weave-npc to write its rules
    takeover_poll: float = 0.005  # for the previous router's lock and port; it adds to the outage
    port_release_timeout: float = 1.0
    old_rules_retry: float = 1.0  # between attempts to remove Weave Net's packet rules
    component_stop_timeout: float = 12.0  # then the next component stops; `weave stop` waits for 15 s
    http_stop_timeout: float = 2.0
    cni_stop_timeout: float = 5.0

    # --- mesh ---
    resolve_retry: Backoff = Backoff(5.0, 60.0)  # for the names of direct peers
    resolve_again: float = 5.0  # for the name of a direct peer that does not answer
    store_retry: float = 5.0  # for the list of direct peers
    min_clock_step: float = 2.0  # a smaller change of the wall clock counts as drift

    # --- bridge and packet rules ---
    bridge_batch: float = 0.02  # notifications are collected for this long, about the time of one attach
    bridge_check: float = 10.0  # the longest wait after a notification that reports no damage
    bridge_repair_retry: float = 0.7
    bridge_settle: float = 0.3  # other programs often make several changes in a row
    rules_check: float = 10.0
    legacy_rules_poll: float = 1.0  # legacy iptables announces no changes
    rules_check_pause: float = 0.5  # rate limit, for programs that add many addresses
    tunnel_guard_linger: float = 120.0  # a former peer notices within 60 s, and then accepts our frames for 30 s more
    tunnel_link_linger: float = 30.0  # a former link must close well before the peer's guard of it ends

    # --- containers ---
    container_scan: float = 10.0
    ring_poll_waiting: float = 0.5  # while something waits for the address ring
    ring_poll: float = 2.0
    gateway_timeout: float = 60.0  # for allocating the host's own address, the gateway of pods
    after_cni_response: float = 0.01  # by then the response has been sent, and the runtime no longer waits
    npc_response_timeout: float = 7.0  # weave-npc itself gives up after five
    # How long an ADD waits for the rules that are written ahead of time.
    npc_announcement_timeout: float = 1.0
    npc_start_timeout: float = 20.0
    npc_retry: float = 0.2
    docker_port_grace: float = 5.0  # the engine may be about to move a previous router's veth into its container

    # --- address bindings and anti-spoofing ---
    binding_settle: float = 0.1  # a container's start causes dozens of notifications, and its runtime waits meanwhile
    binding_retry: float = 5.0  # after an error, and between probes of unanswered or duplicate addresses
    local_probe_timeout: float = 0.05  # for answers from this host's containers
    network_probe_timeout: float = 0.3  # for answers from the whole network
    move_window: float = 60.0  # after this, containers' neighbour entries have expired (`linux.sysctl`)
    announcement_interval: float = 3.0  # between the gratuitous ARPs for an address that moved
    duplicate_after: float = 15.0  # a younger duplicate may be a move
    fdb_memory: float = 330.0  # a bridge remembers a MAC address for 300 s after its last frame
    pod_startup: float = 30.0  # after ADD, a chained plugin may change the pod's MAC address for this long
    pod_startup_missed: float = 600.0  # for a younger pod, the previous router may have missed that change
    bindings_overdue: float = 60.0  # a router that has been reachable for this long without sending bindings has none
    bindings_converge: float = 4.0  # a starting router has received the mesh's bindings by then

    # --- released addresses ---
    vacancy: float = 600.0  # a router that returns within this time still deletes their conntrack entries
    vacancy_check: float = 60.0  # between expiries, each of which makes every host dump its conntrack table

    # --- flow cache ---
    flow_cache_settle: float = 0.1  # a container's start causes dozens of notifications; also a rate limit
    br_netfilter_poll: float = 1.0  # while TCP is cached only because conntrack does not see the bridge
    binding_retention: float = 20.0  # longer than a kernel accepts directly routed packets without its router
    observer_poll: float = 1.0  # the kernel reports no new capture, which must see all packets after 2 s
    idle_connection: float = 120.0  # then the flow cache asks whether conntrack still has the connection

    # --- DNS ---
    dns_retry: float = 10.0  # after an error of the host
    dns_scope_refresh: float = 5.0  # the host is not notified when an address changes inside a container
    dns_scope_timeout: float = 1.0  # after this, a query is answered from the previous scan
    dns_internal_check: float = 5.0
    dns_engine_timeout: float = 0.5  # Docker's API does not answer while the engine restarts its containers

    # --- heap ---
    heap_trim: int = 60
    heap_trim_busy: int = 5  # after a busy minute, since each gossip of a large table leaves holes

    # --- Kubernetes ---
    kube_api_timeout: float = 120.0  # at the start, for all attempts of a node without a ring
    kube_api_timeout_with_ring: float = 2.0  # for the only attempt of a node with a ring
    kube_old_pod_timeout: float = 120.0  # the cluster gives the old pod half a minute
    kube_expose_retry: float = 5.0
    kube_waiting_pods: float = 10.0  # between two checks for pods that wait for an address
    kube_password_round: Backoff = Backoff(1.0, 15.0)  # between two queries whether all peers have a new password
    kube_password_query: float = 3.0  # for their responses; Weave Net sends none
    kube_password_poll: float = 0.05


TIMING = Timing()
