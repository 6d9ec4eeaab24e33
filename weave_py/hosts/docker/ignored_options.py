"""Reports the options that a Docker network ignores, because they were not checked at its creation, as by Weave Net."""

import logging
from collections.abc import Iterable, Mapping
from typing import Any

from weave_py.hosts.docker.errors import PluginError
from weave_py.hosts.docker.interfaces import NetworkStore
from weave_py.hosts.docker.options import NetworkOptions, escape_text, parse_options
from weave_py.hosts.docker.plugin import DRIVERS


class IgnoredOptions:
    """Logs each network's ignored options once."""

    def __init__(self, stored: NetworkStore, log: logging.Logger) -> None:
        self._stored = stored
        self._log = log
        self._inspected: set[str] = set()

    async def log_new(self, listed: Iterable[Mapping[str, Any]]) -> None:
        """Inspect the networks that the engine's previous list did not have."""
        networks = {str(network.get("Id")): network for network in listed if network.get("Driver") in DRIVERS}
        for ident in networks.keys() - self._inspected:
            try:
                stored = await self._stored.load_options(ident)
            except PluginError:
                # The network was removed meanwhile.
                continue
            for name, value in ({} if stored.strict else networks[ident].get("Options") or {}).items():
                parsed, problems = parse_options({name: value})
                if problems or (parsed.mtu, parsed.interface_prefix) != (0, NetworkOptions().interface_prefix):
                    self._log.warning(
                        "Docker's network %s was created by an earlier release and ignores its option %s",
                        *(escape_text(str(networks[ident].get("Name"))), escape_text(name)),
                    )
        self._inspected = set(networks)
