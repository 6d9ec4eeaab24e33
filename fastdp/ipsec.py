"""Encrypts links with IPsec in the kernel (XFRM): security associations, policies, and rules that drop cleartext.

For each pair of hosts and UDP port, a policy in each direction demands ESP before the first packet. Outgoing packets
are dropped until the peer's key is known. The policies select by port, so unlike Weave Net 2.8's they need no mark and
do not depend on packet rules. The rules (`fastdp.esp_rules`) in turn work without the policies. The associations
of an ended link stay until the kernel's table has dropped the peer. Source: docs/protocol/vxlan.md, "ESP".
"""

import contextlib
import logging
import os
import secrets
import socket
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_address
from typing import NamedTuple

from fastdp import esp, udp
from fastdp.codec import IPV6_EXTRA_BYTES, OVERHEAD_BYTES
from fastdp.esp_rules import TABLE, EspTable
from fastdp.timing import TIMING
from linux.netlink.xfrm import Xfrm, XfrmDirection, XfrmError, XfrmPolicy, XfrmState
from linux.nft import own_tables
from linux.nft.wire import NftError
from mesh.base.names import PeerName

# Identifies our associations and policies: "weav" as a number.
REQID = 0x77656176
# The mark of Weave Net 2.8's policies: value and mask.
WEAVE_NET_MARK = (0x20000, 0x20000)
# How long the associations of an ended link are kept at least, and the interval at which that is checked again.
_LINGER_S = TIMING.grace + 1.0
_NOBODY = PeerName(0)
# A trial survives some loss. Its packets begin with flags that neither VXLAN nor the rule for ESP in UDP accepts.
_TRIAL_PACKETS, _TRIAL_FLAGS = 3, b"\x80"
_CHECK_S = 10.0  # between two checks of the policies and rules
_RENEWALS_PER_LIFETIME = 10


class IpsecError(Exception):
    """The kernel cannot encrypt. The message is one line for people."""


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


@dataclass(slots=True, eq=False, repr=False)
class EspSession:
    """The security associations of one connection; the latest inbound one is last. All methods raise IpsecError.

    Our keys are derived from `key`, the session key, and the peer's from `peer_key`. The two differ for a moment during
    rekeying. `supports_udp`: the peer has announced ESP in UDP. `receives_in_udp`: our keys request it.
    """

    ipsec: "Ipsec"
    selector: TrafficSelector
    key: bytes = b""
    peer_key: bytes = b""
    ourself: PeerName = _NOBODY
    peer: PeerName = _NOBODY
    supports_udp: bool = False
    receives_in_udp: bool = False
    inbound: list[XfrmState] = field(default_factory=list)
    outbound: XfrmState | None = None
    trial: XfrmState | None = None
    ended: bool = False
    link_works: Callable[[], bool] = lambda: False

    def open(self) -> bytes:
        """Block cleartext, and hold back packets until the peer's key is known. Return the message for the peer."""
        self.ipsec.add_session(self)
        return self.create_inbound_key()

    def create_inbound_key(self) -> bytes:
        """Create a key for incoming packets, and return the message for the peer. The current key stays valid."""
        with _translate_errors():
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

    def install_outbound_key(self, payload: bytes) -> None:
        """Use the key in the peer's message for outgoing packets. Also raises esp.KeyMessageError."""
        previous = self.outbound
        with _translate_errors():
            self.outbound = self._add_outbound(payload)
            self.ipsec.set_outbound_spi(self, self.outbound.spi)
            if previous is not None:
                self.ipsec.xfrm.delete_sa(previous)

    def _add_outbound(self, payload: bytes) -> XfrmState:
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
        *older, latest = self.inbound
        if self._has_received(latest) and not self.ended:
            for state in older:
                self.ipsec.xfrm.delete_sa(state)
            self.inbound = [latest]

    def open_trial(self, in_udp: bool) -> bytes:
        """Create a key for one trial of an encapsulation (`fastdp.esp_trials`), and return the message for the peer."""
        with _translate_errors():
            self.trial, message = self._add_inbound(in_udp)
        return message

    def send_trial(self, payload: bytes, size: int) -> None:
        """Send datagrams of `size` bytes under the peer's trial key. Also raises esp.KeyMessageError."""
        with _translate_errors():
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
        with _translate_errors():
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

    def read_associations(self) -> tuple[XfrmState | None, XfrmState | None]:
        """Return the inbound and the outbound association with their counters, or None for one that is missing."""
        states = (self.inbound[-1] if self.inbound else None, self.outbound)
        with _translate_errors():
            inbound, outbound = (None if state is None else self.ipsec.xfrm.get_sa(state) for state in states)
        return inbound, outbound


@dataclass(slots=True, eq=False, repr=False)
class _SelectorState:
    """The current and recently ended sessions that need a selector's policies, and the SPI for outgoing packets."""

    sessions: list[EspSession] = field(default_factory=list)
    spi: int = 0


def find_esp_problem() -> str:
    """Return why the kernel cannot encrypt, or "". This loads the kernel modules, so that no link waits for them."""
    probe = XfrmState("127.0.0.1", "127.0.0.1", 0, REQID)
    try:
        with Xfrm() as xfrm:
            state = XfrmState(probe.source, probe.target, xfrm.allocate_spi(probe.source, probe.target, REQID), REQID)
            try:
                xfrm.update_sa(state, bytes(esp.KEY_BYTES))
            finally:
                xfrm.delete_sa(state)
            xfrm.list_policies()
    except XfrmError as error:
        # Without the probe's random SPI, the text is the same on all hosts.
        return f"unable to create an association: {os.strerror(error.errno)}"
    except OSError as error:
        return str(error)
    return ""


class EncryptionPlan(NamedTuple):
    """Whether links must be encrypted, except those to trusted addresses. `problem` is why the kernel cannot do it.

    With a `lifetime`, associations end that many seconds after their last renewal, since a kernel without its router
    learns of no revocation. The policies and rules stay, so nothing then passes in the clear.
    """

    required: bool
    problem: str = ""
    is_trusted: Callable[[str], bool] = lambda address: False
    lifetime: int = 0


class Ipsec:
    """All encrypted links of this host. `later` calls a function after some seconds. Raises IpsecError.

    `served` lists the hosts that the kernel still forwards to. What the previous router set up for them is kept for as
    long as `is_served` returns True. `ports` are all at which it accepts VXLAN, since each of them serves every host.
    """

    def __init__(
        self,
        served: Iterable[str],
        later: Callable[[float, Callable[[], None]], object],
        log: logging.Logger,
        is_served: Callable[[str], bool] = lambda remote: False,
        ports: Iterable[int] = (),
        lifetime: int = 0,
    ) -> None:
        self.lifetime = lifetime
        self._is_served = is_served
        self._later = later
        self._log = log
        self._selectors: dict[TrafficSelector, _SelectorState] = {}
        self._ports = set(ports)
        self._table = EspTable()
        # The sockets for ESP in UDP, by IP version.
        self._receivers: dict[int, socket.socket] = {}
        with _translate_errors():
            self.xfrm = Xfrm()
            _remove_weave_net_state(self.xfrm)
            self._adopt_state(frozenset(served))
            self._ensure_rules()
        later(_CHECK_S, self._restore_state)
        if lifetime:
            self._renew_associations()

    def _renew_associations(self) -> None:
        self._later(self.lifetime / _RENEWALS_PER_LIFETIME, self._renew_associations)
        try:
            for state in self.xfrm.list_sas():
                if state.reqid == REQID:
                    self.xfrm.renew_sa(state, self.lifetime)
        except XfrmError as error:
            self._log.error("unable to renew the keys of encrypted links: %s", error)

    def _restore_state(self) -> None:
        """Restore policies and rules that other programs removed. A link that lost its associations rekeys itself."""
        self._later(_CHECK_S, self._restore_state)
        try:
            with _translate_errors():
                installed = frozenset(self.xfrm.list_policies())
                missing = [policy for policy in self._list_policies() if policy not in installed]
                for policy in missing:
                    self.xfrm.set_policy(policy)
                flushed = self._ensure_rules()
        except IpsecError as error:
            self._log.error("unable to check the encryption: %s", error)
        else:
            if missing or flushed:
                self._log.warning("another program removed IPsec policies or table inet %s: restored", TABLE)

    def _list_policies(self) -> list[XfrmPolicy]:
        return [policy for selector, entry in self._selectors.items() for policy in selector.policies(entry.spi)]

    def _adopt_state(self, served: frozenset[str]) -> None:
        """Keep the previous router's state for the hosts that the kernel still forwards to, and remove the rest."""
        own_policies = [policy for policy in self.xfrm.list_policies() if policy.reqid == REQID]
        for policy in own_policies:
            if policy.direction is XfrmDirection.OUT and policy.target in served:
                selector = TrafficSelector(policy.source, policy.target, policy.port)
                outbound = XfrmState(selector.local, selector.remote, policy.spi, REQID) if policy.spi else None
                self._selectors[selector] = _SelectorState([EspSession(self, selector, outbound=outbound)], policy.spi)
        needed = set(self._list_policies())
        for policy in own_policies:
            if policy not in needed:
                self.xfrm.delete_policy(policy)
        for state in self.xfrm.list_sas():
            if state.reqid == REQID and not self._adopt_association(state):
                self.xfrm.delete_sa(state)
        for selector, entry in self._selectors.items():
            self.xfrm.set_policy(selector.inbound())
            self._retire_session(entry.sessions[0])
            self._adopt_encapsulation(entry.sessions[0])

    def _adopt_encapsulation(self, session: EspSession) -> None:
        """Receive ESP in UDP again if the previous router did: its socket has ended with it."""
        if any(state.udp_port for state in session.inbound):
            # Without a socket, the next connection begins with plain ESP, and its trials report the error.
            with contextlib.suppress(IpsecError):
                self.ensure_receiver(session.selector.local)
                session.receives_in_udp = True

    def _adopt_association(self, state: XfrmState) -> bool:
        """Assign an inherited association to its session. Return False if it belongs to none."""
        for selector, entry in self._selectors.items():
            if (state.source, state.target) == (selector.remote, selector.local):
                entry.sessions[0].inbound.append(state)
                return True
            if (state.source, state.target, state.spi) == (selector.local, selector.remote, entry.spi):
                return True
        return False

    # --- links ---

    def protects(self, remote: str) -> bool:
        """Return whether cleartext to and from this host is blocked."""
        return any(selector.remote == remote for selector in self._selectors)

    def protect_port(self, port: int) -> None:
        """Block cleartext on this UDP port too."""
        if port not in self._ports:
            self._ports.add(port)
            with _translate_errors():
                self._ensure_rules()

    def ensure_receiver(self, local: str) -> None:
        """Accept ESP in UDP in the family of this address, until the router ends."""
        version = ip_address(local).version
        if version not in self._receivers:
            with _translate_errors():
                self._receivers[version] = udp.open_esp_socket(version)
                self._ensure_rules()

    def add_session(self, session: EspSession) -> None:
        """Block cleartext from now on. Outgoing packets wait for a key, unless an earlier session left one."""
        selector = session.selector
        entry = self._selectors.get(selector)
        if entry is not None:
            # Trying plain ESP first would interrupt the traffic at every reconnection.
            session.receives_in_udp = session.supports_udp and any(other.receives_in_udp for other in entry.sessions)
            entry.sessions.append(session)
            return
        self._selectors[selector] = _SelectorState([session])
        with _translate_errors():
            self._ensure_rules()
            self.xfrm.set_policy(selector.outbound(0))

    def set_outbound_spi(self, session: EspSession, spi: int) -> None:
        """Send the packets of a session's selector through this association. Raises XfrmError, OSError.

        Peers behind one NAT address share a selector. Its policy stays with the one whose link works.
        """
        entry = self._selectors[session.selector]
        for other in entry.sessions:
            if other.peer != session.peer and other.outbound and other.outbound.spi == entry.spi and other.link_works():
                return
        self.xfrm.set_policy(session.selector.outbound(spi))
        entry.spi = spi

    def end_session(self, session: EspSession) -> None:
        """Record that a link has ended. Its associations stay while the kernel may still forward through them."""
        entry = self._selectors.get(session.selector)
        if entry is not None and session in entry.sessions:
            self._retire_session(session)
            self._run_logged(lambda: self._choose_outbound(session.selector, entry))

    # --- removal ---

    def expel_peer(self, name: PeerName, addresses: Collection[str]) -> None:
        """Delete the inbound associations of a peer's ended links, which it could use from a member's address."""
        for selector, entry in self._selectors.items():
            for session in entry.sessions:
                if session.ended and (session.peer == name or selector.remote in addresses):
                    for state in filter(None, (*session.inbound, session.trial)):
                        self._run_logged(partial(self.xfrm.delete_sa, state))

    def after_linger(self, remove: Callable[[], None]) -> None:
        """Call a function that removes state, once no packet can be in flight under it."""
        self._later(_LINGER_S, lambda: self._run_logged(remove))

    def _run_logged(self, remove: Callable[[], None]) -> None:
        try:
            with _translate_errors():
                remove()
        except IpsecError as error:
            self._log.error("unable to remove the state of an encrypted link: %s", error)

    def _retire_session(self, session: EspSession) -> None:
        session.ended = True
        self.after_linger(lambda: self._expire_session(session))

    def _expire_session(self, session: EspSession) -> None:
        sessions = self._selectors[session.selector].sessions
        # The peer's kernel uses the last session, or the one before if its router ended during a key exchange.
        if (
            session in sessions[-2:]
            and all(other.ended for other in sessions)
            and self._is_served(session.selector.remote)
        ):
            self._retire_session(session)
        else:
            self._remove_session(session)

    def _remove_session(self, session: EspSession) -> None:
        selector, entry = session.selector, self._selectors[session.selector]
        entry.sessions.remove(session)
        if not entry.sessions:
            del self._selectors[selector]
            for policy in selector.policies(entry.spi):
                self.xfrm.delete_policy(policy)
            self._ensure_rules()
        else:
            self._choose_outbound(selector, entry)
        for state in filter(None, (*session.inbound, session.outbound, session.trial)):
            self.xfrm.delete_sa(state)

    def _choose_outbound(self, selector: TrafficSelector, entry: _SelectorState) -> None:
        """Choose a current session's association for outgoing packets, since the peer may lack the others."""
        usable = [session for session in entry.sessions if session.outbound is not None]
        current = [session for session in usable if not session.ended] or usable
        spis = [session.outbound.spi for session in current if session.outbound is not None]
        if entry.spi not in spis:
            entry.spi = spis[-1] if spis else 0
            self.xfrm.set_policy(selector.outbound(entry.spi))

    # --- packet rules ---

    def _ensure_rules(self) -> bool:
        ports = self._ports | {selector.port for selector in self._selectors}
        receivers = {version: sock.getsockname()[1] for version, sock in self._receivers.items()}
        return self._table.ensure(ports, {selector.remote for selector in self._selectors}, receivers)


def remove_ipsec_state() -> list[str]:
    """Remove all IPsec state of weave_py and of Weave Net 2.8, and describe what was removed. Raises IpsecError."""
    with _translate_errors():
        removed = [str(own_tables.ESP)] if own_tables.ESP.remove() else []
        try:
            xfrm = Xfrm()
        except XfrmError:
            return removed
        with xfrm:
            weave_net_count = _remove_weave_net_state(xfrm)
            policies = [policy for policy in xfrm.list_policies() if policy.reqid == REQID]
            states = [state for state in xfrm.list_sas() if state.reqid == REQID]
            for policy in policies:
                xfrm.delete_policy(policy)
            for state in states:
                xfrm.delete_sa(state)
        if weave_net_count + len(policies) + len(states):
            removed.append("IPsec associations and policies")
        return removed


def _remove_weave_net_state(xfrm: Xfrm) -> int:
    """Remove Weave Net 2.8's policies, found by their mark, and the associations of their hosts. Return the count."""
    old = [policy for policy in xfrm.list_policies() if policy.mark == WEAVE_NET_MARK]
    host_pairs = {frozenset((policy.source, policy.target)) for policy in old}
    states = [
        state for state in xfrm.list_sas() if not state.reqid and frozenset((state.source, state.target)) in host_pairs
    ]
    for policy in old:
        xfrm.delete_policy(policy)
    for state in states:
        xfrm.delete_sa(state)
    return len(old) + len(states)


@contextlib.contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except (XfrmError, NftError, OSError) as error:
        raise IpsecError(f"IPsec: {error}") from error
