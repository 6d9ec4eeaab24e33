"""The learner's watchdog: the kernel queues DNS responses only while the learner keeps renewing it.

This bounds the wait if no process can release them, as in a frozen container. A datagram renews the watchdog, not a
transaction: each transaction changes the ruleset's generation, which makes other programs repeat theirs.
"""

import contextlib
import socket

from linux.nft import expressions as nf
from linux.nft.elements import Key
from linux.nft.ruleset import Hook, Transaction

# The kernel holds no further response this long after the learner's last renewal. weave-npc normally acts sooner.
_TIMEOUT_S = 2.0
_RENEWAL_INTERVAL_S = 0.5
_CHAIN = "renewals"
_SET = "lease"
# One element is valid at a time, but expired ones count until the kernel collects them.
_SET_SIZE = 64
# The set needs a key that renewals and responses have in common. Their tc priority is 0.
_KEY = [nf.PacketField.PRIORITY]
# The chain runs before conntrack and before any firewall that might drop a renewal.
_HOOK_PRIORITY = -500
# The discard port (RFC 863).
_ADDRESS, _PORT, _PAYLOAD = "127.0.0.1", 9, b"weave-npc lease"


def add_watchdog_objects(change: Transaction) -> None:
    """Add the set, and the chain that consumes renewals."""
    change.add_dynamic_set(_SET, Key.TC_CLASS, size=_SET_SIZE, timeout=_TIMEOUT_S)
    change.add_chain(_CHAIN, Hook.OUTPUT, _HOOK_PRIORITY)
    is_renewal = nf.destination_port(nf.TransportProtocol.UDP, _PORT) + nf.udp_payload_starts_with(_PAYLOAD)
    renew = nf.set_priority(0) + nf.update_set(_KEY, _SET, nf.counter())
    change.add_rule(_CHAIN, is_renewal, nf.ip_destination(_ADDRESS), renew, nf.drop())


def match_expired_watchdog() -> nf.Expression:
    """Match packets of tc priority 0 while the watchdog has expired."""
    return nf.in_set(_KEY, _SET, negate=True)


class Watchdog:
    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.due_at = 0.0

    def renew(self, now: float) -> None:
        self.due_at = now + _RENEWAL_INTERVAL_S
        # The rule drops the datagram, which the kernel reports as EPERM.
        with contextlib.suppress(PermissionError, BlockingIOError):
            self._socket.sendto(_PAYLOAD, socket.MSG_DONTWAIT, (_ADDRESS, _PORT))
