"""Encrypts links in the kernel: security associations, policies, and packet rules that drop unencrypted frames.

For each pair of hosts and UDP port, a policy in each direction demands ESP before the first packet: outgoing packets
are dropped until the peer's key is known. The policies select by port, so unlike Weave Net 2.8's they need no mark and
do not depend on packet rules. The rules, in table `inet weave_esp`, in turn work without the policies. Associations of
an ended link stay until the kernel's forwarding table has dropped the peer. Source: docs/protocol/vxlan.md, "ESP".
"""

import contextlib
import logging
import secrets
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import NamedTuple

from fastdp import esp
from fastdp.retention import GRACE_S
from linux.netlink.xfrm import Direction, Policy, State, Xfrm, XfrmError
from linux.nft import readback
from linux.nft.elements import Key
from linux.nft.expressions import Field, Protocol, came_in_clear, counter, drop, goes_in_clear, protocol, within
from linux.nft.ruleset import Hook, Transaction
from linux.nft.wire import NftError
from mesh.base.names import PeerName

TABLE = "weave_esp"
# Identifies our associations and policies: "weav" as a number.
REQID = 0x77656176
# The mark of Weave Net 2.8's policies: value and mask.
OLD_MARK = (0x20000, 0x20000)
# How long associations of an ended link are kept at least, and the interval at which that is checked again.
_KEPT_S = GRACE_S + 1.0
# Seconds between two checks that policies and associations exist.
_LOOK_S = 10.0
_PORTS, _PEERS = "ports", {4: "peers", 6: "peers6"}
_KEYS = {4: Key.IPV4, 6: Key.IPV6}
_ENDS = {Hook.INPUT: {4: Field.SOURCE4, 6: Field.SOURCE6}, Hook.OUTPUT: {4: Field.DESTINATION4, 6: Field.DESTINATION6}}
_NOBODY = PeerName(0)
_CLEAR = {Hook.INPUT: came_in_clear(), Hook.OUTPUT: goes_in_clear()}


class IpsecError(Exception):
    """The kernel cannot encrypt; the text is one line for people."""


class Pair(NamedTuple):
    """Selects packets: from one host to a UDP port of another."""

    local: str
    remote: str
    port: int

    def inward(self) -> Policy:
        """The policy for arriving packets: any of our associations."""
        return Policy(Direction.IN, self.remote, self.local, self.port, 0, REQID)

    def outward(self, spi: int) -> Policy:
        """The policy for outgoing packets: this association, or with 0 any of ours.

        Without an association packets are dropped.
        """
        return Policy(Direction.OUT, self.local, self.remote, self.port, spi, REQID)

    def policies(self, spi: int) -> tuple[Policy, Policy]:
        return self.inward(), self.outward(spi)


@dataclass(slots=True, eq=False)
class Session:
    """The associations of one connection, latest last, and the operations that its link needs.

    Own keys are derived from `key`, the session key. `peer_key` is the session key from which the peer derives the keys
    that it announces; the two differ for a moment while the session key is renewed. All methods raise IpsecError.
    """

    ipsec: "Ipsec"
    pair: Pair
    key: bytes = b""
    peer_key: bytes = b""
    ourself: PeerName = _NOBODY
    peer: PeerName = _NOBODY
    inward: list[State] = field(default_factory=list)
    outward: State | None = None
    ended: bool = False

    def open(self) -> bytes:
        """Block unencrypted packets from now on, and all packets until `accept`. Returns the message to the peer."""
        self.ipsec.open(self)
        return self.renew()

    def renew(self) -> bytes:
        """Make a new key for packets sent to us. Returns the message to the peer."""
        return self.ipsec.announce(self)

    def accept(self, payload: bytes) -> None:
        """Use the key in the peer's message. Also raises esp.BodyError."""
        self.ipsec.accept(self, payload)

    def use_key(self) -> None:
        """The peer has the session's new key, too; what it sealed by the one before comes for a while still."""
        self.peer_key = self.key
        self.ipsec.retire_keys(self)

    def close(self) -> None:
        """The link has ended."""
        self.ipsec.close(self)

    def found(self) -> tuple[State | None, State | None]:
        """The associations with their counters, inbound and outbound; None where one is missing."""
        return self.ipsec.found(self)


@dataclass(slots=True)
class _Held:
    """The reason to keep a pair's policies: sessions, current or recently ended, and the SPI for outgoing packets."""

    sessions: list[Session] = field(default_factory=list)
    spi: int = 0


def problem() -> str:
    """Why the kernel cannot encrypt; empty if it can. Loads the kernel modules, so that no link waits for them."""
    probe = State("127.0.0.1", "127.0.0.1", 0, REQID)
    try:
        with Xfrm() as xfrm:
            made = State(probe.source, probe.target, xfrm.allocate(probe.source, probe.target, REQID), REQID)
            try:
                xfrm.update(made, bytes(esp.KEY_BYTES))
            finally:
                xfrm.remove(made)
            xfrm.policies()
    except (XfrmError, OSError) as error:
        return str(error)
    return ""


class Security(NamedTuple):
    """Whether to encrypt links, except to `trusted` addresses. `problem`: why the kernel cannot."""

    wanted: bool
    problem: str = ""
    trusted: Callable[[str], bool] = lambda address: False


class Ipsec:
    """All encrypted links of this host. `later` calls a function after some seconds. Raises IpsecError.

    `served`: hosts that the kernel still forwards to; what the previous router set up for them is kept for as long.
    `is_served`: whether that is still so for a host.
    """

    def __init__(
        self,
        served: Iterable[str],
        later: Callable[[float, Callable[[], None]], object],
        log: logging.Logger,
        is_served: Callable[[str], bool] = lambda remote: False,
    ) -> None:
        self._is_served = is_served
        self._later = later
        self._log = log
        self._pairs: dict[Pair, _Held] = {}
        self._ports: set[int] = set()
        with _errors():
            self._xfrm = Xfrm()
            _remove_old(self._xfrm)
            self._adopt(frozenset(served))
            self._write_rules()
        later(_LOOK_S, self._look)

    def _look(self) -> None:
        """Restore what was removed by other programs.

        A silent link may have lost associations, and calls `announce` itself.
        """
        self._later(_LOOK_S, self._look)
        try:
            with _errors():
                there = frozenset(self._xfrm.policies())
                gone = [
                    one for pair, held in self._pairs.items() for one in pair.policies(held.spi) if one not in there
                ]
                for policy in gone:
                    self._xfrm.set(policy)
                flushed = TABLE not in readback.tables()
                if flushed:
                    self._write_rules()
        except IpsecError as error:
            self._log.error("unable to check the encryption: %s", error)
        else:
            if gone or flushed:
                self._log.warning("another program removed IPsec policies or table inet %s: restored", TABLE)

    def _adopt(self, served: frozenset[str]) -> None:
        """Keep what the previous router left while the kernel still forwards by it, and remove the rest."""
        mine = [policy for policy in self._xfrm.policies() if policy.reqid == REQID]
        for policy in mine:
            if policy.direction is Direction.OUT and policy.target in served:
                pair = Pair(policy.source, policy.target, policy.port)
                outward = State(pair.local, pair.remote, policy.spi, REQID) if policy.spi else None
                self._pairs[pair] = _Held([Session(self, pair, outward=outward)], policy.spi)
        kept = {policy for pair, held in self._pairs.items() for policy in pair.policies(held.spi)}
        for policy in mine:
            if policy not in kept:
                self._xfrm.unset(policy)
        for state in self._xfrm.states():
            if state.reqid == REQID and not self._takes(state):
                self._xfrm.remove(state)
        for pair, held in self._pairs.items():
            self._xfrm.set(pair.inward())
            self._retire(held.sessions[0])

    def _takes(self, state: State) -> bool:
        """Whether an association belongs to a session that is kept."""
        for pair, held in self._pairs.items():
            if (state.source, state.target) == (pair.remote, pair.local):
                held.sessions[0].inward.append(state)
                return True
            if (state.source, state.target, state.spi) == (pair.local, pair.remote, held.spi):
                return True
        return False

    # --- links ---

    def protects(self, remote: str) -> bool:
        """Whether unencrypted packets to and from this host are blocked."""
        return any(pair.remote == remote for pair in self._pairs)

    def listen(self, port: int) -> None:
        """Frames use this UDP port, too."""
        if port not in self._ports:
            self._ports.add(port)
            with _errors():
                self._write_rules()

    def session(self, pair: Pair, key: bytes, ourself: PeerName, peer: PeerName) -> Session:
        """The encryption of one connection, from its session key and both peers' names."""
        return Session(self, pair, key, key, ourself, peer)

    def open(self, session: Session) -> None:
        """Block unencrypted packets from now on. Outgoing packets wait for a key unless an earlier session left one."""
        pair = session.pair
        held = self._pairs.get(pair)
        if held is not None:
            held.sessions.append(session)
            return
        self._pairs[pair] = _Held([session])
        with _errors():
            self._write_rules()
            self._xfrm.set(pair.outward(0))

    def announce(self, session: Session) -> bytes:
        """Make a new key for packets sent to us and return the message to the peer.

        The peer's present key stays valid until then.
        """
        pair, nonce = session.pair, secrets.token_bytes(esp.NONCE_BYTES)
        with _errors():
            self._xfrm.set(pair.inward())
            spi = self._xfrm.allocate(pair.remote, pair.local, REQID)
            state = State(pair.remote, pair.local, spi, REQID)
            session.inward.append(state)
            self._xfrm.update(state, esp.key(session.key, nonce, session.ourself))
            self._forget(session)
        return esp.body(nonce, spi)

    def _forget(self, session: Session) -> None:
        """Remove all but the last association and, of those before, the last that received packets, else the first.

        The peer may not know the newer ones, since its control connection can be interrupted together with the link.
        """
        *before, last = session.inward
        if len(before) > 1:
            found = [(state, self._xfrm.find(state)) for state in before]
            used = [state for state, now in found if now is not None and now.packets]
            kept = used[-1] if used else before[0]
            for state in before:
                if state is not kept:
                    self._xfrm.remove(state)
            session.inward = [kept, last]

    def retire_keys(self, session: Session) -> None:
        """Forget all associations but the last one, later, if something has come by it."""

        def forget() -> None:
            with self._logged():
                *before, last = session.inward
                used = self._xfrm.find(last)
                if not session.ended and used is not None and used.packets:
                    for state in before:
                        self._xfrm.remove(state)
                    session.inward = [last]

        self._later(_KEPT_S, forget)

    def accept(self, session: Session, payload: bytes) -> None:
        """Use the key in the peer's message for outgoing packets. Also raises esp.BodyError."""
        pair, held = session.pair, self._pairs[session.pair]
        nonce, spi = esp.unpack_body(payload)
        state, before = State(pair.local, pair.remote, spi, REQID), session.outward
        with _errors():
            self._xfrm.add(state, esp.key(session.peer_key, nonce, session.peer))
            session.outward = state
            self._xfrm.set(pair.outward(spi))
            held.spi = spi
            if before is not None:
                self._xfrm.remove(before)

    def close(self, session: Session) -> None:
        """The link has ended. Its associations are kept while the kernel may forward by them."""
        held = self._pairs.get(session.pair)
        if held is not None and session in held.sessions:
            self._retire(session)
            with self._logged():
                self._choose(session.pair, held)

    def found(self, session: Session) -> tuple[State | None, State | None]:
        """The associations with their counters, inbound and outbound; None where one is missing."""
        ends = (session.inward[-1] if session.inward else None, session.outward)
        with _errors():
            inward, outward = (None if end is None else self._xfrm.find(end) for end in ends)
        return inward, outward

    # --- removal ---

    def _retire(self, session: Session) -> None:
        session.ended = True
        self._later(_KEPT_S, lambda: self._end(session))

    def _end(self, session: Session) -> None:
        sessions = self._pairs[session.pair].sessions
        # The peer's kernel uses the last session, or the one before if its router ended during a key exchange.
        if session in sessions[-2:] and all(one.ended for one in sessions) and self._is_served(session.pair.remote):
            self._retire(session)
            return
        with self._logged():
            self._remove(session)

    @contextlib.contextmanager
    def _logged(self) -> Iterator[None]:
        try:
            with _errors():
                yield
        except IpsecError as error:
            self._log.error("unable to remove the state of an encrypted link: %s", error)

    def _remove(self, session: Session) -> None:
        pair, held = session.pair, self._pairs[session.pair]
        held.sessions.remove(session)
        if not held.sessions:
            del self._pairs[pair]
            for policy in pair.policies(held.spi):
                self._xfrm.unset(policy)
            self._write_rules()
        else:
            self._choose(pair, held)
        for state in (*session.inward, *([session.outward] if session.outward else ())):
            self._xfrm.remove(state)

    def _choose(self, pair: Pair, held: _Held) -> None:
        """Choose the association for outgoing packets: that of a current session, as the peer may lack others."""
        usable = [one for one in held.sessions if one.outward is not None]
        living = [one for one in usable if not one.ended] or usable
        spis = [one.outward.spi for one in living if one.outward is not None]
        if held.spi not in spis:
            held.spi = spis[-1] if spis else 0
            self._xfrm.set(pair.outward(held.spi))

    # --- packet rules ---

    def _write_rules(self) -> None:
        with Transaction(TABLE) as change:
            change.replace_table()
            change.add_set(_PORTS, Key.PORT)
            ports = self._ports | {pair.port for pair in self._pairs}
            change.add_elements(_PORTS, Key.PORT, sorted(map(str, ports)))
            remotes = sorted({pair.remote for pair in self._pairs})
            for version, name in _PEERS.items():
                change.add_set(name, _KEYS[version])
                here = [remote for remote in remotes if ip_address(remote).version == version]
                change.add_elements(name, _KEYS[version], here)
            for hook, ends in _ENDS.items():
                chain = hook.name.lower()
                change.add_chain(chain, hook)
                for version, end in ends.items():
                    udp = (protocol(Protocol.UDP), _CLEAR[hook], within((Field.DESTINATION_PORT,), _PORTS))
                    peers = within((end,), _PEERS[version])
                    change.add_rule(chain, *udp, peers, counter(), drop(), comment=f"in clear, IPv{version}")


def dropped_in_clear() -> dict[str, int]:
    """Unencrypted packets dropped since the rules were last written."""
    try:
        return {
            f"clear-{where}": sum(rule.packets for rule in readback.rules(TABLE, hook.name.lower()))
            for hook, where in ((Hook.INPUT, "in"), (Hook.OUTPUT, "out"))
        }
    except (NftError, OSError):
        return {}


def clean() -> list[str]:
    """Remove everything that a router of ours or of 2.8 left in the kernel. Returns its description.

    Raises IpsecError.
    """
    with _errors():
        removed = []
        if TABLE in readback.tables():
            with Transaction(TABLE) as change:
                change.delete_table()
            removed.append(f"table inet {TABLE}")
        try:
            xfrm = Xfrm()
        except XfrmError:
            return removed
        with xfrm:
            number = _remove_old(xfrm)
            policies = [policy for policy in xfrm.policies() if policy.reqid == REQID]
            states = [state for state in xfrm.states() if state.reqid == REQID]
            for policy in policies:
                xfrm.unset(policy)
            for state in states:
                xfrm.remove(state)
        if number + len(policies) + len(states):
            removed.append("IPsec associations and policies")
        return removed


def _remove_old(xfrm: Xfrm) -> int:
    """Remove what Weave Net 2.8 left: policies by their mark, and associations between the same hosts.

    Returns the number.
    """
    old = [policy for policy in xfrm.policies() if policy.mark == OLD_MARK]
    ends = {frozenset((policy.source, policy.target)) for policy in old}
    states = [state for state in xfrm.states() if not state.reqid and frozenset((state.source, state.target)) in ends]
    for policy in old:
        xfrm.unset(policy)
    for state in states:
        xfrm.remove(state)
    return len(old) + len(states)


@contextlib.contextmanager
def _errors() -> Iterator[None]:
    try:
        yield
    except (XfrmError, NftError, OSError) as error:
        raise IpsecError(f"IPsec: {error}") from error
