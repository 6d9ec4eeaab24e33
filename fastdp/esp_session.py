"""Installs and rotates the security associations of one encrypted link. Source: docs/protocol/vxlan.md, "ESP"."""

import contextlib
import secrets
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from fastdp import esp, udp
from fastdp.codec import IPV6_EXTRA_BYTES, OVERHEAD_BYTES
from linux.netlink.xfrm import Xfrm, XfrmDirection, XfrmError, XfrmPolicy, XfrmState
from linux.nft.wire import NftError
from mesh.base.names import PeerName

# This identifies our associations and policies: "weav" as a number.
REQID = 0x77656176
_NOBODY = PeerName(0)
# A trial survives some loss. Its packets begin with flags that neither VXLAN nor the rule for ESP in UDP accepts.
_TRIAL_PACKETS, _TRIAL_FLAGS = 3, b"\x80"


class IpsecError(Exception):
    """The kernel cannot encrypt. The message is one line for people."""


@contextlib.contextmanager
def as_ipsec_error() -> Iterator[None]:
    try:
        yield
    except (XfrmError, NftError, OSError) as error:
        raise IpsecError(f"IPsec: {error}") from error


class TrafficSelector(NamedTuple):
    """A traffic selector: the packets between two hosts to one UDP port."""

    local: str
    remote: str
    port: int

    def inbound(self) -> XfrmPolicy:
        """Return the policy for incoming packets, which accepts any of our associations."""
        return XfrmPolicy(XfrmDirection.IN, self.remote, self.local, self.port, 0, REQID)

    def outbound(self, spi: int) -> XfrmPolicy:
        """Return the policy for outgoing packets: they use this association (0: any of ours), or are dropped."""
        return XfrmPolicy(XfrmDirection.OUT, self.local, self.remote, self.port, spi, REQID)

    def policies(self, spi: int) -> tuple[XfrmPolicy, XfrmPolicy]:
        return self.inbound(), self.outbound(spi)


class Associations(NamedTuple):
    """The associations of a session with their counters. A missing one is None."""

    inbound: XfrmState | None = None
    outbound: XfrmState | None = None
    problem: str = ""  # why they could not be read


class SessionHost(Protocol):
    """What all sessions of a host share (`fastdp.ipsec.Ipsec`)."""

    xfrm: Xfrm
    lifetime: int

    def add_session(self, session: EspSession) -> None: ...

    def set_outbound_spi(self, session: EspSession, spi: int) -> None: ...

    def end_session(self, session: EspSession) -> None: ...

    def ensure_receiver(self, local: str) -> None: ...

    def after_linger(self, remove: Callable[[], None]) -> None: ...


@dataclass(slots=True, eq=False, repr=False)
class EspSession:
    """The security associations of one connection; the latest inbound one is last. All methods raise IpsecError.

    They wait for the kernel, so only the `KernelThread` calls them, apart from `read_mtu_in_udp`.
    """

    ipsec: SessionHost
    selector: TrafficSelector
    # The session keys from which our keys and the peer's are derived. They differ for a moment during rekeying.
    key: bytes = b""
    peer_key: bytes = b""
    ourself: PeerName = _NOBODY
    peer: PeerName = _NOBODY
    supports_udp: bool = False  # the peer has announced ESP in UDP
    receives_in_udp: bool = False  # our keys request ESP in UDP
    inbound: list[XfrmState] = field(default_factory=list)
    outbound: XfrmState | None = None
    trial: XfrmState | None = None
    is_protected: bool = False  # the policies and the packet rules block cleartext
    ended: bool = False
    link_works: Callable[[], bool] = lambda: False

    def open(self) -> None:
        """Block cleartext, and hold back packets until the peer's key is known."""
        self.ipsec.add_session(self)
        self.is_protected = True

    def _require_protection(self) -> None:
        """Steps that were queued behind a failed `open` must install no key."""
        if not self.is_protected:
            raise IpsecError("IPsec: cleartext is not blocked")

    def set_key(self, key: bytes) -> None:
        """Begin rekeying: derive our next keys from this session key."""
        self.key = key

    def create_inbound_key(self) -> bytes:
        """Create a key for incoming packets, and return the message for the peer. The current key stays valid."""
        self._require_protection()
        with as_ipsec_error():
            self.ipsec.xfrm.set_policy(self.selector.inbound())
            state, message = self._add_inbound(self.receives_in_udp)
            self.inbound.append(state)
            self._prune_inbound()
        return message

    def switch_encapsulation(self, in_udp: bool) -> bytes:
        """Like `create_inbound_key`, for packets with this encapsulation from now on."""
        self.receives_in_udp = in_udp
        self.ipsec.after_linger(self._remove_old_inbound)
        return self.create_inbound_key()

    def _add_inbound(self, in_udp: bool) -> tuple[XfrmState, bytes]:
        """Add an association for incoming packets. Return it, and the message that announces its key."""
        xfrm, selector, nonce = self.ipsec.xfrm, self.selector, secrets.token_bytes(esp.NONCE_BYTES)
        if in_udp:
            self.ipsec.ensure_receiver(selector.local)
        spi = xfrm.allocate_spi(selector.remote, selector.local, REQID, esp.UDP_SPIS if in_udp else esp.PLAIN_SPIS)
        state = XfrmState(selector.remote, selector.local, spi, REQID, udp_port=selector.port if in_udp else 0)
        xfrm.update_sa(state._replace(lifetime=self.ipsec.lifetime), esp.derive_key(self.key, nonce, self.ourself))
        return state, esp.pack_key_message(nonce, spi)

    def _prune_inbound(self) -> None:
        """Keep the latest association and one older one: the last that received packets, or else the first.

        The peer may not know the newer ones, since its control connection can be interrupted together with the link.
        """
        *older, latest = self.inbound
        if len(older) > 1:
            used = [state for state in older if self._has_received(state)]
            survivor = used[-1] if used else older[0]
            for state in older:
                if state is not survivor:
                    self.ipsec.xfrm.delete_sa(state)
            self.inbound = [survivor, latest]

    def _has_received(self, state: XfrmState) -> bool:
        current = self.ipsec.xfrm.get_sa(state)
        return current is not None and current.packets > 0

    def install_outbound_key(self, payload: bytes) -> bool:
        """Send under the key in the peer's message, and return `sends_in_udp`. Also raises esp.KeyMessageError."""
        previous = self.outbound
        with as_ipsec_error():
            self.outbound = self._add_outbound(payload)
            self.ipsec.set_outbound_spi(self, self.outbound.spi)
            if previous is not None:
                self.ipsec.xfrm.delete_sa(previous)
        return self.sends_in_udp

    def _add_outbound(self, payload: bytes) -> XfrmState:
        self._require_protection()
        nonce, spi = esp.unpack_key_message(payload)
        udp_port = self.selector.port if self.supports_udp and spi in esp.UDP_SPIS else 0
        state = XfrmState(self.selector.local, self.selector.remote, spi, REQID, udp_port=udp_port)
        key = esp.derive_key(self.peer_key, nonce, self.peer)
        self.ipsec.xfrm.add_sa(state._replace(lifetime=self.ipsec.lifetime), key)
        return state

    @property
    def sends_in_udp(self) -> bool:
        return self.outbound is not None and self.outbound.udp_port != 0

    def use_key(self) -> None:
        """Finish rekeying: the peer has the new session key too. Packets under the old one arrive for a while."""
        self.peer_key = self.key
        self.ipsec.after_linger(self._remove_old_inbound)

    def _remove_old_inbound(self) -> None:
        if self.inbound and not self.ended and self._has_received(self.inbound[-1]):
            *older, latest = self.inbound
            for state in older:
                self.ipsec.xfrm.delete_sa(state)
            self.inbound = [latest]

    def open_trial(self, in_udp: bool) -> bytes:
        """Create a key for one trial of an encapsulation (`fastdp.esp_trials`), and return the message for the peer."""
        self.close_trial()
        with as_ipsec_error():
            self.trial, message = self._add_inbound(in_udp)
        return message

    def send_trial(self, payload: bytes, size: int) -> None:
        """Send datagrams of `size` bytes under the peer's trial key. Also raises esp.KeyMessageError."""
        with as_ipsec_error():
            state = self._add_outbound(payload)
            # Packets that cannot be sent are lost, which is what the peer wants to find out.
            policy = self.selector.outbound(state.spi)
            with contextlib.suppress(OSError), udp.connect_socket(*self.selector, policy) as sock:
                for _ in range(_TRIAL_PACKETS):
                    sock.send(_TRIAL_FLAGS.ljust(size, b"\0"))
            self.ipsec.xfrm.delete_sa(state)

    def close_trial(self) -> bool:
        """Remove the trial's key, and return whether a packet has arrived under it."""
        state, self.trial = self.trial, None
        if state is None:
            return False
        with as_ipsec_error():
            has_arrived = self._has_received(state)
            self.ipsec.xfrm.delete_sa(state)
        return has_arrived

    def read_mtu_in_udp(self) -> int | None:
        """Return the largest container MTU that fits the kernel's path MTU with ESP in UDP; None if it is unknown."""
        overhead = OVERHEAD_BYTES + (IPV6_EXTRA_BYTES if ":" in self.selector.remote else 0)
        with contextlib.suppress(OSError), udp.connect_socket(*self.selector) as sock:
            # The kernel's value excludes what the current association adds.
            return udp.read_path_mtu(sock) - overhead - (0 if self.sends_in_udp else esp.UDP_HEADER_BYTES)
        return None

    def close(self) -> None:
        self.ipsec.end_session(self)

    def read_associations(self) -> Associations:
        """Return the latest associations. It raises no error."""
        states = (self.inbound[-1] if self.inbound else None, self.outbound)
        try:
            with as_ipsec_error():
                inbound, outbound = (None if state is None else self.ipsec.xfrm.get_sa(state) for state in states)
        except IpsecError as error:
            return Associations(problem=str(error))
        return Associations(inbound, outbound)

    def count_packets(self) -> int:
        return sum(state.packets for state in self.read_associations()[:2] if state is not None)
