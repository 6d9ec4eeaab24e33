"""The encryption of one connection, on the event loop: its key exchange, and the I/O around `EspTrials`.

The `EspSession` belongs to the `KernelThread`, so each change is a step there, and its message is sent afterwards.
Source: docs/protocol/vxlan.md, "ESP" and "ESP in UDP".
"""

import asyncio
from collections.abc import Callable
from functools import partial

from fastdp.codec import ControlTag, encode_heartbeat, encode_packet
from fastdp.esp_session import EspSession, IpsecError
from fastdp.esp_trials import EspFault, EspTrials
from fastdp.kernel_thread import KernelThread
from fastdp.link import FastLink
from mesh.base.interfaces import OverlayError
from mesh.base.timers import LinkTimer
from mesh.overlay.interfaces import ForwarderEvents

# A link ends if this many of its steps wait, so that a peer's messages cannot fill the memory. It needs about three.
MAX_WAITING_STEPS = 64


class EspLink:
    """The keys of an encrypted link, and its trials if the peer supports ESP in UDP (`TrialEffects`).

    `on_keyed` is called whenever the kernel has got a key of the peer.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        thread: KernelThread,
        session: EspSession,
        link: FastLink,
        events: ForwarderEvents,
        on_keyed: Callable[[], None],
        log_event: Callable[[str], None],
    ) -> None:
        self._loop = loop
        self._thread = thread
        self._session = session
        self._link = link
        self._events = events
        self._on_keyed = on_keyed
        self._log_event = log_event
        self._waiting_steps = 0
        self._is_stopped = False
        # How often the session key has changed, and the packets under the current one at the last reading.
        self._key_changes = self._packets = 0
        # Why the last trial could not begin.
        self._problem = ""
        # The bridge's MTU with which ESP in UDP would fit the path, while that is what the link lacks; otherwise 0.
        self.needed_mtu = 0
        # These exist from the peer's first key on.
        self._trials: EspTrials | None = None
        self._timer: LinkTimer | None = None

    @property
    def is_blocked(self) -> bool:
        """Whether the peer is reachable, but no ESP arrives."""
        return self._trials is not None and self._trials.fault is EspFault.BLOCKED

    # --- calls from the forwarder ---

    def open(self, open_port: Callable[[], None], on_protected: Callable[[], None]) -> None:
        """Block cleartext from and to the peer, call `on_protected`, and send the peer its first key."""

        def protect() -> None:
            open_port()
            self._session.open()

        self._call(protect, lambda _: on_protected(), self._fail)
        self._send_key(ControlTag.INIT_SA_REMOTE, self._session.create_inbound_key, self._fail)

    def rekey(self) -> None:
        self._send_key(ControlTag.INIT_SA_REMOTE, self._session.create_inbound_key, self._log_error)

    def accept_new_key(self, key: bytes) -> None:
        self._key_changes, self._packets = self._key_changes + 1, 0
        self._call(partial(self._session.set_key, key))
        self.rekey()

    def send_with_new_key(self) -> None:
        self._call(self._session.use_key)

    def count_packets(self) -> int:
        """Return the packets under the current key as of the previous call, and have them read again."""
        key_changes = self._key_changes

        def record(packets: int) -> None:
            self._packets = packets if key_changes == self._key_changes else 0

        if not self._waiting_steps:
            self._call(self._session.count_packets, record)
        return self._packets

    def on_received(self) -> None:
        """Note that a heartbeat or the reply to a kernel probe has arrived."""
        self._update_trials(lambda trials: trials.on_received(self._loop.time(), self._link.extra_wait))

    def on_hold(self) -> None:
        """Note that the link has a fault, so a trial must not wait for a slow heartbeat."""
        self._update_trials(EspTrials.end_extra_wait)

    def on_control_message(self, tag: int, payload: bytes) -> None:
        """Handle the messages of keys and trials, and ignore others."""
        if tag == ControlTag.INIT_SA_REMOTE:
            self._call(partial(self._session.install_outbound_key, payload), self._on_key_installed, self._fail)
        elif tag == ControlTag.TRIAL_KEY and self._session.supports_udp:
            self._send_trial(payload)
        elif tag == ControlTag.TRIAL_SENT:
            self._update_trials(lambda trials: trials.on_trial_sent(self._loop.time()))

    def pause_trials(self, paused: bool) -> None:
        if self._timer is not None:
            self._timer.set_paused(paused)

    def stop(self) -> None:
        self._is_stopped = True
        if self._timer is not None:
            self._timer.stop()
        self._thread.call(self._session.close)

    # --- steps ---

    def _call[T](
        self,
        step: Callable[[], T],
        on_result: Callable[[T], object] = lambda result: None,
        on_error: Callable[[Exception], object] = lambda error: None,
    ) -> None:
        """Queue a step. Its outcome is reported unless the link has stopped by then."""

        def finish(report: Callable[[], object]) -> None:
            self._waiting_steps -= 1
            if not self._is_stopped:
                report()

        if self._waiting_steps >= MAX_WAITING_STEPS:
            self._fail(IpsecError(f"IPsec: {MAX_WAITING_STEPS} changes of keys wait for the kernel"))
        elif not self._is_stopped:
            self._waiting_steps += 1
            self._thread.call(
                step, lambda result: finish(partial(on_result, result)), lambda error: finish(partial(on_error, error))
            )

    def _send_key(self, tag: int, create: Callable[[], bytes], on_error: Callable[[Exception], object]) -> None:
        key_changes = self._key_changes

        def send(message: bytes) -> None:
            # The peer derives the key from the newest session key, so an older message would give it a wrong one.
            if key_changes == self._key_changes:
                self._events.send_control(tag, message)
            elif tag == ControlTag.TRIAL_KEY:
                self._update_trials(lambda trials: trials.repeat_trial(self._loop.time()))

        self._call(create, send, on_error)

    def _on_key_installed(self, in_udp: bool) -> None:
        self._link.on_key_installed(self._loop.time(), in_udp=in_udp)
        if self._session.supports_udp and self._trials is None and not self._is_stopped:
            self._trials = EspTrials(self, self._loop.time(), in_udp=self._session.receives_in_udp)
            self._timer = LinkTimer(self._loop, self._trials, self._publish_state)
            self._publish_state()
        self._on_keyed()

    def _send_trial(self, key_message: bytes) -> None:
        def report(error: Exception | None) -> None:
            if error is not None:
                self._log_event(f"unable to send the packets of a trial: {error}")
            self._events.send_control(ControlTag.TRIAL_SENT, b"")

        size = len(encode_packet(0, 0, encode_heartbeat(0, self._link.mtu.current)))
        self._call(partial(self._session.send_trial, key_message, size), report, report)

    def _fail(self, error: Exception) -> None:
        self._events.on_failed(OverlayError(str(error)))

    def _log_error(self, error: Exception) -> None:
        self._log_event(str(error))

    # --- the state of the trials ---

    def _update_trials(self, event: Callable[[EspTrials], None]) -> None:
        if self._trials is not None:
            event(self._trials)
            self._publish_state()

    def _publish_state(self) -> None:
        assert self._trials is not None and self._timer is not None
        largest = self._session.read_mtu_in_udp() if self.is_blocked and not self._problem else None
        self.needed_mtu = largest if largest is not None and largest < self._link.mtu.current else 0
        self._link.silence_cause = self._describe_fault(self._trials.fault)
        self._timer.arm()

    def _describe_fault(self, fault: EspFault) -> str:
        if fault is EspFault.NONE:
            return ""
        if fault is EspFault.PATH_DOWN:
            return "nothing is received, not even on the control connection: is the path down?"
        symptom = "nothing is received by ESP, IP protocol 50"
        if self._problem:
            return f"{symptom}, and ESP in UDP cannot be tried: {self._problem}"
        if self.needed_mtu:
            return f"{symptom}, and ESP in UDP does not fit the path: it needs --mtu {self.needed_mtu}"
        port, mtu = self._session.selector.port, self._link.required_mtu_in_udp
        return f"{symptom}, or by ESP in UDP on port {port}: are both blocked, or the path MTU < {mtu}?"

    # --- effects of the trials ---

    def open_trial(self, in_udp: bool) -> None:
        def refuse(error: Exception) -> None:
            self._problem = str(error)
            self._end_trial(has_arrived=False)

        self._send_key(ControlTag.TRIAL_KEY, partial(self._session.open_trial, in_udp), refuse)

    def close_trial(self) -> None:
        def on_error(error: Exception) -> None:
            self._log_error(error)
            self._end_trial(has_arrived=False)

        self._problem = ""
        self._call(self._session.close_trial, self._end_trial, on_error)

    def _end_trial(self, has_arrived: bool) -> None:
        self._update_trials(lambda trials: trials.on_trial_ended(self._loop.time(), has_arrived=has_arrived))

    def switch_encapsulation(self, in_udp: bool) -> None:
        self._log_event("using ESP in UDP: plain ESP does not arrive" if in_udp else "plain ESP arrives again")
        # After a failure, the next rekeying requests this encapsulation again.
        self._send_key(ControlTag.INIT_SA_REMOTE, partial(self._session.switch_encapsulation, in_udp), self._log_error)
