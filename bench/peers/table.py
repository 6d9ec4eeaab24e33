"""Turns samples into ratios with confidence intervals, and formats them as a Markdown table. No I/O."""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

# With fewer samples, not even their whole range is a 95 % interval of the median.
MIN_ROUNDS = 6


class Estimate(NamedTuple):
    """A median, and the distance from it that covers its 95 % confidence interval."""

    median: float
    error: float


def estimate_median(samples: Sequence[float]) -> Estimate:
    """Estimate the median by order statistics, which assume no distribution: each sample is below it with p = 1/2."""
    ordered, count = sorted(samples), len(samples)
    outside, tail, ways = 0, 1, 1
    # `tail` counts the outcomes with at most `outside` samples below the median.
    while 40 * (tail + (ways := ways * (count - outside) // (outside + 1))) <= 1 << count:
        outside, tail = outside + 1, tail + ways
    median = statistics.median(ordered)
    return Estimate(median, max(median - ordered[outside], ordered[-1 - outside] - median))


def format_ratio(samples: Sequence[float], reference: Sequence[float], digits: int) -> str:
    """Format the median of the ratios of each round. The error is rounded up."""
    median, error = estimate_median([sample / base for sample, base in zip(samples, reference, strict=True)])
    return f"{median:.{digits}f} ± {math.ceil(error * 10**digits) / 10**digits:.{digits}f}"


def format_time(samples: Sequence[float]) -> str:
    """Format the median of nanoseconds in microseconds."""
    median, error = estimate_median(samples)
    return f"{median / 1000:.1f} ± {math.ceil(error / 100) / 10:.1f} µs"


def format_table(lines: Sequence[Sequence[str]]) -> str:
    """Format a header and rows, with aligned columns."""
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    header, *rows = ([text.ljust(width) for text, width in zip(line, widths, strict=True)] for line in lines)
    return "\n".join(f"| {' | '.join(line)} |" for line in (header, ["-" * width for width in widths], *rows))
