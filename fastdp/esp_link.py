"""ESP in UDP on one connection: the I/O around `EspTrials`. Source: docs/protocol/vxlan.md, "ESP in UDP"."""

import asyncio
from collections.abc import Callable
from functools import partial

from fastdp.codec import ControlTag, encode_heartbeat, encode_packet
from fastdp.esp import KeyMessageError
from fastdp.esp_session import EspSession, IpsecError
from fastdp.esp_trials import EspFault, EspTrials
from fastdp.link import FastLink
from linux.background import call_when_done
from mesh.base.timers import LinkTimer


class EspLink:
    """The trials of a link to a peer that supports ESP in UDP (`TrialEffects`)."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        session: EspSession,
        link: FastLink,
        send_control: Callable[[int, bytes], None],
        log_event: Callable[[str], None],
    ) -> None:
        self._loop = loop
        self._session = session
        self._link = link
        self._send_control = send_control
        self._log_event = log_event
        # Why the last trial could not begin.
        self._problem = ""
        # The bridge's MTU with which ESP in UDP would fit the path, while that is what the link lacks; otherwise 0.
        self.needed_mtu = 0
        self._trials = EspTrials(self, loop.time(), in_udp=session.receives_in_udp)
        self._timer = LinkTimer(loop, self._trials, self._publish_state)
        self._publish_state()

    @property
    def is_blocked(self) -> bool:
        """Whether the peer is reachable, but no ESP arrives."""
        return self._trials.fault not in (EspFault.NONE, EspFault.PATH_DOWN)

    # --- calls from the forwarder ---

    def on_received(self) -> None:
        """Note that a heartbeat or the reply to a kernel probe has arrived."""
        self._trials.on_received(self._loop.time(), self._link.extra_wait)
        self._publish_state()

    def on_hold(self) -> None:
        """Note that the link has a fault, so a trial must not wait for a slow heartbeat."""
        self._trials.end_extra_wait()
        self._timer.arm()

    def on_control_message(self, tag: int, payload: bytes) -> None:
        """Handle the messages of trials, and ignore others."""
        if tag == ControlTag.TRIAL_KEY:
            try:
                self._session.send_trial(payload, len(encode_packet(0, 0, encode_heartbeat(0, self._link.mtu.current))))
            except (KeyMessageError, IpsecError) as error:
                self._log_event(f"unable to send the packets of a trial: {error}")
            self._send_control(ControlTag.TRIAL_SENT, b"")
        elif tag == ControlTag.TRIAL_SENT:
            self._trials.on_trial_sent(self._loop.time())
            self._publish_state()

    def stop(self) -> None:
        self._timer.stop()

    def _publish_state(self) -> None:
        largest = self._session.read_mtu_in_udp() if self.is_blocked and not self._problem else None
        self.needed_mtu = largest if largest is not None and largest < self._link.mtu.current else 0
        self._link.silence_cause = self._describe_fault()
        self._timer.arm()

    def _describe_fault(self) -> str:
        if self._trials.fault is EspFault.NONE:
            return ""
        if self._trials.fault is EspFault.PATH_DOWN:
            return "nothing is received, not even on the control connection: is the path down?"
        symptom = "nothing is received by ESP, IP protocol 50"
        if self._problem:
            return f"{symptom}, and ESP in UDP cannot be tried: {self._problem}"
        if self.needed_mtu:
            return f"{symptom}, and ESP in UDP does not fit the path: it needs --mtu {self.needed_mtu}"
        port, mtu = self._session.selector.port, self._link.required_mtu_in_udp
        return f"{symptom}, or by ESP in UDP on port {port}: are both blocked, or the path MTU < {mtu}?"

    # --- effects of the trials ---

    def open_trial(self, in_udp: bool) -> bool:
        try:
            message = self._session.open_trial(in_udp)
        except IpsecError as error:
            self._problem = str(error)
            return False
        self._problem = ""
        send_key = partial(self._send_control, ControlTag.TRIAL_KEY, message)
        if in_udp and (rules := self._session.ipsec.redirection) is not None:
            call_when_done(self._loop, rules, send_key)
        else:
            send_key()
        return True

    def close_trial(self) -> bool:
        try:
            return self._session.close_trial()
        except IpsecError as error:
            self._log_event(str(error))
            return False

    def switch_encapsulation(self, in_udp: bool) -> None:
        self._log_event("using ESP in UDP: plain ESP does not arrive" if in_udp else "plain ESP arrives again")
        try:
            self._send_control(ControlTag.INIT_SA_REMOTE, self._session.switch_encapsulation(in_udp))
        except IpsecError as error:
            # The next rekeying requests this encapsulation again.
            self._log_event(str(error))
