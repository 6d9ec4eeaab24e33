"""What a router's sans-IO parts get from outside, so that a simulation can replace all of it."""

from logging import Logger
from random import Random
from typing import NamedTuple

from mesh.base.config import Limits
from mesh.base.timers import Scheduler
from mesh.base.timing import Timing


class Context(NamedTuple):
    """The clock, randomness, tuning and log of one router."""

    scheduler: Scheduler
    rng: Random
    timing: Timing
    limits: Limits
    log: Logger
