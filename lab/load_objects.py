"""Loads each program of the eBPF objects that the arguments name, and prints the verifier's message for each refusal.

script/test-verifiers runs it in a guest that has only the standard library and the package `linux`.
"""

import os
import sys
from pathlib import Path

from linux.bpf.elf import parse_object
from linux.bpf.loader import SCHED_CLS, SOCKET_FILTER, load_object
from linux.bpf.syscall import BpfError

_SOCKET_FILTERS = ("weave_tap", "weave_conntrack")


def load_programs(path: Path) -> bool:
    """Load the programs one by one, so that a refusal hides no other. Return whether all were accepted."""
    content = parse_object(path.read_bytes())
    maps = load_object(content, only=()).maps
    loaded = 0
    for name in content.programs:
        try:
            load_object(content, SOCKET_FILTER if name in _SOCKET_FILTERS else SCHED_CLS, maps, (name,))
            loaded += 1
        except BpfError as error:
            print(f"Linux {os.uname().release} refuses {name} of {path.name}: {error.strerror}")
    print(f"Linux {os.uname().release}: {path.name}: {loaded} of {len(content.programs)} programs loaded")
    return 0 < loaded == len(content.programs)


if __name__ == "__main__":
    results = [load_programs(Path(name)) for name in sys.argv[1:]]
    sys.exit(not (results and all(results)))
