"""Stores which pods of this node started with which addresses, for the next run of weave-npc.

A pod's status names its address some time after the start. Until then only weave-npc knows the owner, so a restart
without this file would take the rules from a running pod. The file is beside the socket, in a directory that a reboot
clears.
"""

import contextlib
import json
import os
from dataclasses import dataclass, field
from pathlib import Path

PodKey = tuple[str, str]


@dataclass(slots=True)
class Interfaces:
    """A pod's addresses in network byte order, by interface."""

    uid: str
    addresses: dict[str, tuple[bytes, ...]] = field(default_factory=dict)

    def all(self) -> tuple[bytes, ...]:
        """The addresses of all interfaces."""
        return tuple(address for listed in self.addresses.values() for address in listed)


class Admitted:
    """Pods by namespace and name. `keep` writes `pods` to the file if `changed`; without a path it does nothing."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self.pods: dict[PodKey, Interfaces] = {}
        self.changed = False
        # A missing or truncated file counts as empty.
        if path is not None:
            with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
                self.pods = {(one["namespace"], one["name"]): _interfaces(one) for one in json.loads(path.read_text())}

    def keep(self) -> None:
        """Write the whole file, or leave it as it is. Raises OSError."""
        if self._path is None or not self.changed:
            return
        rows = [
            {
                "namespace": namespace,
                "name": name,
                "uid": one.uid,
                "addresses": {key: [each.hex() for each in listed] for key, listed in one.addresses.items()},
            }
            for (namespace, name), one in self.pods.items()
        ]
        fresh = self._path.with_suffix(".new")
        try:
            fresh.unlink(missing_ok=True)
            fresh.touch(0o600)
            fresh.write_text(json.dumps(rows))
            # No fsync: the content has no meaning after a reboot.
            os.replace(fresh, self._path)
        except OSError:
            fresh.unlink(missing_ok=True)
            raise
        self.changed = False


def _interfaces(row: dict[str, object]) -> Interfaces:
    addresses = row["addresses"]
    if not isinstance(addresses, dict):
        raise ValueError("addresses are given by interface")
    listed = {str(key): tuple(bytes.fromhex(each) for each in found) for key, found in addresses.items()}
    return Interfaces(str(row["uid"]), listed)
