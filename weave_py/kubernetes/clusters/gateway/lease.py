"""Acquires, renews and releases the gateways' Lease. `election` has the rules.

A holder that cannot reach the API server would never learn that it was replaced. Its successor therefore sends it a
datagram with the token that it found in the Lease, which other pods cannot read.
"""

import asyncio
import hmac
import math
import secrets
import time
from collections.abc import Awaitable, Callable, Iterable
from random import Random
from typing import Literal

from mesh.base.timers import Backoff
from weave_py.kubernetes.clusters.gateway.context import ReplicaContext
from weave_py.kubernetes.clusters.gateway.election import (
    Expiry,
    Holder,
    LeaseTiming,
    Signal,
    Yields,
    claim_lease,
    read_holder,
    read_unanswered,
    read_yields,
    release_lease,
    report_unanswered,
)
from weave_py.kubernetes.clusters.gateway.signals import SignalPort
from weave_py.kubernetes.clusters.names import GATEWAY_NAME, LABEL
from weave_py.kubernetes.clusters.problems import GATEWAY_LEASE_FAILED
from weave_py.kubernetes.node.subcommand import find_object
from weave_py.shared.kube_api.errors import ApiError, KubeError
from weave_py.shared.kube_api.informer import Informer
from weave_py.shared.kube_api.resource import LEASES, Object
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.metrics import MetricFamily, gauge
from weave_py.shared.runtime.problems import Problem
from weave_py.shared.runtime.waiting import run_until_first_ends, wait_for_event

# One fast response does not show that the server has recovered.
_LATENCY_DECAY = 0.9

# The pause after a failed request, and between the datagrams to the other replica.
_RETRY_S = 0.25
# The other replica counts as gone after this part of the Lease's duration without a datagram.
_SILENCE = 2 / 3
# How long the previous holder is asked to resign. It reads the Lease itself as soon as it can.
_RESIGN_NOTICES_S = 60.0
# How long a holder may reach nobody. The jitter keeps two clusters from changing their gateways in step.
_YIELD_AFTER = Backoff(20.0, 300.0, jitter=(1.0, 1.3))
# With a link, each replica yields once.
_LINKED_YIELDS = 2


class LeaderLease(Component):
    """This replica's part in the election. Call `acquire`, then `hold`, and `release` when the process stops."""

    def __init__(self, context: ReplicaContext, port: SignalPort, timing: LeaseTiming) -> None:
        self._client, self._namespace, self._log = context.client, context.namespace, context.log
        self._port, self._timing = port, timing
        self._ourself = Holder(context.pod.name, str(context.pod.addresses[0]), secrets.token_hex(16))
        self._predecessor: Holder | None = None
        # The other replica's last signal, with its address and time.
        self._signal: Signal | None = None
        self._sender, self._received_at = "", -math.inf
        # The standby that has last reported in the Lease that it gets no answer, and when we read that.
        self._unanswered, self._reported_at = "", -math.inf
        # When the API server last responded.
        self._served_at = -math.inf
        # How long the last request of each kind has taken, with or without a response.
        self._latencies = {"read": 0.0, "write": 0.0}
        self._yields = Yields()
        self._resigned = asyncio.Event()
        # The Lease as we last wrote it; None after a failed request.
        self._written: Object | None = None
        self._problem = Problem(GATEWAY_LEASE_FAILED, context.log, GATEWAY_NAME)
        self._has_read = self._is_active = False
        port.on_signal = self._on_signal

    def list_failures(self) -> Iterable[str]:
        # Later failures do not count: an outage of the API server would otherwise make both replicas unready.
        cause = self._problem.values.get("error", "starting")
        return () if self._has_read else (f"the Lease has not been read: {cause}",)

    def metrics(self) -> Iterable[MetricFamily]:
        yield gauge("weave_gateway_active", "1 while this replica is the active gateway.", self._is_active)

    # --- the other replica ---

    def find_standby(self) -> tuple[str, bool]:
        """Return the address of a live standby, if any, and whether only the API server connects us with it."""
        # A dead standby must not fail the probes, however long the Lease lasts.
        if self._get_signal(LeaseTiming().duration) is Signal.QUESTION:
            return self._sender, False
        is_apart = self._reported_at > max(self._received_at, time.monotonic() - self._timing.duration)
        return self._unanswered if is_apart else "", is_apart

    def _get_signal(self, duration: int = 0) -> Signal | None:
        silence = _SILENCE * (duration or self._timing.duration)
        return self._signal if time.monotonic() - self._received_at < silence else None

    def _on_signal(self, sender: str, payload: bytes) -> None:
        holder, now = self._ourself if self._is_active else self._predecessor, time.monotonic()
        if hmac.compare_digest(payload, self._ourself.resign_token.encode()):
            self._resigned.set()
        for signal in [Signal.QUESTION] if self._is_active else [Signal.HEALTHY, Signal.CUT_OFF]:
            if holder and hmac.compare_digest(payload, holder.encode_signal(signal)):
                self._signal, self._sender, self._received_at = signal, sender, now
                if self._is_active:
                    answer = Signal.HEALTHY if now - self._served_at < self._timing.patience else Signal.CUT_OFF
                    self._port.send_datagram(sender, holder.encode_signal(answer))

    # --- as the standby ---

    async def acquire(self) -> None:
        """Return once this replica holds the Lease."""
        changed = asyncio.Event()
        await run_until_first_ends(self._await_expiry(changed), self._watch_holder(changed), self._ask_holder())
        self._is_active = True
        predecessor = "" if self._predecessor is None else f", in place of {self._predecessor.identity}"
        self._log.info("This gateway is now active%s", predecessor)

    async def _watch_holder(self, changed: asyncio.Event) -> None:
        """Watch the Lease, so that its release is noticed at once."""
        lease = Informer(LEASES, read_holder, namespace=self._namespace, name=GATEWAY_NAME, log=self._log)
        await lease.run(self._client, lambda change: changed.set())

    async def _ask_holder(self) -> None:
        while True:
            if holder := self._predecessor:
                self._port.send_datagram(holder.address, holder.encode_signal(Signal.QUESTION))
            await asyncio.sleep(_RETRY_S)

    async def _await_expiry(self, changed: asyncio.Event) -> None:
        expiry, waited = Expiry(self._ourself.identity, self._timing), 0.0
        previous: Object | None = None
        while True:
            changed.clear()
            try:
                lease = await self._read_lease()
                holder, self._yields = read_holder(lease), read_yields(lease)
                if holder == self._ourself:
                    # Our claim has timed out, and was stored nevertheless.
                    return
                if holder is None or holder.identity != self._ourself.identity:
                    self._predecessor = holder
                if not (remaining := expiry.on_read(lease, waited, self._get_signal())):
                    await self._write_claim(lease)
                    return
                # Only a holder that renews gets a report, so none delays a takeover.
                is_renewed = holder and previous and holder == read_holder(previous) and lease != previous
                if is_renewed and not (self._get_signal() or read_unanswered(lease)):
                    await self._await_response(
                        "write", self._client.update(LEASES, report_unanswered(lease, self._ourself.address))
                    )
                previous = lease
                self._problem.clear()
            except (KubeError, TimeoutError) as error:
                expiry.on_failure()
                self._record_failure(error)
                remaining = self._timing.interval
            started, waited = time.monotonic(), min(remaining, self._timing.interval)
            await wait_for_event(changed, waited)
            if changed.is_set():
                waited = min(waited, time.monotonic() - started)

    # --- as the holder ---

    async def hold(self) -> None:
        """Renew the Lease. Returns when another replica has taken it."""
        await run_until_first_ends(self._renew_until_replaced(), self._resigned.wait(), self._send_resign_notices())
        self._is_active = False
        self._log.warning("another gateway has taken the Lease; this one becomes the standby")

    async def await_isolation(self, is_isolated: Callable[[], bool], has_link: Callable[[], bool]) -> None:
        """Return when this holder has reached no other cluster for so long that it is to release the Lease.

        Only a takeover shows whether the standby's node does better, since the other clusters may be those that dial.
        With a link, the Lease stays once it is back: the fault may be at the standby, while other pods have traffic.
        """
        while True:
            turns, was_unlinked = self._yields
            since, patience = time.monotonic(), _YIELD_AFTER.delay(turns + 1, Random())
            await asyncio.sleep(self._timing.interval)
            while is_isolated():
                if has_link() and (was_unlinked or turns >= _LINKED_YIELDS):
                    if was_unlinked or time.monotonic() - since > _YIELD_AFTER.initial:
                        # The link was down for longer than in a failover, so the standby has not tried this one.
                        self._yields = Yields(turns % _LINKED_YIELDS)
                        break
                    since = time.monotonic()
                # Without the API server, the standby could not take over. One whose signals do not arrive may well do
                # so.
                elif time.monotonic() - since > patience and self._written:
                    self._log.warning("This gateway reaches no other cluster, so the standby gets its turn")
                    self._yields = Yields(turns + 1, was_unlinked=not has_link())
                    return
                await asyncio.sleep(_RETRY_S)
            else:
                self._yields = Yields()

    async def await_successor(self, has_rival: Callable[[], bool], request_redial: Callable[[], None]) -> None:
        """Return when other clusters report a second gateway, while the API server and the standby are silent.

        A successor cannot dial the clusters that have no port, so these are made to dial, at doubling intervals.
        """
        duration, redials = self._timing.duration, 0
        while (silence := time.monotonic() - max(self._served_at, self._received_at)) < duration or not has_rival():
            if silence < duration:
                redials = 0
            elif silence > duration << (redials + 1):
                request_redial()
                redials += 1
            await asyncio.sleep(_RETRY_S)
        self._log.warning("This gateway is cut off from its cluster, and makes way for its successor")

    async def _renew_until_replaced(self) -> None:
        while True:
            await asyncio.sleep(_RETRY_S if self._written is None else self._timing.interval)
            try:
                lease = self._written or await self._read_lease()
                if read_holder(lease) not in (None, self._ourself):
                    return
                if address := read_unanswered(lease):
                    self._unanswered, self._reported_at = address, time.monotonic()
                await self._write_claim(lease)
            except (KubeError, TimeoutError) as error:
                self._record_failure(error)

    async def _send_resign_notices(self) -> None:
        """Run until cancelled."""
        if holder := self._predecessor:
            for _ in range(round(_RESIGN_NOTICES_S / _RETRY_S)):
                self._port.send_datagram(holder.address, holder.resign_token.encode())
                await asyncio.sleep(_RETRY_S)
        await asyncio.Event().wait()

    async def release(self) -> None:
        """Let the standby take over at once, if this replica holds the Lease."""
        try:
            async with asyncio.timeout(self._timing.longest_timeout):
                while read_holder(lease := await self._read_lease()) == self._ourself:
                    try:
                        await self._await_response(
                            "write", self._client.update(LEASES, release_lease(self._build_claim(lease)))
                        )
                        return
                    except ApiError as error:
                        # A renewal that was cancelled may still arrive.
                        if not error.conflict:
                            raise
        except (KubeError, TimeoutError) as error:
            self._record_failure(error)

    # --- requests ---

    async def _await_response[Response](self, kind: Literal["read", "write"], request: Awaitable[Response]) -> Response:
        # A write takes at least as long as a read.
        started, latency = time.monotonic(), max(self._latencies["read"], self._latencies[kind])
        try:
            async with asyncio.timeout(self._timing.choose_timeout(latency)):
                return await request
        finally:
            self._latencies[kind] = max(time.monotonic() - started, _LATENCY_DECAY * self._latencies[kind])

    async def _read_lease(self) -> Object:
        """Return the Lease, or a new one without a resourceVersion if it does not exist."""
        lease = await self._await_response("read", find_object(self._client, LEASES, GATEWAY_NAME, self._namespace))
        self._has_read, self._served_at = True, time.monotonic()
        return lease or {"metadata": {"name": GATEWAY_NAME, "namespace": self._namespace, "labels": LABEL}}

    def _build_claim(self, lease: Object) -> Object:
        return claim_lease(lease, self._ourself, time.time(), self._timing.duration, self._yields)

    async def _write_claim(self, lease: Object) -> None:
        self._written, claimed = None, self._build_claim(lease)
        if "resourceVersion" in lease["metadata"]:
            self._written = await self._await_response("write", self._client.update(LEASES, claimed))
        else:
            self._written = await self._await_response("write", self._client.create(LEASES, claimed, self._namespace))
        self._served_at = time.monotonic()
        self._problem.clear()

    def _record_failure(self, error: Exception) -> None:
        if not (isinstance(error, ApiError) and error.conflict):
            self._problem.set(error=str(error) or "the API server does not answer")
