"""Compiles the benchmark's C files on first use. As a program, it does so for a guest, which has no compiler."""

import hashlib
import os
from pathlib import Path

from lab.net import LabError, run

_DIRECTORY = Path(__file__).parent
_OPTIONS = ("-O2", "-std=gnu11", "-Wall", "-Wextra", "-Werror", "-fno-strict-aliasing")


def compile_loads() -> Path:
    """Return the shared library of loads.c. Raises LabError."""
    return _compile_source("loads.c", "cc", "-shared", "-fPIC")


def compile_cilium_bound() -> Path:
    """Return the eBPF object of cilium_bound.bpf.c. Raises LabError."""
    headers = f"-I/usr/include/{os.uname().machine}-linux-gnu"
    return _compile_source("cilium_bound.bpf.c", "clang", "-target", "bpf", "-mcpu=v3", "-fno-addrsig", headers, "-c")


def _compile_source(name: str, *command: str) -> Path:
    source = _DIRECTORY / name
    output = _DIRECTORY / "build" / f"{source.stem}-{hashlib.sha256(source.read_bytes()).hexdigest()[:12]}"
    if not output.exists():
        output.parent.mkdir(exist_ok=True)
        partial = output.with_name(f"{output.name}.{os.getpid()}")
        try:
            run(*command, *_OPTIONS, str(source), "-o", str(partial))
        except FileNotFoundError:
            raise LabError(f"{command[0]} is needed to compile {name}: install it") from None
        partial.replace(output)
    return output


if __name__ == "__main__":
    compile_loads()
    compile_cilium_bound()
