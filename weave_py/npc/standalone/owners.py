"""Matches the sandboxes of this node with its pods. Sans-IO.

The container runtime records the pod of each sandbox. A pod's status is no evidence: it appears late, and outlasts the
sandbox.
"""

from collections.abc import Collection
from typing import NamedTuple


class Sandbox(NamedTuple):
    """A pod's network namespace: its port on the node, its addresses, and the pod's ID."""

    ifindex: int
    port: str
    addresses: tuple[bytes, ...]
    pod_id: str


class SandboxOwners:
    """`owned` has the sandbox of each pod, by ID. `orphans` have lost their pod.

    `waiting` has the sandboxes whose pod has not been seen, each since when.
    """

    def __init__(self) -> None:
        self.owned: dict[str, Sandbox] = {}
        self.orphans: set[Sandbox] = set()
        self.waiting: dict[Sandbox, float] = {}

    def update(self, pod_ids: Collection[str], sandboxes: Collection[Sandbox], now: float) -> None:
        """Of two sandboxes with one pod or one address, the older has outlasted its CNI DEL."""
        self.orphans.update(self.owned.values())
        self.owned, taken = {}, set[bytes]()
        for sandbox in sorted(sandboxes, reverse=True):
            if sandbox.pod_id in pod_ids and taken.isdisjoint(sandbox.addresses):
                self.owned.setdefault(sandbox.pod_id, sandbox)
            taken.update(sandbox.addresses)
        free = set(sandboxes).difference(self.owned.values())
        self.orphans = {one for one in free if one in self.orphans or one.pod_id in pod_ids}
        self.waiting = {sandbox: self.waiting.get(sandbox, now) for sandbox in free - self.orphans}
