"""The interfaces through which the network plugin uses the rest of the router. Sans-IO."""

from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import NamedTuple, Protocol

from weave_py.hosts.docker.options import NetworkOptions
from weave_py.shared.ipam.interfaces import Address


class EngineState(NamedTuple):
    """What the engine reports: the mesh addresses of its endpoints, and the IDs of its stopped containers."""

    addresses: Collection[Address] = ()
    stopped: Collection[str] = ()


# Raises PluginError.
FetchEngineState = Callable[[], Awaitable[EngineState]]


class NetworkStore(Protocol):
    """Stores the options of networks, which the engine passes only when a network is created."""

    async def load_options(self, network: str) -> NetworkOptions: ...
    async def store_options(self, network: str, options: NetworkOptions) -> None: ...
    async def delete_options(self, network: str) -> None: ...


class FlagStore(Protocol):
    """The part of the state file that stores texts by name. Its methods block, and raise StoreError."""

    def flag(self, name: str) -> str | None: ...
    def set_flag(self, name: str, value: str) -> None: ...


# The decoded body of a call, or a response before it is encoded.
Document = Mapping[str, object]
