"""Features of nftables whose absence the kernel does not report: it accepts the rule, which then matches wrongly."""

import os
import re


def has_input_at_postrouting() -> bool:
    """Return whether rules at POSTROUTING see a packet's input interface, as from Linux 5.5."""
    return [int(number) for number in re.findall(r"\d+", os.uname().release)[:2]] >= [5, 5]
