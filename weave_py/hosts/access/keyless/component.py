"""Removes the access rules when a router starts without a host key. They could never be updated there."""

import asyncio
from collections.abc import Iterator

from weave_py.hosts.access.section import STORE_KEY, decode_stored
from weave_py.router.daemon.core import CREATE_COMPONENTS, Core
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.flag import StoredFlag


@CREATE_COMPONENTS.register
def create_components(core: Core) -> Iterator[Component]:
    if not core.is_node and decode_stored((stored := StoredFlag(core.store, STORE_KEY)).text).version.is_on:
        yield RuleRemoval(core, stored)


class RuleRemoval(Component):
    """The removal of the tables and of the stored rules. It is repeated until it succeeds."""

    name = "access-removal"

    def __init__(self, core: Core, stored: StoredFlag) -> None:
        self._core, self._stored = core, stored

    async def run(self) -> None:
        await Reconciler(self.name, self._remove_rules, self._core.log, retry=TIMING.store_retry).run()

    async def _remove_rules(self) -> None:
        from weave_py.hosts.access.tracking import remove_rules

        await asyncio.to_thread(remove_rules, self._core.settings.bridge)
        await self._stored.write("")
        self._core.log.warning("The access rules are removed, since they need --key-file: everything is allowed")
