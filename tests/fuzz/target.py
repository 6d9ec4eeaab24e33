"""A fuzz target: a parser, the errors with which it may refuse input, and the cost that it may have."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from mesh.base.errors import ProtocolError
from tests.steps import count_steps


@dataclass(frozen=True)
class Target:
    """Any exception but ProtocolError and `refusals` is a finding, and so are more steps than permitted."""

    parse: Callable[[bytes], object]
    refusals: tuple[type[Exception], ...] = ()
    seeds: Sequence[bytes] = ()
    fixed_steps: int = 20_000
    steps_per_byte: int = 200

    def run(self, data: bytes) -> float:
        """Parse one input and return the share of the permitted steps that it took."""

        def parse_input() -> None:
            with suppress(ProtocolError, *self.refusals):
                self.parse(data)

        limit = self.fixed_steps + self.steps_per_byte * len(data)
        return count_steps(parse_input, limit) / limit
