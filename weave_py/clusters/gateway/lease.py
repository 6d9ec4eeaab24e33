"""Acquires, renews and releases the gateways' Lease. `election` has the rules.

A holder that cannot reach the API server would never learn that it was replaced. Its successor therefore sends it a
datagram with the token that it found in the Lease, which other pods cannot read.
"""

import asyncio
import contextlib
import hmac
import secrets
import socket
import time
from collections.abc import Iterable

from linux.netlink.rtnetlink.address import FAMILY_BY_VERSION
from weave_py.clusters.gateway.context import ReplicaContext
from weave_py.clusters.gateway.election import Expiry, Holder, claim_lease, read_holder, release_lease
from weave_py.clusters.gateway.manifest import build_lease
from weave_py.clusters.names import GATEWAY_NAME, RESIGN_PORT
from weave_py.clusters.problems import GATEWAY_LEASE_FAILED
from weave_py.kube.errors import ApiError, KubeError
from weave_py.kube.informer import Informer
from weave_py.kube.resource import LEASES, Object
from weave_py.kubernetes.subcommand import find_object
from weave_py.runtime.component import Component
from weave_py.runtime.metrics import MetricFamily, gauge
from weave_py.runtime.problems import Problem

# The limit for one request about the Lease, and the pause after a failed one.
_LEASE_TIMEOUT_S = 2.0
_LEASE_RETRY_S = 0.25
# The holder renews the Lease at this interval, and a standby reads it as often.
_LEASE_INTERVAL_S = 1.0
# For how long the previous holder is told to resign. It reads the Lease itself as soon as it can.
_RESIGN_NOTICES_S = 60.0
_MAX_NOTICE_BYTES = 256


class LeaderLease(Component):
    """This replica's part in the election. Call `acquire`, then `hold`, and `release` when the process stops."""

    def __init__(self, context: ReplicaContext) -> None:
        self._client, self._namespace, self._log = context.client, context.namespace, context.log
        self._address = context.pod.addresses[0]
        self._ourself = Holder(context.pod.name, str(self._address), secrets.token_hex(16))
        self._socket = socket.socket(FAMILY_BY_VERSION[self._address.version], socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._predecessor: Holder | None = None
        # The Lease as we last wrote it; None after a failed request.
        self._written: Object | None = None
        self._problem = Problem(GATEWAY_LEASE_FAILED, context.log, GATEWAY_NAME)
        self._has_read = self._is_active = False

    async def start(self) -> None:
        self._socket.bind((str(self._address), RESIGN_PORT))

    async def stop(self) -> None:
        self._socket.close()

    def list_failures(self) -> Iterable[str]:
        # Later failures do not count: an outage of the API server would otherwise make both replicas unready.
        cause = self._problem.values.get("error", "starting")
        return () if self._has_read else (f"the Lease has not been read: {cause}",)

    def metrics(self) -> Iterable[MetricFamily]:
        yield gauge("weave_gateway_active", "1 while this replica is the active gateway.", self._is_active)

    # --- as the standby ---

    async def acquire(self) -> None:
        """Return once this replica holds the Lease."""
        changed = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            watcher = tasks.create_task(self._watch_holder(changed))
            await self._await_expiry(changed)
            watcher.cancel()
        self._is_active = True
        predecessor = "" if self._predecessor is None else f", in place of {self._predecessor.identity}"
        self._log.info("This gateway is now active%s", predecessor)

    async def _watch_holder(self, changed: asyncio.Event) -> None:
        """A released Lease is noticed at once this way."""
        lease = Informer(LEASES, read_holder, namespace=self._namespace, name=GATEWAY_NAME, log=self._log)
        await lease.run(self._client, lambda change: changed.set())

    async def _await_expiry(self, changed: asyncio.Event) -> None:
        expiry, waited = Expiry(self._ourself.identity), 0.0
        while True:
            changed.clear()
            try:
                async with asyncio.timeout(_LEASE_TIMEOUT_S):
                    lease = await self._read_lease()
                    if not (remaining := expiry.on_read(lease, waited)):
                        if (holder := read_holder(lease)) is None or holder.identity != self._ourself.identity:
                            self._predecessor = holder
                        await self._write_claim(lease)
                        return
                self._problem.clear()
            except (KubeError, TimeoutError) as error:
                expiry.on_failure()
                self._record_failure(error)
                remaining = _LEASE_INTERVAL_S
            started, waited = time.monotonic(), min(remaining, _LEASE_INTERVAL_S)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(changed.wait(), waited)
                waited = min(waited, time.monotonic() - started)

    # --- as the holder ---

    async def hold(self) -> None:
        """Renew the Lease. Returns when another replica has taken it."""
        async with asyncio.TaskGroup() as tasks:
            notices = tasks.create_task(self._send_resign_notices())
            ends = [tasks.create_task(self._renew_until_replaced()), tasks.create_task(self._await_resign_notice())]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            for task in (notices, *ends):
                task.cancel()
        self._is_active = False
        self._log.warning("another gateway has taken the Lease; this one becomes the standby")

    async def _renew_until_replaced(self) -> None:
        while True:
            await asyncio.sleep(_LEASE_RETRY_S if self._written is None else _LEASE_INTERVAL_S)
            try:
                async with asyncio.timeout(_LEASE_TIMEOUT_S):
                    lease = self._written or await self._read_lease()
                    if read_holder(lease) not in (None, self._ourself):
                        return
                    await self._write_claim(lease)
            except (KubeError, TimeoutError) as error:
                self._record_failure(error)

    async def _await_resign_notice(self) -> None:
        loop, token = asyncio.get_running_loop(), self._ourself.resign_token.encode()
        while not hmac.compare_digest(await loop.sock_recv(self._socket, _MAX_NOTICE_BYTES), token):
            # `sock_recv` need not yield while datagrams are queued.
            await asyncio.sleep(0)

    async def _send_resign_notices(self) -> None:
        if self._predecessor is not None and self._predecessor.address:
            _, address, token = self._predecessor
            for _ in range(round(_RESIGN_NOTICES_S / _LEASE_RETRY_S)):
                with contextlib.suppress(OSError):
                    self._socket.sendto(token.encode(), (address, RESIGN_PORT))
                await asyncio.sleep(_LEASE_RETRY_S)

    async def release(self) -> None:
        """Let the standby take over at once, if this replica holds the Lease."""
        try:
            async with asyncio.timeout(_LEASE_TIMEOUT_S):
                while read_holder(lease := await self._read_lease()) == self._ourself:
                    try:
                        await self._client.update(LEASES, release_lease(lease))
                        return
                    except ApiError as error:
                        # A renewal that was cancelled may still arrive.
                        if not error.conflict:
                            raise
        except (KubeError, TimeoutError) as error:
            self._record_failure(error)

    # --- requests ---

    async def _read_lease(self) -> Object:
        """Return the Lease, or a new one without a resourceVersion if it does not exist."""
        lease = await find_object(self._client, LEASES, GATEWAY_NAME, self._namespace)
        self._has_read = True
        return lease or build_lease()

    async def _write_claim(self, lease: Object) -> None:
        self._written, claimed = None, claim_lease(lease, self._ourself, time.time())
        if "resourceVersion" in lease["metadata"]:
            self._written = await self._client.update(LEASES, claimed)
        else:
            self._written = await self._client.create(LEASES, claimed, self._namespace)
        self._problem.clear()

    def _record_failure(self, error: Exception) -> None:
        if not (isinstance(error, ApiError) and error.conflict):
            self._problem.set(error=str(error) or "the API server does not answer")
