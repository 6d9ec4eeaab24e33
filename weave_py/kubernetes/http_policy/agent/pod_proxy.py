"""Keeps one pod's HAProxy and rules in step with its spec.

The proxy's directory exists for as long as the pod may have rules, so that a later process can remove them. After any
error the HAProxy processes end and the rules stay, which closes the ports until the next attempt succeeds.

HAProxy does not notify a client that its server has gone, and it is too late for that once the pod's interface has. So
HAProxy is replaced when the pod is being deleted, and when a server stops listening: its clients then dial again.
"""

import asyncio
import contextlib
import logging
import math
import shutil
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from linux.errors import HostError
from linux.nft.wire import NftError
from mesh.base.timers import Backoff
from weave_py.kubernetes.http_policy.agent.haproxy import Haproxy
from weave_py.kubernetes.http_policy.agent.listeners import ListenerKey, PortInUseError, ProxyListeners
from weave_py.kubernetes.http_policy.agent.sandbox import TABLE, PodSandbox, SandboxGoneError, find_family
from weave_py.kubernetes.http_policy.wire import (
    SESSION_TIMEOUT_S,
    Denial,
    PeerAddresses,
    ProxyReport,
    ProxySpec,
    RequestAction,
    choose_listener,
    extract_port,
)
from weave_py.shared.runtime.waiting import wait_for_event

_RETRY = Backoff(0.1, 5.0)
_CHECK_INTERVAL_S = 15.0
# The intervals of checking servers and draining processes. A terminating pod's interface goes soon after its server.
_POLL_S, _TERMINATING_POLL_S = 0.5, 0.02
# After this time, kube-proxy leads no new connection to a terminating pod.
_ENDPOINT_REMOVAL_S = 2.0
# Two releases that write different rules would otherwise overwrite each other without a pause.
_REPAIR_PAUSE_S = 0.5
# A replaced HAProxy stays until its last connection ends.
_MAX_DRAINING = 4
# At most this many denials are described between two requests to weave-npc. Further ones are only counted.
_MAX_DESCRIBED = 20
_DIVERTED = "other rules in the pod redirect them, as for a sidecar; exclude these ports there"
_FULL = "its proxy has reached the limit of {} connections or {} streams; add replicas"
_WARNING_S = 120.0
_REFUSALS = {RequestAction.DENY, RequestAction.AMBIGUOUS, RequestAction.AUDIT}


class ProxyContext(NamedTuple):
    """What all proxies of a process share."""

    agent: str
    bridge: str
    directory: Path
    starts: asyncio.Semaphore  # limits the HAProxy processes that start at once
    on_report: Callable[[], None]
    is_stale: Callable[[], bool]  # returns whether weave-npc's last answer is missing
    log: logging.Logger


class PodProxy:
    def __init__(self, name: str, context: ProxyContext) -> None:
        self._name, self._context = name, context
        self._directory = context.directory / name
        self._listeners = ProxyListeners(self._directory / f"{context.agent}.sock")
        self._sandbox: PodSandbox | None = None
        self._haproxy: Haproxy | None = None
        self._draining: list[Haproxy] = []
        self._spec: ProxySpec | None = None
        self._peers: PeerAddresses = {}
        # Whether weave-npc's answer was missing when `run` took the spec and the peers that it applies.
        self._is_stale = False
        self._report: ProxyReport | None = None
        self._denials: Counter[Denial] = Counter()
        self._woken = asyncio.Event()
        # When the oldest change came that is not in force yet.
        self._pending_since: float | None = None
        self._next_check = self._warn_until = self._report_until = 0.0
        self._warning = ""
        # The audited ports that are left out, so that the enforced ones stay open; each with the reason.
        self._unaudited: dict[int, str] = {}
        self._served: set[int] = set()
        self._redial_at: float | None = None
        self._is_leaving = False

    def set_spec(self, spec: ProxySpec | None, peers: PeerAddresses) -> None:
        """Take a new spec. None removes the proxy."""
        used = {name: peers[name] for name in spec.peers} if spec else {}
        if (spec, used) != (self._spec, self._peers):
            self._unaudited = self._unaudited if spec == self._spec else {}
            self._spec, self._peers = spec, used
            self._pending_since = self._pending_since or time.monotonic()
            self._limit_report()
            self._woken.set()

    def get_report(self) -> ProxyReport | None:
        """Return the report; None before the first attempt has ended, and once the proxy has been left."""
        if self._is_leaving and not (self.is_serving and time.monotonic() < self._report_until):
            return None
        is_late = self._pending_since is not None and time.monotonic() - self._pending_since > SESSION_TIMEOUT_S
        return self._report._replace(enforced=[]) if self._report and is_late else self._report

    def take_denials(self) -> list[Denial]:
        denials, self._denials = self._denials, Counter()
        return [denial._replace(requests=count) for denial, count in denials.items()]

    @property
    def is_busy(self) -> bool:
        return self._pending_since is not None

    @property
    def is_serving(self) -> bool:
        return bool(self._haproxy or self._draining)

    def has_successor(self) -> bool:
        return self._listeners.has_successor()

    def leave_pod(self, deadline: float) -> None:
        """Accept no more connections. From now on a successor keeps the ports open, or this proxy until `deadline`."""
        self._report_until = 0.0 if self.has_successor() else deadline
        self._is_leaving = True
        self._woken.set()

    def kill_haproxies(self) -> None:
        for haproxy in filter(None, (self._haproxy, *self._draining)):
            haproxy.kill()
        self._haproxy, self._draining = None, []

    async def run(self) -> None:
        """Return when the proxy has been removed."""
        failures = 0
        while True:
            self._woken.clear()
            spec, peers, begun = self._spec, self._peers, time.monotonic()
            self._is_stale = self._context.is_stale()
            try:
                report = await (self._apply_spec(spec, peers) if spec else self._remove_proxy())
                failures, pause = 0, _TERMINATING_POLL_S if spec and spec.is_terminating else _POLL_S
            except (HostError, NftError, OSError) as error:
                self._release_sandbox()
                report, failures = ProxyReport([], error=str(error) or repr(error)), failures + 1
                pause = _RETRY.delay(failures)
            if report is None and self._spec is None:
                return
            if self.is_busy:
                self._context.on_report()
            self._pending_since = None if (spec, peers) == (self._spec, self._peers) else begun
            self._replace_report(report)
            await (asyncio.sleep(pause) if failures else wait_for_event(self._woken, pause))

    def _replace_report(self, report: ProxyReport | None) -> None:
        if report and report.error and report != self._report:
            self._context.log.warning("%s: %s", self._spec.pod if self._spec else self._name, report.error)
        self._report = report
        self._limit_report()

    def _limit_report(self) -> None:
        """Limit the report to the spec's ports.

        A port whose proxy may be under removal is not reported, even if a later spec has it again.
        """
        if self._report:
            kept = [port for port in self._report.enforced if self._spec and port in self._spec.enforced]
            self._report = self._report._replace(enforced=kept)

    async def _apply_spec(self, spec: ProxySpec, peers: PeerAddresses) -> ProxyReport:
        """Make the HAProxy processes and the rules match the spec, and report what is in force."""
        spec = self._omit_unaudited_ports(spec)
        sandbox = await self._open_sandbox()
        self._follow_servers(sandbox, spec)
        if self._is_leaving:
            self._retire_haproxy()
            self._listeners.close()
        await self._update_haproxies(sandbox, spec, peers)
        if self._is_leaving:
            # It redirects no further port.
            return self._report or ProxyReport([])
        if not self._report or self._report.error or self._report.has_started != spec.has_started:
            await asyncio.to_thread(sandbox.check_delivery, spec.addresses[0])
        keys = {ListenerKey(find_family(address), port) for address in spec.addresses for port in spec.ports}
        if self._haproxy is None or keys != self._listeners.sockets.keys():
            try:
                async with self._context.starts, self._listeners.lock_directory():
                    await self._start_haproxy(sandbox, keys, spec, peers)
            except PortInUseError as error:
                await self._give_up_port(sandbox, spec, error)
                return await self._apply_spec(spec, peers)
        elif time.monotonic() >= self._next_check:
            await self._check_proxy(sandbox, self._haproxy, spec)
        return self._build_report(sandbox, spec)

    def _omit_unaudited_ports(self, spec: ProxySpec) -> ProxySpec:
        ports = [port for port in spec.ports if port in spec.enforced or port not in self._unaudited]
        return spec._replace(ports=ports)

    async def _give_up_port(self, sandbox: PodSandbox, spec: ProxySpec, error: PortInUseError) -> None:
        """Stop auditing a port whose listener cannot be bound. Raises `error` if it is enforced or the only one."""
        if error.port in spec.enforced or len(spec.ports) == 1:
            # The HAProxy processes end now, so only enforced ports may stay redirected.
            await asyncio.to_thread(sandbox.write_rules, spec.enforced, ())
            raise error
        self._unaudited[error.port] = f"a port is not audited, since {error}"

    def _build_report(self, sandbox: PodSandbox, spec: ProxySpec) -> ProxyReport:
        warning = self._warning if time.monotonic() < self._warn_until else min(self._unaudited.values(), default="")
        is_confirmed = self._report and self._report.addresses == spec.addresses
        addresses = spec.addresses if is_confirmed else sandbox.select_own_addresses(spec.addresses)
        return ProxyReport(spec.enforced, spec.has_started, addresses, warning=warning)

    def _follow_servers(self, sandbox: PodSandbox, spec: ProxySpec) -> None:
        before, self._served = self._served, sandbox.select_served_ports(spec.addresses, spec.ports)
        # One server's crash loop must not displace the HAProxy processes that carry the streams of another.
        if before.intersection(spec.ports) - self._served and (not self._served or len(self._draining) < 2):
            self._retire_haproxy()
        if spec.is_terminating:
            self._redial_at = self._redial_at or time.monotonic() + _ENDPOINT_REMOVAL_S
            if time.monotonic() >= self._redial_at:
                self._redial_at = math.inf
                self._retire_haproxy()

    async def _update_haproxies(self, sandbox: PodSandbox, spec: ProxySpec, peers: PeerAddresses) -> None:
        if self._haproxy and self._haproxy.has_ended:
            self._context.log.warning("%s: HAProxy has ended, and is started again", spec.pod)
            self._haproxy.kill()
            self._haproxy = None
        if self._haproxy:
            await self._haproxy.update_maps(spec.rules, peers, is_stale=self._is_stale)
        for haproxy in list(self._draining):
            # An HAProxy that fails takes only its own connections with it.
            with contextlib.suppress(HostError):
                if len(self._draining) <= _MAX_DRAINING and await self._is_needed(haproxy, sandbox, spec):
                    await haproxy.update_maps(spec.rules, peers, is_stale=self._is_stale)
                    continue
            haproxy.kill()
            self._draining = [other for other in self._draining if other is not haproxy]

    async def _is_needed(self, haproxy: Haproxy, sandbox: PodSandbox, spec: ProxySpec) -> bool:
        """Whether a draining HAProxy must stay.

        Idle connections keep it only while the pod has a server, and an HAProxy for new connections.
        """
        if haproxy.has_ended or await haproxy.is_drained():
            return False
        # Without a successor, the ports are closed until this process has ended and been replaced.
        keeps_idle = self._served and (not self._is_leaving or self.has_successor())
        # The second command lets HAProxy refill a socket from its own buffer.
        for _ in range(2):
            if keeps_idle or await haproxy.count_requests() or sandbox.has_unsent_responses(spec.ports):
                return True
        return False

    async def _start_haproxy(
        self, sandbox: PodSandbox, keys: set[ListenerKey], spec: ProxySpec, peers: PeerAddresses
    ) -> None:
        if keys != self._listeners.sockets.keys():
            removed = {choose_listener(key.port) for key in self._listeners.sockets if key.port not in spec.ports}
            added = await self._listeners.bind_sockets(sandbox, keys)
            await asyncio.to_thread(sandbox.reset_connections, added | removed)
            # The rules come first, since they keep clients from dialling a listener directly.
            await asyncio.to_thread(sandbox.write_rules, spec.ports, {key.family for key in keys})
            self._listeners.start_listening()
        self._retire_haproxy()
        self._haproxy = Haproxy(spec.rules, peers, self._record_line, self._woken.set)
        await self._haproxy.start(sandbox, self._listeners.sockets, self._directory / self._context.agent)
        self._listeners.offer_sockets()

    def _retire_haproxy(self) -> None:
        if self._haproxy:
            self._haproxy.begin_draining()
            self._draining.append(self._haproxy)
            self._haproxy = None

    async def _check_proxy(self, sandbox: PodSandbox, haproxy: Haproxy, spec: ProxySpec) -> None:
        self._next_check = time.monotonic() + _CHECK_INTERVAL_S
        families = set(map(find_family, spec.addresses))
        sandbox.check_attachment()
        if not self._directory.exists():
            raise HostError("another weave-http has removed its proxy")
        if not sandbox.has_intact_rules(families):
            self._context.log.warning("%s: another program has changed the rules in the pod; restored", spec.pod)
            await asyncio.to_thread(sandbox.write_rules, spec.ports, families)
            await asyncio.sleep(_REPAIR_PAUSE_S)
        if sandbox.has_diverted_connections():
            self._warning, self._warn_until = _DIVERTED, time.monotonic() + _WARNING_S
        if await haproxy.is_full():
            self._warning = _FULL.format(haproxy.max_connections, haproxy.max_streams)
            self._warn_until = time.monotonic() + _WARNING_S

    async def _open_sandbox(self) -> PodSandbox:
        if self._sandbox is None:
            self._sandbox = await asyncio.to_thread(PodSandbox, self._context.bridge, extract_port(self._name))
            asyncio.get_running_loop().add_reader(self._sandbox.monitor.fileno(), self._on_rule_event, self._sandbox)
        return self._sandbox

    def _on_rule_event(self, sandbox: PodSandbox) -> None:
        if {"", TABLE.name} & set(sandbox.monitor.read_changes()):
            self._next_check = 0.0
            self._woken.set()

    async def _remove_proxy(self) -> None:
        # HAProxy's last packets need the rules to reach its clients.
        self.kill_haproxies()
        with contextlib.suppress(SandboxGoneError):
            await asyncio.to_thread((await self._open_sandbox()).remove_rules)
        self._release_sandbox()
        shutil.rmtree(self._directory, ignore_errors=True)

    def _release_sandbox(self) -> None:
        self.kill_haproxies()
        self._listeners.close()
        if self._sandbox is not None:
            asyncio.get_running_loop().remove_reader(self._sandbox.monitor.fileno())
            self._sandbox.close()
            self._sandbox = None

    def _record_line(self, line: str) -> None:
        """Count a line in the `log-format` of haproxy.cfg. Others are about malformed requests, or the process."""
        action, *fields = line.split(" ", 6)
        with contextlib.suppress(ValueError):
            if action in _REFUSALS:
                # A long line is truncated.
                probe, port, source, destination, method, path, *_ = *fields, ""
                denial = Denial(self._name, int(port), action, source, destination, method, path, is_probe=probe == "1")
                # Other denials must not hide a denied probe.
                limit = 2 * _MAX_DESCRIBED if denial.is_probe else _MAX_DESCRIBED
                if denial not in self._denials and len(self._denials) >= limit:
                    denial = Denial(self._name, denial.port, action)
                self._denials[denial] += 1
