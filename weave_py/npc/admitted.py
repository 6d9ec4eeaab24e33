"""Persists the addresses with which the pods of this node started, for the next weave-npc process.

A pod's status shows its address only some time after the pod has started. Until then only weave-npc knows the owner of
the address, so without this file a restart would remove the rules of a running pod. The file is next to the control
socket, in a directory that a reboot clears.
"""

import contextlib
import json
import os
from dataclasses import dataclass, field
from pathlib import Path

from weave_py.npc.model.objects import PodKey


@dataclass(slots=True)
class PodInterfaces:
    """A pod's addresses in network byte order, by interface."""

    uid: str
    addresses: dict[str, tuple[bytes, ...]] = field(default_factory=dict)

    def all_addresses(self) -> tuple[bytes, ...]:
        return tuple(address for addresses in self.addresses.values() for address in addresses)


class AdmittedPods:
    """The admitted pods by namespace and name. Set `changed` after editing `pods`. Without a path nothing is stored."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self.pods: dict[PodKey, PodInterfaces] = {}
        self.changed = False
        # A missing or truncated file counts as empty.
        if path is not None:
            with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
                self.pods = {(row["namespace"], row["name"]): _parse_row(row) for row in json.loads(path.read_text())}

    def save(self) -> None:
        """Replace the file atomically if `changed` is set. Raises OSError."""
        if self._path is None or not self.changed:
            return
        rows = [
            {
                "namespace": namespace,
                "name": name,
                "uid": pod.uid,
                "addresses": {interface: list(map(bytes.hex, packed)) for interface, packed in pod.addresses.items()},
            }
            for (namespace, name), pod in self.pods.items()
        ]
        temporary = self._path.with_suffix(".new")
        try:
            temporary.unlink(missing_ok=True)
            temporary.touch(0o600)
            temporary.write_text(json.dumps(rows))
            # No fsync: the content has no meaning after a reboot.
            os.replace(temporary, self._path)
        except OSError:
            temporary.unlink(missing_ok=True)
            raise
        self.changed = False


def _parse_row(row: dict[str, object]) -> PodInterfaces:
    addresses = row["addresses"]
    if not isinstance(addresses, dict):
        raise ValueError("addresses must be a map by interface")
    parsed = {str(interface): tuple(map(bytes.fromhex, texts)) for interface, texts in addresses.items()}
    return PodInterfaces(str(row["uid"]), parsed)
