"""Coverage-guided fuzzing that compares sleeve's C extension with Python (`tests.sleeve.differ`).

    python -m tests.fuzz.fuzz_core -max_total_time=300         libFuzzer's flags

The fuzzer's bytes replace the random numbers. It sees the branches that Python takes, which mirror those in C. Memory
errors are left to the sanitizers of `tests/sleeve/test_core_differs.py`, which do not work together with libFuzzer.
"""

import sys
from random import Random

import atheris

with atheris.instrument_imports(include=["mesh.overlay", "sleeve"]):
    from tests.sleeve import differ, stacks

assert stacks, "it is imported late, and must be instrumented"
_STEPS = 4


class FuzzedRandom(Random):
    """Random numbers taken from the fuzzer's bytes; zeros when those run out."""

    def __init__(self, data: bytes) -> None:
        super().__init__(0)
        self._data = data
        self._at = 0

    def random(self) -> float:
        return self.getrandbits(16) / 65536

    def getrandbits(self, k: int, /) -> int:
        size = (k + 7) // 8
        taken = self._data[self._at : self._at + size].ljust(size, b"\0")
        self._at += size
        return int.from_bytes(taken, "big") >> (8 * size - k)


def one_input(data: bytes) -> None:
    """Run the differential test on one input of the fuzzer."""
    if not data:
        return
    comparison = differ.Differ(data[0] & 1, FuzzedRandom(data[1:]))
    try:
        for _ in range(_STEPS):
            comparison.step()
    finally:
        comparison.close()


def main() -> None:
    """Run until a finding, or for as long as the flags say."""
    atheris.Setup(sys.argv, one_input)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
