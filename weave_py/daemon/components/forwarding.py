"""The data paths as a component. `weave_py.daemon.datapaths` builds them."""

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from linux.errors import HostError
from weave_py.daemon.api import bypass
from weave_py.daemon.component import Component, Tasks
from weave_py.daemon.datapaths.assembly import DataPaths
from weave_py.daemon.timing import TIMING
from weave_py.http.messages import Routes


class Forwarding(Component):
    """The forwarding of frames. `enable_bypass` and `lower_container_mtus` block, and run in a thread."""

    def __init__(
        self,
        datapaths: DataPaths,
        enable_bypass: Callable[[], str],
        lower_container_mtus: Callable[[], None],
        log: logging.Logger,
    ) -> None:
        self._datapaths = datapaths
        self._enable_bypass = enable_bypass
        self._lower_container_mtus = lower_container_mtus
        self._log = log

    def list_tasks(self) -> Tasks:
        return {
            "mac-expiry": self._datapaths.expire_macs,
            "inherited-datapath": self._datapaths.retire_inherited,
            "container-mtu": self._correct_mtus,
        }

    async def stop(self) -> None:
        self._datapaths.close()

    def add_routes(self, routes: Routes) -> None:
        bypass.add_routes(routes, partial(asyncio.to_thread, self._enable_bypass))

    async def _correct_mtus(self) -> None:
        await asyncio.sleep(TIMING.cleanup_deferral)
        try:
            await asyncio.to_thread(self._lower_container_mtus)
        except (HostError, OSError) as error:
            self._log.error("unable to lower the MTU of containers: %s", error)
