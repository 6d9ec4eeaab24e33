"""Parses the durations in the options of commands."""

import re

from weave_py.shared.console.client import CliError

_SECONDS_PER_UNIT = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_DURATION = re.compile(r"(?:[0-9]+(?:\.[0-9]+)?[smhd])+")


def parse_duration(text: str) -> float:
    if not _DURATION.fullmatch(text):
        raise CliError(f"--since: expected a duration such as 30m, 2h or 7d, got {text!r}")
    return sum(float(number) * _SECONDS_PER_UNIT[unit] for number, unit in re.findall(r"([0-9.]+)([smhd])", text))
