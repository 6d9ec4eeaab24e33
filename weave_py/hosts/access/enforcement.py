"""Runs this host's weave-npc while the mesh has rules, and sends it each change. `npc` has the messages.

The tables stay in the kernel when either program ends. They are missing after a boot, and outdated on a host that was
away. So while newer rules are not in force, no new link carries frames.
"""

import asyncio
import contextlib
import json
import logging
import sys
from collections.abc import Callable, Mapping
from typing import Any

from linux.errors import HostError
from linux.nft.own_tables import POLICY
from linux.nft.wire import NftError
from mesh.gossip.incarnations import Incarnations
from weave_py.hosts.access.address_watch import AddressWatch
from weave_py.hosts.access.addresses import Owner
from weave_py.hosts.access.section import KnownRules
from weave_py.hosts.access.survey import Drop
from weave_py.hosts.access.tracking import begin_tracking, remove_rules
from weave_py.hosts.membership.members.component import MemberList
from weave_py.router.daemon.core import Core
from weave_py.shared.runtime.finding import Severity
from weave_py.shared.runtime.problems import Problem, ProblemType
from weave_py.shared.runtime.reconciler import Reconciler

_NOT_ENFORCED = ProblemType(
    "access-not-enforced",
    "policy",
    Severity.ERROR,
    "the access rules are not in force on this host: {error}",
    "remove the cause, which the router's log may name; the router then recovers by itself",
)
# weave-npc is asked for its faults this often.
_CHECK_INTERVAL_S = 30.0
# It is replaced if an answer takes this long. On a host that needs longer to start it, rules would never be in force.
_ANSWER_TIMEOUT_S = 120.0
_RETRY_S, _EXIT_TIMEOUT_S = 1.0, 3.0
_MAX_LINE_BYTES = 16 << 20
# All owners are written at once, so a larger mesh stores them less often.
_STORE_DELAY_S, _STORE_DELAY_PER_ADDRESS_S = 0.5, 0.005


class NpcProcess:
    """One run of weave-npc. It reads requests from its standard input, and ends with that."""

    def __init__(self, process: asyncio.subprocess.Process, on_exit: Callable[[], None], log: logging.Logger) -> None:
        self._process = process
        self._lock = asyncio.Lock()
        self._exit = asyncio.ensure_future(self._relay_log(log))
        self._exit.add_done_callback(lambda _: on_exit())

    @property
    def has_ended(self) -> bool:
        return self._exit.done()

    async def _relay_log(self, log: logging.Logger) -> None:
        assert self._process.stderr is not None
        async for line in self._process.stderr:
            log.warning("weave-npc: %s", line.decode(errors="replace").rstrip())
        await self._process.wait()

    async def ask(self, request: Mapping[str, object]) -> Any:
        """Return the response. Raises OSError, after which the process ends."""
        assert self._process.stdin is not None and self._process.stdout is not None
        async with self._lock:
            line = b""
            try:
                async with asyncio.timeout(_ANSWER_TIMEOUT_S):
                    if not self._process.stdin.is_closing():
                        self._process.stdin.write(json.dumps(request).encode() + b"\n")
                        line = await self._process.stdout.readline()
            except TimeoutError:
                raise OSError(f"weave-npc has not answered for {_ANSWER_TIMEOUT_S:.0f} s") from None
            finally:
                if not line.endswith(b"\n"):
                    self._kill()
        if not line.endswith(b"\n"):
            raise OSError("weave-npc has ended")
        return json.loads(line)

    async def stop(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        await asyncio.wait([self._exit], timeout=_EXIT_TIMEOUT_S)
        self._kill()

    def _kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()


class Enforcement:
    """Keeps the kernel in step with the rules, the members and their addresses.

    `store_owners` requests that `addresses` be stored, after a delay in seconds.
    """

    def __init__(
        self,
        core: Core,
        members: MemberList,
        incarnations: Incarnations,
        list_routed: Callable[[], list[str]],
        store_owners: Callable[[float], None],
    ) -> None:
        self._core, self._members, self._list_routed = core, members, list_routed
        self._reconciler = Reconciler(
            "access", self._update, core.log, interval=_CHECK_INTERVAL_S, retry=_RETRY_S, failure=_NOT_ENFORCED
        )
        self.run = self._reconciler.run
        self.addresses = AddressWatch(core, incarnations, self._reconciler.wake)
        self._store_owners = store_owners
        self._npc: NpcProcess | None = None
        self._npc_fault = Problem(_NOT_ENFORCED, core.log, "weave-npc")
        # The serial number of the document, and the rules.
        self._wanted = 0, KnownRules()
        # That serial number and the rules' time, as the kernel has them.
        self.in_force = 0, 0
        # The rules that weave-npc has; None if the routes may have changed since.
        self._sent: KnownRules | None = None

    @property
    def fault(self) -> str:
        return self._reconciler.problem.error or self._npc_fault.error

    def request(self, rules: KnownRules) -> None:
        """Follow a change of the rules or of the members."""
        if (wanted := (self._members.serial, rules)) != self._wanted:
            self._core.router.hold_new_links(rules.version.mode == "enforce")
        self.addresses.set_guests(self._members.guests)
        self._wanted, self._sent = wanted, None
        self._reconciler.wake()

    async def load(self) -> None:
        """After a boot, write the stored rules before containers start. Else the previous router's are in force."""
        if await asyncio.to_thread(_has_rules):
            self._core.router.hold_new_links(False)
            return
        self.addresses.forget_owners()
        # The reconciler reports the error, and tries again.
        with contextlib.suppress(HostError, OSError):
            await self._update()

    async def list_drops(self) -> list[Drop]:
        # The next weave-npc begins without any.
        with contextlib.suppress(OSError):
            if self._npc is not None:
                return list(map(Drop._make, await asyncio.shield(self._npc.ask({"ask": "drops"}))))
        return []

    async def _update(self) -> None:
        """Raises HostError, OSError."""
        serial, rules = wanted = self._wanted
        version = rules.version
        if changes := self.addresses.update():
            self._store_owners(_STORE_DELAY_S + _STORE_DELAY_PER_ADDRESS_S * len(self.addresses.owners))
        if version.is_on:
            await self._update_npc(rules, changes)
        elif self.in_force[1] != version.time:
            await self.stop()
            await asyncio.to_thread(remove_rules, self._core.settings.bridge)
            self._npc_fault.clear()
        self.in_force = serial, version.time
        if wanted == self._wanted:
            self._core.router.hold_new_links(False)

    async def _update_npc(self, rules: KnownRules, changes: Mapping[bytes, Owner | None]) -> None:
        if is_new := self._npc is None or self._npc.has_ended:
            self._npc = await self._start_npc()
        assert self._npc is not None
        owners = self.addresses.owners if is_new else changes
        request: dict[str, object] = {"addresses": {address.hex(): owner for address, owner in owners.items()}}
        if is_new or rules is not self._sent:
            self._sent = rules
            request |= {"rules": rules.version, "hosts": rules.hosts, "routed": self._list_routed()}
        try:
            response = await self._npc.ask(request)
        except BaseException:
            await self.stop()
            raise
        self._npc_fault.set_error(response["fault"])
        if not response["committed"]:
            raise HostError(response["fault"])

    async def _start_npc(self) -> NpcProcess:
        core, pipe = self._core, asyncio.subprocess.PIPE
        if not await asyncio.to_thread(_has_rules):
            await asyncio.to_thread(begin_tracking, core.settings.bridge, core.settings.proc_path)
        command = sys.executable, "-P", "-m", f"{__package__}.npc", core.settings.bridge, str(core.router.ourself)
        # Ctrl-C in the router's terminal must not reach it.
        process = await asyncio.create_subprocess_exec(
            *command, stdin=pipe, stdout=pipe, stderr=pipe, limit=_MAX_LINE_BYTES, start_new_session=True
        )
        core.log.info("Started weave-npc for the access rules, as process %d", process.pid)
        return NpcProcess(process, self._reconciler.wake, core.log)

    async def stop(self) -> None:
        """End weave-npc. Its rules stay."""
        npc, self._npc = self._npc, None
        if npc is not None:
            await npc.stop()


def _has_rules() -> bool:
    """Whether the kernel has the table. Blocks. weave-npc reports it if nftables fails."""
    with contextlib.suppress(NftError, OSError):
        return POLICY.exists()
    return False
