"""Recognises a router's process by its command line. A recorded pid may meanwhile belong to any other program."""

import os

# The router's modules and scripts.
_MODULES = {
    b"weave_py.programs.weaver",
    b"weave_py.programs.kube",
    b"weave_py.programs.kube.launch",
}
_SCRIPTS = {b"weaver", b"weave-kube"}


def is_router_process(pid: int | str) -> bool:
    """Whether a process with this pid is visible, and is a router: ours or Weave Net's."""
    try:
        with open(f"/proc/{int(pid)}/cmdline", "rb") as file:
            # The interpreter and two of its options may precede the program.
            words = [os.path.basename(word) for word in file.read().split(b"\0")[:4]]
    except OSError, ValueError:
        return False
    return not (_MODULES.isdisjoint(words) and _SCRIPTS.isdisjoint(words if b"python" in words[0] else words[:1]))
