"""Evaluates the record of the probes: which frames were lost or duplicated, and when delivery recovered. Sans-IO.

Times are monotonic seconds.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import StrEnum

# The intervals of the datagrams in a UDP flow, and of probes.
DATAGRAM_INTERVAL_S, TICK_S = 0.1, 0.05
BROADCAST = "255.255.255.255"


class Traffic(StrEnum):
    """The classes of frames whose healing is measured separately."""

    IPV4 = "IPv4"
    IPV6 = "IPv6"
    FLOODS = "floods"


@dataclass(eq=False, slots=True)
class Endpoint:
    """A container that sends and receives probes. It exists from `since` to `until`, and has joined `groups`."""

    name: str
    host: int
    address: str
    address6: str
    since: float = 0.0
    until: float = math.inf
    groups: frozenset[int] = frozenset()

    def find_address(self, family: Traffic) -> str:
        return self.address6 if family is Traffic.IPV6 else self.address

    def __str__(self) -> str:
        return f"{self.name} on host {self.host}"


@dataclass(slots=True)
class Probe:
    """One numbered frame. `arrivals`: the time of each copy, by receiver. `in_flow`: it belongs to a UDP flow."""

    traffic: Traffic
    sender: Endpoint
    destination: str
    size: int
    receivers: tuple[Endpoint, ...]
    sent: float
    arrivals: dict[Endpoint, list[float]] = field(default_factory=dict)
    in_flow: bool = False

    def list_missing(self) -> list[Endpoint]:
        """The receivers that have no copy yet."""
        return [receiver for receiver in self.receivers if receiver not in self.arrivals]


@dataclass(frozen=True, slots=True)
class Delivery:
    """A frame that one receiver did not get exactly once."""

    probe: Probe
    receiver: Endpoint
    copies: int

    def describe(self, origin: float) -> str:
        """Format the delivery as one line, with its time relative to `origin`."""
        probe = self.probe
        frame = f"{probe.size} bytes from {probe.sender} to {probe.destination} at {probe.sent - origin:+.1f} s"
        delays = ", ".join(f"{arrival - probe.sent:.2f}" for arrival in probe.arrivals.get(self.receiver, [])[:2])
        return f"{frame}: {self.copies} copies at {self.receiver}" + (f", after {delays} s" if delays else "")


def find_duplicates(probes: Iterable[Probe]) -> Iterator[Delivery]:
    """The frames that arrived more than once. A sender gets its own floods from its kernel and its hairpin port."""
    for probe in probes:
        for receiver, times in probe.arrivals.items():
            if len(times) > 1 and receiver is not probe.sender:
                yield Delivery(probe, receiver, len(times))


def find_losses(probes: Iterable[Probe]) -> Iterator[Delivery]:
    """The frames that did not arrive, between containers that still exist."""
    for probe in probes:
        for receiver in probe.list_missing():
            if probe.sender.until == receiver.until == math.inf:
                yield Delivery(probe, receiver, 0)


def measure_delay(loss: Delivery, healed: float) -> float:
    """Return the time from the healing to a lost frame. For a container attached later, it counts from the attach."""
    return loss.probe.sent - max(healed, loss.probe.sender.since, loss.receiver.since)


def find_completion(round_: Iterable[Probe], traffic: Traffic) -> float:
    """When the last frame of one class in a round arrived; infinite while one is missing."""
    return max(
        (
            probe.arrivals.get(receiver, [math.inf])[0]
            for probe in round_
            if probe.traffic is traffic
            for receiver in probe.receivers
        ),
        default=0.0,
    )
