"""Every interval, timeout and backoff of the mesh, with its reason. All times are in seconds."""

from typing import NamedTuple

from mesh.base.timers import Backoff, ScaledWait


class Timing(NamedTuple):
    """The mesh's intervals. Waits that routes depend on must stay short, so they stop growing at 400 peers."""

    # --- TCP ---
    # The kernel retransmits a SYN after 1 and 3 s, and then only after 7 s, so a new attempt is quicker.
    dial_timeout: float = 3.5
    # A busy router sees that timeout before a connect that completed in time, so it checks again after this wait.
    dial_recheck: float = 0.01
    # An attempt that has reported no outcome by then has failed. This includes its wait for a free descriptor.
    attempt_timeout: float = 30.0
    # The head start of a name's address before the next one is dialled (RFC 8305, section 5).
    next_address_delay: float = 0.25
    resolve_timeout: float = 10.0
    # The pause after a failed accept, and the minimum time between two log lines about such failures.
    accept_retry: float = 0.05
    accept_log_interval: float = 60.0
    # The idle time before a keep-alive probe. The dialer must notice soon that a rebooted peer has lost the stream.
    keepalive_idle_outbound: int = 3
    # The idle time for the acceptor, and for a dormant link through NAT, whose probes reveal a reboot.
    keepalive_idle_relaxed: int = 15
    keepalive_interval: int = 1
    # The kernel ends a stream after this time without an acknowledgement.
    keepalive_timeout: float = 90.0
    # This limit applies instead to a dialled stream until its link is established. Only then does failure detection
    # redial it.
    setup_timeout: float = 5.0
    # The cap on TCP's retransmission backoff, so that a stream resumes soon after an outage.
    max_retransmit: float = 1.0
    # The wait after an address change on the host, so that an address that is replaced at once ends no connection.
    address_settle: float = 0.25

    # --- one connection ---
    # The time limits for the peer's protocol header, and for the rest of the handshake.
    header_timeout: float = 10.0
    handshake_timeout: float = 60.0
    # How long the dialer waits for the acceptor's first message, if its own depends on that.
    dialer_wait: float = 0.5
    # With several passwords it waits only as long as a peer with one password needs: this, and three round trips.
    dialer_short_wait: float = 0.05
    # The wait between refusing a peer and resetting its connection, so that it can read the reason.
    refusal_delay: float = 0.1
    # How long a link stays open after the peer's goodbye, for the frames in flight in both directions.
    goodbye_linger: float = 0.03
    # How long a stopping router waits for its peers to close their links.
    goodbye_timeout: float = 0.2
    # The interval of heartbeats and digests, and the silence after which a connection is closed.
    heartbeat: float = 30.0
    read_timeout: float = 60.0
    # How long a link gets no offer of slow heartbeats after it has missed heartbeats or probes with them. A firewall
    # repeats that each time, while a passing outage should not cost for hours.
    slow_heartbeat_hold: Backoff = Backoff(600.0, 6 * 3600.0, 6.0)
    # The age at which a session key is replaced (rekeying). It is checked at each heartbeat.
    key_lifetime: float = 3600.0

    # --- dialling ---
    # Changes are batched for this long before targets are evaluated.
    evaluation_delay: ScaledWait = ScaledWait(0.1, 0.005, 2.1)
    # The minimum time between two searches for addresses, each of which reads all entries.
    search_interval: ScaledWait = ScaledWait(0.0, 0.005)
    # Of two routers that learn of each other by gossip, one dials, and the other waits this long for it.
    inbound_wait: ScaledWait = ScaledWait(1.5, 0.1)
    # Targets that are due within this time are dialled together.
    dial_window: float = 0.25
    # With `--mesh-degree`: the time without new peers after which a direct peer that no relay reaches is dialled.
    discovery_wait: float = 2.0
    # How long to remember a connection that the peer may still hold, and to redial it if this host lost its address.
    lost_connection_memory: float = 600.0
    # How long a peer that a relay reaches is redialled at an address that does not answer.
    redial_grace: float = 10.0
    # How long an absent peer is dialled where it was connected before: a site may be switched off for a holiday.
    peer_memory: float = 30 * 24 * 3600.0
    # The pause between the first attempts at two such addresses, and the longest mean pause between attempts at one.
    remembered_spacing: float = 0.5
    retry_remembered_max: float = 30.0
    # The backoff for a peer that answers and refuses. For a silent address it only spaces the log lines.
    retry: Backoff = Backoff(2.0, 360.0, 1.5, jitter=(0.5, 1.5))
    # A connection that lived this long resets the backoff: it is retried at once when it ends.
    retry_reset: float = 5.0
    # The mean time between attempts at a silent address is this share of the silence so far, within these bounds. An
    # attempt is a few small packets, and all silent addresses together are dialled at most once per `retry_spacing`.
    retry_silent_share: float = 1 / 150
    retry_silent_min: float = 1.0
    retry_silent_max: float = 5.0
    retry_spacing: float = 0.05
    # How long a connected peer has to answer when another router arrives under its name.
    incumbent_timeout: float = 2.0
    # How long a cloned host may stay connected under its original's name after a notice, while its router stops.
    rename_timeout: float = 15.0
    # A name collision counts as resolved after this time without a recurrence. It exceeds the longest retry delay.
    collision_memory: float = 720.0

    # --- links on demand, in a sparse mesh ---
    # The interval at which the data paths' reports of relayed frames are read, and at which due peers are dialled.
    demand_poll: float = 0.125
    demand_round: float = 0.02
    # How long the router with the higher name waits for the other end of a flow to dial.
    demand_wait: float = 0.3
    # How long a report counts. The kernel repeats it every 1,024 ticks of its clock, so within 10.24 s.
    demand_memory: float = 15.0
    # How long a router that was given most peers waits for a further one to join by itself.
    new_peer_wait: float = 20.0
    # An unlisted link is given up after this time without frames, and closed once both ends' tables have followed.
    unlisted_idle: float = 600.0
    unlisted_linger: float = 2.0

    # --- topology and gossip ---
    # How often a router gossips its full state. It counts from its own start, so that routers do not all send at once.
    periodic_gossip: float = 30.0
    # Link changes are batched for this long: a joining node causes many, and every announcement reaches all peers.
    announce_delay: ScaledWait = ScaledWait(0.05, 0.01, 1.0)
    # Multiples of that delay: the longest wait while links keep changing, and the waits of relayed and early entries.
    max_announce_factor: float = 10.0
    relay_factor: float = 0.25
    early_entry_factor: float = 0.1
    # The time without a topology change, beyond that delay, after which digests verify convergence.
    verify_delay: float = 1.5
    # Changes are batched for this long before routes are recalculated.
    route_delay: ScaledWait = ScaledWait(0.1, 0.005, 2.1)
    # The batching delay after a quiet second: containers have no connectivity until routes follow a replaced router.
    prompt_delay: float = 0.01
    # The wait after an update before unreachable peers are removed.
    removal_delay: float = 1.0
    # How long a peer that has left the topology counts as restarting, even if the kernel does not forward to it.
    # Frames wait for it no longer than this.
    restart_grace: float = 10.0
    # How long to keep a new peer that no link leads to, since the entries that list its links may come later.
    unlinked_peer_grace: float = 5.0
    # How long to wait for an entry from one neighbour before requesting it from another.
    request_timeout: float = 1.0
    # How long a removed peer's last entry is refused, since slower neighbours still send it.
    tombstone_lifetime: float = 10.0
    # How long duplicates of a message on an unknown channel are dropped.
    surrogate_memory: float = 30.0

    # --- failure detection (`mesh.failover.detector`) ---
    # The interval at which links in use are examined, and unanswered probes are repeated.
    probe_tick: float = 0.2
    # The interval of probes that measure a working link in use, or test a silent one.
    probe_sample: float = 1.0
    # How long after its last frame a link to Weave Net is still probed.
    probe_linger: float = 1.0
    # How long a probe is overdue before its link is suspected, and before it is silent. Both lie between two ticks.
    suspicion: float = 0.21
    silence: float = 0.61
    # How long a silent path must reply before it is used again. That grows with failures which follow each other
    # within the memory.
    recovery: Backoff = Backoff(1.0, 30.0)
    failure_memory: float = 60.0
    # After this time, which exceeds all hold times, a silent path that is on hold returns by its heartbeats alone.
    silence_handover: float = 75.0
    # The pauses between echoes while a link is silent, and how long one that came through a relay permits a withdrawal.
    echo_rounds: Backoff = Backoff(1.0, 4.0)
    relay_confirmation: float = 2.0
    # How much longer than `silence` a reply may wait in a full queue. Before that, a link is not dialled again,
    # and is declared silent only if an echo has returned.
    queue_allowance: float = 1.7
    # How long a probe to a relay in use is overdue before another way replaces it. It outlasts a queue of 2 s.
    relay_silence: float = 2.03
    # How long a link that was listed again for want of another route stays so, if relayed echoes cannot reach its peer.
    relisting_hold: float = 10.0
    # The pauses between the broadcasts of a withdrawal. Weave Net relays it only once it has new routes.
    withdrawal_pauses: tuple[float, ...] = (0.15, 0.35, 1.0)
    # A relay waits this long after a withdrawal before it sends its state to the peers that lost gossip on that link.
    repair_delay: float = 0.3
    # The interval of probes on idle links that lead out through NAT. A dormant link gets every second one.
    nat_probe: float = 2.0
    # A link is dormant after this time without frames.
    dormancy: float = 60.0
    # On a sleeping link (`mesh.failover.sleep`): the interval of heartbeats and digests, and that of the dialer's
    # heartbeats on TCP, which keep the gateway's mapping. Both are multiples of `heartbeat`.
    sleep_heartbeat: float = 600.0
    sleep_tcp_heartbeat: float = 120.0
    # Keep-alives can be forged, so a sleeping connection is still closed after this silence.
    sleep_read_timeout: float = 1200.0
    # How long an interval of keep-alives that has failed is not tried again.
    sleep_limit_memory: float = 6 * 3600.0
    # A link is probed if TCP has not acknowledged gossip after this time.
    gossip_check: float = 0.5

    # --- overload ---
    # How long the setup times of links are remembered, and the setup time that round trips alone explain.
    congestion_memory: float = 15.0
    normal_setup: float = 0.2
    # The limit for postponing work. It grows with the mesh, as the cost of an announcement does.
    max_congestion_delay: ScaledWait = ScaledWait(0.0, 0.1, 10.0)

    # --- replication ---
    # The time in which a broadcast or a topology change normally reaches all routers.
    convergence_time: ScaledWait = ScaledWait(0.5, 0.03, 12.5)
    # The wait before a digest after a repair, so that the messages of one response cause only one.
    digest_delay: float = 0.1
    # How long a notice keeps the mesh mixed: three heartbeats and a margin.
    mixed_lifetime: float = 100.0
    # In a sparse mesh (`mesh.gossip.repair`): the interval at which a router polls one neighbour for recent versions.
    repair_poll: float = 1.0
    # The ages between which a version is recent. The first exceeds the time that a broadcast takes.
    repair_settle: float = 0.5
    repair_memory: float = 8.0
    # Repaired versions are batched for this long before they are announced.
    repair_batch: float = 0.2
    # The routers of a sparse mesh broadcast their updates together, at multiples of this interval in the time of day.
    update_tick: float = 0.25


TIMING = Timing()
