"""Decides which pod owns each sandbox of this node. Sans-IO.

The evidence is the address in a pod's status, which appears after the sandbox and outlasts it. So a status can claim
only a port that existed when it arrived, and of two claims the later one wins. A status is new if it has other
addresses or a later start of a container.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from weave_py.npc.model.objects import Pod, PodAddresses, PodKey

# The time that the kubelet gets to name the owner of a sandbox, before a status that seems too old counts again.
RECLAIM_AFTER_S = 30.0


class Sandbox(NamedTuple):
    """A pod's network namespace: its port on the node, and its addresses within the node's podCIDRs."""

    ifindex: int
    port: str
    addresses: tuple[bytes, ...]


@dataclass(slots=True)
class _Claim:
    """A status, with the indexes of the `ports` it may describe. `expects_port` until one is found or ruled out."""

    addresses: tuple[bytes, ...]
    started: float
    arrived: float
    ports: set[int]
    expects_port: bool = True
    # The ports of a status that seems to precede the boot, until the kubelet has had time to correct it.
    withheld: set[int] | None = None


class SandboxOwners:
    """`owned` has the sandbox of each pod, by UID. `orphans` are the sandboxes whose Pod has ended or was deleted.

    `waiting` has all other sandboxes, and `missing` the pods whose current status never had one, each since when.
    `booted` is the Unix time of the node's boot. `candidates` are the ports that exist, recognised or not.
    """

    def __init__(self, booted: float = 0.0) -> None:
        self.owned: dict[str, Sandbox] = {}
        self.orphans: set[Sandbox] = set()
        self.waiting: dict[Sandbox, float] = {}
        self.missing: dict[str, float] = {}
        self.booted = booted
        self.candidates: Collection[Sandbox] = ()
        self._claims: dict[str, _Claim] = {}
        self._published: dict[str, PodAddresses] = {}
        self._unopened: set[int] = set()

    def restore(self, published: Mapping[PodKey, PodAddresses], unopened: Collection[Sandbox]) -> None:
        """Take over what the previous process of this boot has published. It never opened `unopened`."""
        self._published = {one.uid: one for one in published.values()}
        self._unopened = {one.ifindex for one in unopened}

    def update(self, pods: Collection[Pod], sandboxes: Collection[Sandbox], now: float, *, is_current: bool) -> None:
        """The `sandboxes` must have been read after the `pods`. `is_current`: new Pods are being received."""
        claims = self._claims = {pod.uid: self._update_claim(pod, sandboxes, now) for pod in pods}
        self.orphans.update(sandbox for uid, sandbox in self.owned.items() if uid not in claims)
        if is_current:
            self._confirm_claims(pods, now)
        claimants = [pod for pod in pods if claims[pod.uid].addresses and not pod.lacks_sandbox]
        claimants.sort(key=lambda pod: (claims[pod.uid].started, claims[pod.uid].arrived, pod.created), reverse=True)
        self._assign_sandboxes(claimants, sandboxes)
        if is_current and len(claimants) == len(pods) and self._renew_claims(now):
            self._assign_sandboxes(claimants, sandboxes)
        free = set(sandboxes).difference(self.owned.values())
        self.orphans &= free
        self.waiting = {sandbox: self.waiting.get(sandbox, now) for sandbox in free - self.orphans}
        self.missing = {pod.uid: self.missing.get(pod.uid, now) for pod in claimants if claims[pod.uid].expects_port}

    def _update_claim(self, pod: Pod, sandboxes: Collection[Sandbox], now: float) -> _Claim:
        earlier = self._claims.get(pod.uid)
        if earlier and (not pod.addresses or (pod.addresses == earlier.addresses and pod.started <= earlier.started)):
            return earlier
        claim = _Claim(pod.addresses, pod.started, now, {one.ifindex for one in (*sandboxes, *self.candidates)})
        was_current = False
        if (published := self._published.pop(pod.uid, None)) and published.accounts_for(pod.addresses):
            if pod.started <= published.started:
                claim.ports -= self._unopened
            claim.expects_port = was_current = bool(published.addresses)
        if 0 < pod.started < self.booted and not was_current:
            claim.withheld, claim.ports, claim.expects_port = claim.ports, set(), False
        return claim

    def _confirm_claims(self, pods: Collection[Pod], now: float) -> None:
        """A status that the kubelet leaves as it is belongs to this boot: the clock was set forward."""
        for pod in pods:
            claim = self._claims[pod.uid]
            if pod.lacks_sandbox or not pod.addresses or pod.uid in self.owned:
                claim.withheld = None
            elif claim.withheld is not None and now - claim.arrived >= RECLAIM_AFTER_S:
                claim.ports = claim.withheld - {one.ifindex for one in self.orphans}
                claim.withheld, claim.expects_port = None, True

    def _assign_sandboxes(self, claimants: Collection[Pod], sandboxes: Collection[Sandbox]) -> None:
        holders: dict[bytes, list[Sandbox]] = {}
        for sandbox in sandboxes:
            for address in sandbox.addresses:
                holders.setdefault(address, []).append(sandbox)
        owners: dict[Sandbox, str] = {}
        for pod in claimants:
            claim = self._claims[pod.uid]
            found = [one for held in claim.addresses for one in holders.get(held, ()) if one.ifindex in claim.ports]
            if found:
                # Of two sandboxes with the address, one has configured it beside its own.
                # Or it has outlasted the release of its address.
                own = self.owned.get(pod.uid)
                sandbox = min(found, key=lambda one: (one != own, one in self.orphans, len(one.addresses), one))
                has_won = owners.setdefault(sandbox, pod.uid) == pod.uid
                claim.ports, claim.expects_port = {sandbox.ifindex} if has_won else set(), False
        self.owned = {uid: sandbox for sandbox, uid in owners.items()}

    def _renew_claims(self, now: float) -> bool:
        """Let old statuses claim the overdue sandboxes, if no other pod can own these.

        A current status seems old if the clock was set back, or if no container has started in the new sandbox.
        """
        taken = set(self.owned.values())
        overdue = [one for one, since in self.waiting.items() if now - since >= RECLAIM_AFTER_S and one not in taken]
        addresses = {address for one in overdue for address in one.addresses}
        seekers = [claim for uid, claim in self._claims.items() if uid not in self.owned]
        if any(addresses.isdisjoint(claim.addresses) for claim in seekers):
            return False
        for claim in seekers:
            claim.ports = {one.ifindex for one in overdue}
        return bool(seekers)

    def is_undecided(self, pod: Pod) -> bool:
        """Whether its status may still turn out to be of this boot."""
        return pod.uid in self._claims and self._claims[pod.uid].withheld is not None

    def list_claimed(self) -> list[Sandbox]:
        """Return the owned sandboxes, and the waiting ones that a status may still turn out to describe."""
        return [*self.owned.values()] + [
            one
            for uid, claim in self._claims.items()
            for one in self.waiting
            if one.ifindex in (claim.ports if uid in self.missing else claim.withheld or ())
            and (not one.addresses or not set(one.addresses).isdisjoint(claim.addresses))
        ]

    def list_addresses(self, pod: Pod) -> tuple[bytes, ...]:
        """Return those of the pod's status, and of its sandbox in other families; none if it has no sandbox."""
        if (sandbox := self.owned.get(pod.uid)) is None:
            return ()
        sizes = set(map(len, pod.addresses))
        return (*pod.addresses, *(address for address in sandbox.addresses if len(address) not in sizes))
