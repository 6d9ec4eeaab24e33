"""Runs the scenarios of a round on one testbed, each in a thread, and phase by phase so that they wait together.

1. The conditions that hold from the start are applied, and the flows open.
2. One flow after the other proves that the cache carries it, unless something forbids that.
3. The conditions change while the flows go on.
4. Each flow sends a burst, which is observed in its containers, at the switch, and by filters, rules and captures.
5. Each flow takes its steps, and closes.
6. The pools, which have been open since the first phase, prove that they stay cached in a pause, and meet their event.
"""

import contextlib
import itertools
import os
import re
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from lab.differential import kernel, pools
from lab.differential.conditions import BLOCKS, LIMIT_BURST, LIMIT_PER_S, Scope, Time, Trait
from lab.differential.connections import TcpFlow
from lab.differential.flows import BURST, LEASE_S, LONG_LEASE_S, Flow, Record, UdpFlow
from lab.differential.packets import SLEEVE_PORT, SYN, VXLAN_PORT, Capture, Sighting, encode_tcp
from lab.differential.scenarios import Action, Placement, PoolEvent, Scenario, Step
from lab.differential.testbed import SWITCH_PORTS, TIMEOUT_S, Testbed, execute, make_underlay_mac
from lab.net import LabError
from lab.router import socket_in, wait_until

# The beginnings of the subjects that a bypassed filter, a bypassed counter and direct routing change.
BURST_SUBJECT, COUNTER_SUBJECT, ENCAPSULATION_SUBJECT = "burst", "the rule has counted", "encapsulation"
# The time within which a router must follow a change: a lease, or the notice of a capture.
_REACTION_S = 2.0
# Direct routing gives way to VXLAN within 3 s of a change of the underlay.
_FALLBACK_S = 3.25
# Conntrack takes a UDP flow for a stream once it has seen a packet after 2 s, and the cache may hide a lease of them.
_STREAM_S = 3.6
_TICK_S = 0.1
_PROOF_MESSAGES, _POOL_ATTEMPTS = 32, 4
_RETRIES, _RETRY_S = 40, 0.25
_SERIES = {True: "from-client", False: "from-server"}


@dataclass(slots=True)
class Outcome:
    """What a scenario has shown in one variant. `problems` count whatever the reference has shown.

    `exempt` has the beginnings of the subjects that may differ.
    `cached` is whether the proof was due and has succeeded.
    """

    seed: int
    record: Record
    problems: list[str] = field(default_factory=list)
    exempt: tuple[str, ...] = ()
    cached: bool = False
    direct: bool = False


class _Site:
    """A condition in its place. `flow` is the one that it is for, or any if it is that of the round."""

    def __init__(self, placement: Placement, flow: Flow, *, shared: bool) -> None:
        self.placement, self.flow, self.shared = placement, flow, shared
        self.traits = placement.condition.traits
        self.container = flow.client if placement.at_client else flow.server
        self.host = 2 - placement.at_client if shared else self.container.host
        testbed, is_ipv4 = flow.testbed, flow.scenario.version == 4
        namespaces = {Scope.SWITCH: testbed.underlay.switch, Scope.CONTAINER: self.container.namespace}
        self.namespace = namespaces.get(placement.condition.scope, testbed.hosts[self.host].namespace)
        self.fields = {
            "own": testbed.hosts[self.host].address,
            "peer": testbed.hosts[3 - self.host].address,
            "switch": testbed.underlay.switch,
            "switch_port": f"p{self.host}",
            "gateway": f"10.98.0.{3 - self.host}",
            "port": self.container.port,
            "server": flow.endpoint[0],
            "ip": "ip" if is_ipv4 else "ip6",
            "iptables": "iptables" if is_ipv4 else "ip6tables",
            "audit": "audit" if shared else f"audit{flow.scenario.slot}",
        }
        self.captures: list[Capture] = []
        self.is_active = False
        self.failure = ""

    def switch(self, active: bool) -> None:
        condition = self.placement.condition
        self.is_active = active
        variant = self.flow.testbed.variant
        unmet = {Trait.EXPECTS_VXLAN: variant.routes_directly, Trait.EXPECTS_NO_GRO: variant.over_sleeve}
        applies = not any(map(unmet.get, self.traits))
        for line in condition.add if active else condition.remove:
            if applies or line == "restart":
                self._execute(line.format(**self.fields))

    def _execute(self, line: str) -> None:
        match line.split():
            case ["xdp", mode, state]:
                kernel.set_xdp(self.namespace, mode, state == "on")
            case ["capture", "nothing"]:
                while self.captures:
                    self.captures.pop().close()
            case ["capture", place]:
                interfaces = ["weave"] if place == "bridge" else self.flow.testbed.list_ports(self.host)
                self.captures = [Capture(self.namespace, name, promiscuous=True) for name in interfaces]
            case ["restart"]:
                self.flow.testbed.restart_router(self.host)
            case _:
                try:
                    execute(self.namespace, line)
                except LabError as error:
                    self.failure = self.failure or f"'{line}' failed: {str(error).partition(': ')[2]}"

    def clean(self) -> None:
        if self.is_active and Trait.SPOILS_HOSTS not in self.traits:
            self.switch(False)
        for line in self.placement.condition.clean:
            execute(self.namespace, line.format(**self.fields), check=False)

    def forbids_cache(self, flow: Flow) -> bool:
        is_local = self.placement.condition.scope in (Scope.PORT, Scope.CONTAINER)
        return self.is_active and Trait.FORBIDS_CACHE in self.traits and (flow is self.flow or not is_local)

    def read_counter(self) -> int:
        """Return the packets that the rule has counted."""
        program, _, arguments = self.placement.condition.add[0].format(**self.fields).partition(" ")
        if program == "nft":
            table = arguments.split(";")[0].removeprefix("'add ")
            return int(re.findall(r"packets (\d+)", execute(self.namespace, f"nft list {table}"))[0])
        return int(
            execute(self.namespace, f"{program} -w -t mangle -nvxL {self.fields['audit']}").splitlines()[2].split()[0]
        )


class Round:
    """Raises LabError if the testbed does not become ready."""

    def __init__(self, testbed: Testbed, scenarios: Sequence[Scenario], magic: Sequence[bytes]) -> None:
        self._testbed = testbed
        self._flows: list[Flow] = [(TcpFlow if each.tcp else UdpFlow)(each, testbed, magic) for each in scenarios]
        self._brief = {flow: TcpFlow(flow.scenario, testbed, magic, 1) for flow in self._flows if flow.scenario.brief}
        self._pools: dict[Flow, pools.Pool] = {
            flow: pools.Pool(flow) for flow in self._flows if flow.scenario.pool and isinstance(flow, TcpFlow)
        }
        self._outcomes = {flow: Outcome(flow.scenario.seed, flow.record) for flow in self._flows}
        self._patience = _RETRIES
        self._doctors: dict[int, str] = {}
        self._broken: set[Flow] = set()
        self._sites = [_Site(flow.scenario.own, flow, shared=False) for flow in self._flows if flow.scenario.own]
        if shared := scenarios[0].shared:
            self._sites.append(_Site(shared, self._flows[0], shared=True))
        # Packets that different CPUs carry can overtake each other on any path.
        cpus = sorted(os.sched_getaffinity(0))
        cpu = {cpus[hash((testbed.variant.name, scenarios[0].lane)) % len(cpus)]}
        self._threads = ThreadPoolExecutor(len(scenarios), initializer=os.sched_setaffinity, initargs=(0, cpu))

    def run(self) -> list[Outcome]:
        with self._threads, contextlib.ExitStack() as cleanup:
            for resource in (*self._flows, *self._brief.values()):
                cleanup.callback(resource.close)
            for site in self._sites:
                cleanup.callback(site.clean)
            self._await_fast_paths()
            self._testbed.announce_addresses()
            self._write_rules()
            self._switch_sites({site: True for site in self._sites if site.placement.holds(False)})
            self._run_phase("opening", lambda flow: flow.open())
            self._run_phase("opening the pool", lambda flow: self._pools[flow].open(), self._pools)
            stream_time = time.monotonic() + _STREAM_S
            self._prove_cache(self._flows)
            with self._keep_flowing():
                changed = (site for site in self._sites if site.placement.time is not Time.ALWAYS)
                self._switch_sites({site: not site.is_active for site in changed})
                if not all(flow.scenario.tcp for flow in self._flows):
                    time.sleep(max(0, stream_time - time.monotonic()))
            self._observe_bursts()
            for flow, outcome in self._outcomes.items():
                outcome.exempt += tuple(self._exempt_rules(flow))
            # A TCP connection that has begun on the full path may stay there.
            self._prove_cache(flow for flow in self._flows if not (flow.scenario.tcp or self._outcomes[flow].cached))
            self._run_phase("steps", self._take_steps)
            self._exercise_pools()
            # A router may have changed the sysctl since its doctor was asked, because of a new rule.
            self._doctors.clear()
            for flow, outcome in self._outcomes.items():
                outcome.exempt += tuple(self._exempt_strays(flow))
        for flow, outcome in self._outcomes.items():
            outcome.problems += [site.failure for site in self._list_sites(flow) if site.failure]
        return list(self._outcomes.values())

    def _list_sites(self, flow: Flow) -> list[_Site]:
        return [site for site in self._sites if site.shared or site.flow is flow]

    def _find_site(self, flow: Flow, *traits: Trait) -> _Site | None:
        """Return a condition with one of these traits that now applies to a flow."""
        return next(
            (site for site in self._list_sites(flow) if site.is_active and set(traits) & set(site.traits)), None
        )

    def _attempt(self, phase: str, work: Callable[[Flow], None], flow: Flow) -> None:
        """Run a phase of a flow unless an earlier one has failed. A phase may name its parts in a note."""
        try:
            if flow not in self._broken:
                work(flow)
        except OSError as error:
            self._broken.add(flow)
            self._outcomes[flow].problems.append(f"{getattr(error, '__notes__', [phase])[0]}: {error}")

    def _run_phase(self, phase: str, work: Callable[[Flow], None], flows: Iterable[Flow] | None = None) -> None:
        list(self._threads.map(lambda flow: self._attempt(phase, work, flow), self._flows if flows is None else flows))

    def _caches_tcp(self) -> bool:
        """`auto` does not change the sysctls that TCP needs under conntrack."""
        return self._testbed.variant.flow_cache == "on" or not self._flows[0].scenario.br_netfilter

    def _await_fast_paths(self) -> None:
        testbed = self._testbed
        testbed.await_links(direct=testbed.variant.routes_directly)
        if testbed.variant.flow_cache == "off":
            return
        protocols = {"udp", "tcp"} if self._caches_tcp() else {"udp"}

        def is_ready(host: int) -> bool:
            cache = testbed.describe_cache(host)
            ports = set(testbed.list_ports(host))
            return protocols <= set(cache["Protocols"]) and ports <= set(cache.get("Ports", ()))

        wait_until("the flow caches serve all ports", lambda: is_ready(1) and is_ready(2), TIMEOUT_S)

    def _write_rules(self) -> None:
        flows = (*self._flows, *self._brief.values())
        flush = "".join(f"flush chain inet cluster {chain}\n" for chain in ("services", "masquerading", "marks"))
        for host, format_rules in ((1, Flow.format_nat_rules), (2, Flow.format_mark_rule)):
            execute(self._testbed.hosts[host].namespace, "nft -f -", stdin=flush + "".join(map(format_rules, flows)))

    def _switch_sites(self, changes: dict[_Site, bool]) -> None:
        for site, active in changes.items():
            site.switch(active)
        if self._testbed.variant.routes_directly and any(site.shared for site in changes):
            self._testbed.pause(_FALLBACK_S)
        elif changes:
            self._testbed.pause(_REACTION_S)

    @contextlib.contextmanager
    def _keep_flowing(self) -> Iterator[None]:
        done = threading.Event()

        def tick(flow: Flow) -> None:
            while not done.wait(_TICK_S):
                flow.tick()

        phase = "during the change"
        running = [self._threads.submit(self._attempt, phase, tick, flow) for flow in self._flows]
        try:
            yield
        finally:
            done.set()
            for future in running:
                future.result()

    # --- the proof that the cache carries a flow ---

    def _prove_cache(self, flows: Iterable[Flow]) -> None:
        """The routers count hits for the whole host, so only one flow sends at a time."""
        for flow in flows:
            scenario = flow.scenario
            is_routed = scenario.dnat and not scenario.br_netfilter
            is_enabled = self._testbed.variant.flow_cache != "off" and (self._caches_tcp() or not scenario.tcp)
            if is_enabled and not is_routed and not any(site.forbids_cache(flow) for site in self._sites):
                self._run_phase("the proof that the cache carries the flow", self._await_hits, [flow])

    def _await_hits(self, flow: Flow) -> None:
        hosts = sorted({1, flow.server.host})
        total = _PROOF_MESSAGES * len(flow.directions)
        while True:
            before = [self._testbed.count_hits(host) for host in hosts]
            self._send_proof(flow)
            hits = [self._testbed.count_hits(host) - first for host, first in zip(hosts, before, strict=True)]
            # Acknowledgements are hits too, and each host sees as many.
            if min(hits) >= 0.75 * max(total, *hits):
                self._outcomes[flow].cached = True
                return
            # All flows have waited for the same routers, so one that has used up the patience ends it for the others.
            self._patience -= 1
            if self._patience < 0:
                self._patience = 1
                problem = f"nothing forbids the cache, but it has {hits} hits for {total} messages"
                self._outcomes[flow].problems.append(problem)
                return
            self._testbed.pause(_RETRY_S)

    def _send_proof(self, flow: Flow) -> None:
        messages = flow.make_messages("proof", [40] * _PROOF_MESSAGES)
        # Sleeve coalesces a series into one packet, which is one hit.
        singly = flow.scenario.forged_syns or self._testbed.variant.over_sleeve
        for by_client in flow.directions:
            for series in [[message] for message in messages] if singly else [messages]:
                if flow.scenario.forged_syns:
                    self._send_forged_syn(flow)
                flow.send_series(by_client, series)

    def _send_forged_syn(self, flow: Flow) -> None:
        """Send host 2 a SYN of the flow from an unknown MAC address."""
        kind = b"\x08\0" if flow.scenario.version == 4 else b"\x86\xdd"
        frame = (
            make_underlay_mac(2) + make_underlay_mac(9) + kind + encode_tcp(flow.source, flow.target, SYN, 1, 0, b"")
        )
        with socket_in(self._testbed.underlay.switch, socket.SOCK_RAW, socket.AF_PACKET) as sock:
            sock.sendto(frame, ("p2", 0))

    # --- the burst ---

    def _observe_bursts(self) -> None:
        with contextlib.closing(Capture(self._testbed.underlay.switch)) as switch:
            self._run_phase("burst", self._send_burst)
            on_underlay = [each for each in switch.read_sightings() if each.interface in SWITCH_PORTS]
        captured = [each for site in self._sites for capture in site.captures for each in capture.read_sightings()]
        for flow in self._flows:
            for by_client in flow.directions * (flow not in self._broken):
                label = flow.scenario.seed, _SERIES[by_client]
                own = ([each for each in sightings if each[:2] == label] for sightings in (on_underlay, captured))
                self._record_way(flow, by_client, *own)

    def _send_burst(self, flow: Flow) -> None:
        counter, limit = self._find_site(flow, Trait.COUNTS), self._find_site(flow, Trait.LIMITS_RATE)
        block = self._find_site(flow, *BLOCKS)
        counted = counter.read_counter() if counter else 0
        for by_client in flow.directions:
            subject = f"{BURST_SUBJECT} {_SERIES[by_client]}"
            with self._observe_container(flow, by_client) as headers:
                result = flow.send_series(by_client, flow.make_messages(_SERIES[by_client], flow.list_burst_sizes()))
            if isinstance(flow, UdpFlow) and block:
                flow.passed[by_client] = set(flow.arrived)
            elif isinstance(flow, UdpFlow) and limit and by_client and flow.scenario.br_netfilter:
                # The rule's clock counts in jiffies, and iptables rounds its rate.
                permitted = 2 * LIMIT_BURST + 1.2 * LIMIT_PER_S * flow.sending_s
                flow.record[f"{subject}: rate"] = "within the limit" if len(flow.arrived) <= permitted else "unlimited"
            elif not (limit and by_client):
                flow.record[f"{subject}: arrived"] = result
                flow.record[f"{subject}: source MAC address, traffic class, TTL"] = str(sorted(headers))
        if counter:
            counted = counter.read_counter() - counted
            flow.record[COUNTER_SUBJECT] = "all" if counted >= BURST else "less than was sent"
        if not (limit or block):
            flow.record_settled("after the burst")

    @contextlib.contextmanager
    def _observe_container(self, flow: Flow, by_client: bool) -> Iterator[set[tuple[str, int, int]]]:
        """Yield the set that gets the headers of the burst. Compare the receiver's counters with a capture in it."""
        namespace = (flow.server if by_client else flow.client).namespace
        headers: set[tuple[str, int, int]] = set()
        sightings: list[Sighting] = []
        with contextlib.closing(Capture(namespace, "ethwe")) as capture:
            before = _count_uncaptured(namespace, capture, sightings)
            yield headers
            after = _count_uncaptured(namespace, capture, sightings)
        headers.update(each[4:7] for each in sightings if each[:2] == (flow.scenario.seed, _SERIES[by_client]))
        for unit, first, last, margin in zip(("frames", "bytes"), before, after, (1, 100), strict=True):
            subject = f"{BURST_SUBJECT} {_SERIES[by_client]}: receive counter, {unit} beyond the captured ones"
            # A late ACK may be counted and not yet captured.
            flow.record[subject] = last - first - margin, last - first + margin

    def _record_way(self, flow: Flow, by_client: bool, at_switch: list[Sighting], captured: list[Sighting]) -> None:
        subject = f"{BURST_SUBJECT} {_SERIES[by_client]}"
        sender = 1 if by_client else flow.server.host
        sent = [each for each in at_switch if SWITCH_PORTS[each.interface] != "mirror"]
        if isinstance(flow, UdpFlow) and (block := self._find_site(flow, *BLOCKS)):
            # The policy also ends the link, at a time of its own, and sleeve may then carry the flow.
            if (sender == block.host) == (Trait.BLOCKS_OUTPUT in block.traits):
                passed = flow.passed[by_client] & {each.number for each in sent if SLEEVE_PORT not in each.ports}
                flow.record[f"{subject}: passed the IPsec policy"] = str(len(passed))
            return
        if by_client and self._find_site(flow, Trait.LIMITS_RATE):
            return

        def count(sightings: Iterable[Sighting]) -> str:
            """TCP may retransmit, so its copies do not count."""
            numbers = [each.number for each in sightings]
            return str(len(set(numbers) if flow.scenario.tcp else numbers))

        ways = {SWITCH_PORTS[each.interface] for each in sent}
        flow.record[f"{subject}: left"] = f"{count(sent)} by {' and '.join(sorted(ways)) or 'no interface'}"
        flow.record[f"{subject}: seen by the filters"] = count(each for each in at_switch if each not in sent)
        flow.record[f"{subject}: seen by the captures"] = count(captured)
        outer = sorted({(each.ports[1], each.traffic_class, each.ttl) for each in sent})
        flow.record[f"{ENCAPSULATION_SUBJECT} {_SERIES[by_client]}: port, traffic class, TTL"] = str(outer)
        self._outcomes[flow].direct |= any(not {VXLAN_PORT, SLEEVE_PORT} & set(each.ports) for each in sent)

    # --- the permitted differences ---

    def _is_named_by_doctor(self, host: int, word: str) -> bool:
        if host not in self._doctors:
            self._doctors[host] = self._testbed.run_doctor(host)
        return bool(re.search(rf"{word}\b", self._doctors[host]))

    def _exempt_rules(self, flow: Flow) -> Iterator[str]:
        """Yield the subjects of the rules that may be bypassed: the doctor names them, or they select VXLAN packets."""
        variant = self._testbed.variant
        for site in self._list_sites(flow):
            if not (site.is_active and Trait.FORBIDS_CACHE in site.traits):
                continue
            counts = Trait.COUNTS in site.traits
            may_bypass = Trait.RULE in site.traits and counts and variant.flow_cache in ("on", "")
            if (Trait.EXPECTS_VXLAN in site.traits and variant.routes_directly) or (
                may_bypass and self._is_named_by_doctor(site.host, site.fields["audit"])
            ):
                yield COUNTER_SUBJECT if counts else BURST_SUBJECT

    def _exempt_strays(self, flow: Flow) -> Iterator[str]:
        """Yield the subjects from a FIN or RST outside the window on, if `tcp_be_liberal` lets conntrack believe it.

        The cache drops such segments, so this applies only to a connection that it does not carry, and only on a host
        whose doctor names the setting.
        """
        is_carried = self._outcomes[flow].cached and not any(site.forbids_cache(flow) for site in self._sites)
        steps = (step for step in flow.scenario.steps if step.action is not Action.REUSE)
        later = list(itertools.dropwhile(lambda step: step.action not in (Action.FIN, Action.RESET_OUTSIDE), steps))
        if not later or is_carried or self._testbed.variant.flow_cache != "on":
            return
        # A reused port has changed `flow.server` since these steps.
        for host in {1, flow.servers[flow.scenario.remote].host}:
            if self._is_named_by_doctor(host, "tcp_be_liberal"):
                for step in later:
                    yield from (f"{step}: conntrack of host {host}", f"{step}, ")
                if host == 1 and _reopens_after_stray_fin(later):
                    yield from (f"{step}: " for step in flow.scenario.steps if step.action is Action.REUSE)

    # --- the pools ---

    def _exercise_pools(self) -> None:
        if (event := next((flow.scenario.pool for flow in self._pools), None)) is None:
            return
        self._prove_pools()
        with pools.cause_event(event, list(self._pools.values()), self._testbed.hosts[1].namespace):
            self._testbed.pause(LONG_LEASE_S if event is PoolEvent.EXPIRY else _REACTION_S)
            self._run_phase("the pool's event", lambda flow: self._pools[flow].record_requests(), self._pools)

    def _prove_pools(self) -> None:
        """The last change of the rules may still end leases, so there are several attempts."""
        allowed = (flow for flow in self._pools if not any(site.forbids_cache(flow) for site in self._sites))
        cached = [flow for flow in allowed if self._outcomes[flow].cached and flow not in self._broken]

        def exchange(flows: Iterable[Flow]) -> None:
            self._run_phase("the pool's requests", lambda flow: self._pools[flow].exchange(), flows)

        for _ in range(_POOL_ATTEMPTS):
            for _ in range(4):
                exchange(self._pools)
            self._testbed.pause(LEASE_S)
            before = self._testbed.count_hits(1) if cached else 0
            exchange(cached)
            if not cached or self._testbed.count_hits(1) - before >= 2 * pools.SIZE * len(cached):
                break
        else:
            self._outcomes[cached[0]].problems.append("the pools of its round leave the cache in a pause")
        self._run_phase("the pool's requests", lambda flow: self._pools[flow].settle(), self._pools)

    # --- the steps ---

    def _take_steps(self, flow: Flow) -> None:
        _take_each(flow, flow.scenario.steps, "")
        if brief := self._brief.get(flow):
            try:
                brief.open()
                _take_each(brief, flow.scenario.brief, "brief connection, ")
            finally:
                flow.record.update({f"brief connection, {subject}": value for subject, value in brief.record.items()})


def _reopens_after_stray_fin(steps: Sequence[Step]) -> bool:
    """After the server's RST, a reused port keeps its translation, unless conntrack has believed a FIN."""
    is_reset_by_server = steps[-1].action is Action.RESET and not steps[-1].by_client
    return is_reset_by_server and any(step.action is Action.FIN for step in steps)


def _count_uncaptured(namespace: str, capture: Capture, sightings: list[Sighting]) -> tuple[int, int]:
    """Return the frames and bytes by which a container's receive counters exceed a capture, and add to `sightings`."""
    while True:
        earlier = capture.frames
        frames, size = kernel.read_receive_counters(namespace)
        sightings += capture.read_sightings()
        if capture.frames == earlier:
            return frames - capture.frames, size - capture.bytes


def _take_each(flow: Flow, steps: Iterable[Step], prefix: str) -> None:
    for step in steps:
        try:
            flow.take_step(step)
        except OSError as error:
            error.add_note(f"{prefix}{step}")
            raise
