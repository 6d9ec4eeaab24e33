"""Decides which pod owns each sandbox of this node. Sans-IO.

The only evidence is the address in a pod's status, which appears after the sandbox and outlasts it. A status is *stale*
once it has been seen without a sandbox of its own. It then gives no claim to the next sandbox with that address, unless
no other pod can be the owner: a pod may get its address again, and its status does not show that.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from weave_py.npc.model.objects import Pod, PodAddresses, PodKey

# The time that the Pod of a new sandbox gets to arrive, before a stale status counts again.
RECLAIM_AFTER_S = 10.0


class Sandbox(NamedTuple):
    """A pod's network namespace: its port on the node, and its addresses within the node's podCIDRs."""

    ifindex: int
    port: str
    addresses: tuple[bytes, ...]


class SandboxOwners:
    """`owned` has the sandbox of each pod, by UID. `orphans` are the sandboxes whose Pod has ended or was deleted.

    `waiting` has all other sandboxes, and `missing` the pods whose status never had a sandbox, each since when.
    """

    def __init__(self) -> None:
        self.owned: dict[str, Sandbox] = {}
        self.orphans: set[Sandbox] = set()
        self.waiting: dict[Sandbox, float] = {}
        self.missing: dict[str, float] = {}
        self._stale: set[tuple[str, tuple[bytes, ...]]] = set()

    def restore(self, published: Mapping[PodKey, PodAddresses], unopened: Collection[Sandbox]) -> None:
        """Find the stale statuses in what the previous process has published. It never opened `unopened`."""
        reused = {address for sandbox in unopened for address in sandbox.addresses}
        for uid, addresses, outdated in published.values():
            if not reused.isdisjoint(addresses + outdated):
                self._stale.add((uid, outdated or addresses))

    def update(self, pods: Collection[Pod], sandboxes: Collection[Sandbox], now: float, *, is_current: bool) -> None:
        """The `sandboxes` must have been read after the `pods`. `is_current`: new Pods are being received."""
        by_uid, free = {pod.uid: pod for pod in pods}, set(sandboxes)
        for uid, sandbox in list(self.owned.items()):
            pod = by_uid.get(uid)
            if pod is None:
                self.orphans.add(self.owned.pop(uid))
            elif pod.addresses and not _has_address(pod, sandbox):
                del self.owned[uid]
            elif sandbox not in free:
                del self.owned[uid]
                self._stale.add((uid, pod.addresses))
        free.difference_update(self.owned.values())
        seekers = sorted((pod for pod in pods if pod.uid not in self.owned), key=lambda pod: pod.created, reverse=True)
        for pod in seekers:
            if (pod.uid, pod.addresses) not in self._stale:
                self._assign_sandbox(pod, free)
        seekers = [pod for pod in seekers if pod.uid not in self.owned]
        if is_current:
            self._reclaim_sandboxes(
                seekers, {one for one in free if now - self.waiting.get(one, now) >= RECLAIM_AFTER_S}
            )
        free.difference_update(self.owned.values())
        self.orphans &= free
        self.waiting = {sandbox: self.waiting.get(sandbox, now) for sandbox in free - self.orphans}
        stale = {(pod.uid, pod.addresses) for pod in seekers if pod.addresses and pod.uid not in self.owned}
        missing = (uid for uid, addresses in stale if uid in self.missing or (uid, addresses) not in self._stale)
        self.missing, self._stale = {uid: self.missing.get(uid, now) for uid in missing}, stale

    def _assign_sandbox(self, pod: Pod, free: set[Sandbox]) -> None:
        """Of two sandboxes with the address, one has configured it beside its own."""
        if matching := [sandbox for sandbox in free if _has_address(pod, sandbox)]:
            self.owned[pod.uid] = min(matching, key=lambda sandbox: (len(sandbox.addresses), sandbox))
            free.remove(self.owned[pod.uid])

    def _reclaim_sandboxes(self, seekers: Collection[Pod], overdue: set[Sandbox]) -> None:
        if all(any(_has_address(pod, sandbox) for sandbox in overdue) for pod in seekers):
            for pod in seekers:
                self._assign_sandbox(pod, overdue)

    def list_addresses(self, pod: Pod) -> tuple[bytes, ...]:
        """Return those of the pod's status, and of its sandbox in other families; none if it has no sandbox."""
        if (sandbox := self.owned.get(pod.uid)) is None:
            return ()
        sizes = set(map(len, pod.addresses))
        return (*pod.addresses, *(address for address in sandbox.addresses if len(address) not in sizes))


def _has_address(pod: Pod, sandbox: Sandbox) -> bool:
    return not set(pod.addresses).isdisjoint(sandbox.addresses)
