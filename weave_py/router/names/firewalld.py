"""Opens the DNS server's addresses in firewalld's default zone, which applies to bridges that have no zone.

firewalld discards rules that others write into its table, so `firewall-cmd` adds them. They have the lowest priority:
they replace the zone's target, and no rule of the operator. They last until firewalld reloads, and are then added
again. Source: firewalld.richlanguage(5).
"""

import asyncio
import contextlib
import logging
import subprocess
from collections.abc import Collection

from linux.errors import HostError, as_host_error
from linux.netlink.session import Session
from linux.nft.events import watch_tables
from linux.nft.table import Table
from linux.nft.wire import NftError
from weave_py.router.bridge.programs import find_program
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.timing import TIMING

_TABLE = "firewalld"
_LOWEST_PRIORITY = 32767
_TIMEOUT_S = 30.0
_SETTLE_S = 0.5  # a reload makes several transactions
_NOT_RUNNING = 252


class FirewalldRules:
    """Keeps one rich rule for each address."""

    def __init__(self, log: logging.Logger) -> None:
        self._addresses: Collection[str] = ()
        self._changes: Session | None = None
        self._reconciler = Reconciler("dns-firewalld", self._add_rules, log, settle=_SETTLE_S, retry=TIMING.dns_retry)

    def set_addresses(self, addresses: Collection[str]) -> None:
        if addresses != self._addresses:
            self._addresses = addresses
            self._reconciler.wake(0)

    async def run(self) -> None:
        with contextlib.ExitStack() as stack:
            # A kernel without nftables has no such table.
            with contextlib.suppress(OSError):
                self._changes = stack.enter_context(watch_tables(_TABLE))
            await self._reconciler.run([self._changes.fileno()] if self._changes else [])

    async def _add_rules(self) -> None:
        if self._changes is not None:
            self._changes.drain()
            await asyncio.to_thread(_open_addresses, self._addresses)


def _open_addresses(addresses: Collection[str]) -> None:
    """Add the rules that are missing, if firewalld filters this network namespace. Raises HostError."""
    if not addresses or (program := find_program("firewall-cmd")) is None:
        return
    failure = "unable to open the DNS server's address in firewalld"
    with as_host_error(failure, NftError, subprocess.SubprocessError):
        if not Table(_TABLE).exists():
            return
        command = [program, *(f"--add-rich-rule={_format_rule(address)}" for address in addresses)]
        result = subprocess.run(command, capture_output=True, text=True, timeout=_TIMEOUT_S, check=False)
    if result.returncode not in (0, _NOT_RUNNING):
        raise HostError(f"{failure}: {result.stderr.strip()}")


def _format_rule(address: str) -> str:
    family = "ipv6" if ":" in address else "ipv4"
    return f"rule priority={_LOWEST_PRIORITY} family={family} destination address={address} service name=dns accept"
