"""Options of a network, as `docker network create -o NAME=VALUE` passes them."""

from collections.abc import Mapping
from typing import NamedTuple

from moby.errors import PluginError

MULTICAST = "works.weave.multicast"
HAIRPIN = "works.weave.hairpin"
FOREIGN_ADDRESSES = "works.weave.foreign-ipam"
_GENERIC = "com.docker.network.generic"
# The values that Go's strconv.ParseBool accepts, so that files written for Weave Net mean the same.
_TRUE = frozenset(("1", "t", "T", "TRUE", "true", "True"))
_FALSE = frozenset(("0", "f", "F", "FALSE", "false", "False"))


class NetworkOptions(NamedTuple):
    """`multicast`: containers get a multicast route. `foreign_addresses`: another IPAM driver is accepted.

    `hairpin`: the bridge may send a frame back to the port that it came from.
    """

    multicast: bool = False
    foreign_addresses: bool = False
    unknown: tuple[str, ...] = ()
    hairpin: bool = True


def parse_options(options: Mapping[str, object]) -> NetworkOptions:
    """The options of a CreateNetwork call, or of a network as the engine's API shows it. Raises PluginError."""
    generic = options.get(_GENERIC, options)
    given = generic if isinstance(generic, Mapping) else {}
    known = {name: _boolean(name, given[name]) for name in (MULTICAST, FOREIGN_ADDRESSES, HAIRPIN) if name in given}
    unknown = tuple(
        str(name) for name in given if name not in known and not str(name).startswith("com.docker.network.")
    )
    return NetworkOptions(
        known.get(MULTICAST, False), known.get(FOREIGN_ADDRESSES, False), unknown, known.get(HAIRPIN, True)
    )


def _boolean(name: str, value: object) -> bool:
    """An empty value means true."""
    text = str(value)
    if text in _TRUE or not text:
        return True
    if text in _FALSE:
        return False
    raise PluginError(f'unrecognized value "{text}" for option {name}')
