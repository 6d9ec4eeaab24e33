"""The targets of listed names' CNAME records. Sans-IO; times are monotonic seconds, and names are in wire format.

Netty and caching resolvers keep an alias for its TTL, and meanwhile ask only for its target. Trust passes only from a
listed name to the targets in its own response: a zone that points at a listed name gains nothing.
"""

import json
from collections import OrderedDict
from collections.abc import Iterator
from itertools import chain, islice, zip_longest
from typing import NamedTuple

from weave_py.policy.names.responses import format_name

MAX_PATTERN_ALIASES = 1000
_MAX_TARGET_ORIGINS = 100
# This many aliases fit into a response of the learner.
_MAX_ENCODED_ALIASES = 10_000


class Origin(NamedTuple):
    """A name whose chain leads to a target, until the first record on the way expires."""

    name: bytes
    expires: float


class AliasTargets:
    """The targets of CNAME records, with the names that lead to them.

    Each set has a bound of its own, so that one namespace's wildcard cannot displace the aliases of another.
    """

    def __init__(self) -> None:
        # By set and target: when each origin expires.
        self._by_set: dict[str, OrderedDict[bytes, dict[bytes, float]]] = {}

    def add_target(self, set_name: str, target: bytes, origin: Origin) -> None:
        """Record an alias's target. `set_name` names the set of the narrowest pattern that covers the origin."""
        targets = self._by_set.setdefault(set_name, OrderedDict())
        origins = targets[target] = targets.pop(target, {})
        origins[origin.name] = max(origin.expires, origins.get(origin.name, origin.expires))
        if len(origins) > _MAX_TARGET_ORIGINS:
            del origins[min(origins, key=origins.__getitem__)]
        if len(targets) > MAX_PATTERN_ALIASES:
            targets.popitem(last=False)

    def list_origins(self, target: bytes, now: float) -> list[Origin]:
        origins = (Origin(*item) for targets in self._by_set.values() for item in targets.get(target, {}).items())
        return [origin for origin in origins if origin.expires > now]

    def expire(self, now: float) -> None:
        self._by_set = {
            set_name: valid
            for set_name, targets in self._by_set.items()
            if (valid := OrderedDict(item for item in targets.items() if max(item[1].values()) > now))
        }

    def encode(self, epoch: float) -> str:
        """Return JSON for the next learner; `epoch` is the Unix time of monotonic 0. The sets share the room."""
        by_set = (self._list_rows(set_name, epoch) for set_name in self._by_set)
        newest_first = islice(filter(None, chain.from_iterable(zip_longest(*by_set))), _MAX_ENCODED_ALIASES)
        return json.dumps(list(newest_first)[::-1])

    def _list_rows(self, set_name: str, epoch: float) -> Iterator[tuple[str, str, str, float]]:
        for target, origins in reversed(self._by_set[set_name].items()):
            yield from ((set_name, target.hex(), name.hex(), epoch + expires) for name, expires in origins.items())

    def restore(self, text: str, epoch: float) -> None:
        """Add the result of `encode`. Raises ValueError if it is damaged."""
        try:
            for set_name, target, name, expires in json.loads(text):
                origin = Origin(bytes.fromhex(name), expires - epoch)
                # This fails unless the name is complete.
                format_name(origin.name)
                self.add_target(set_name, bytes.fromhex(target), origin)
        except (TypeError, IndexError) as error:
            raise ValueError(error) from None
