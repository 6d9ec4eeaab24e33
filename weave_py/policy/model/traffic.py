"""The terms in which policies describe traffic: directions, transport protocols and port ranges."""

from dataclasses import dataclass
from enum import Enum, IntEnum

ALL_PORTS = (0, 65535)
# The ICMP type of a ping, by IP version.
ECHO_REQUESTS = {4: 8, 6: 128}


class Direction(Enum):
    """A policy type, as seen from the selected pod. The value is the letter used in chain names."""

    INGRESS = "i"
    EGRESS = "e"

    # Directions are parts of many keys, and Enum computes its hash in Python.
    __hash__ = object.__hash__


class Protocol(IntEnum):
    """The transport protocols that a policy can name, with their IP protocol numbers."""

    TCP = 6
    UDP = 17
    SCTP = 132


@dataclass(frozen=True, slots=True, order=True)
class PortRange:
    """The ports `first` to `last` of a protocol, both included."""

    protocol: Protocol
    first: int
    last: int
