"""Makes payloads that have every magic value of the data paths' formats at every offset.

The values are read from the source, so a new constant is tested without a change here.
"""

import ast
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

# Beyond the longest stack of headers that a program parses.
PAYLOAD_SIZE = 192
_C_CONSTANT = re.compile(r"^#define .*?\b0x([0-9a-fA-F]{4,16})", re.MULTILINE)
_PYTHON_CONSTANT = re.compile(r"""^_?[A-Z_, ]+ = .*?\b(b"[^"]{4,}")""", re.MULTILINE)


def list_magic_values(checkouts: Iterable[Path]) -> list[bytes]:
    """Return the hexadecimal constants of the C code in both byte orders, and the byte strings of the Python code."""
    values: set[bytes] = set()
    for checkout in checkouts:
        for path in (*checkout.glob("fastdp/**/*.[ch]"), *checkout.glob("sleeve/core/*.[ch]")):
            for digits in _C_CONSTANT.findall(path.read_text()):
                value = int(digits, 16).to_bytes((len(digits) + 1) // 2)
                values |= {value, value[::-1]}
        for package in ("fastdp", "sleeve", "mesh"):
            for path in checkout.glob(f"{package}/**/*.py"):
                values.update(map(ast.literal_eval, _PYTHON_CONSTANT.findall(path.read_text())))
    return sorted(values)


def make_payloads(values: Iterable[bytes]) -> Iterator[bytes]:
    """Yield each value repeated to fill a payload, once for each of its rotations."""
    for value in values:
        for shift in range(len(value)):
            yield (value * (PAYLOAD_SIZE + 1))[shift : shift + PAYLOAD_SIZE]
