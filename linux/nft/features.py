"""Features of the kernel that rules depend on, and that it does not report: it accepts a rule that matches wrongly."""

import os
import re


def has_input_at_postrouting() -> bool:
    """Return whether rules at POSTROUTING see a packet's input interface, as from Linux 5.5."""
    return _read_version() >= [5, 5]


def has_priority_for_net_raw() -> bool:
    """Return whether CAP_NET_RAW suffices to give a socket any priority, as from Linux 5.17."""
    return _read_version() >= [5, 17]


def _read_version() -> list[int]:
    return [int(number) for number in re.findall(r"\d+", os.uname().release)[:2]]
