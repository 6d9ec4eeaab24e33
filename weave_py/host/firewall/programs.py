"""Finds the host's own programs, such as iptables."""

import os

_SYSTEM_PATH = "/usr/sbin:/sbin:/usr/bin:/bin"


def find_program(name: str) -> str | None:
    """Find a program in PATH, or in the system directories that a service's PATH may lack."""
    # Imported late: shutil loads three compression libraries, and most routers run no program.
    import shutil

    return shutil.which(name, path=os.pathsep.join((os.environ.get("PATH", ""), _SYSTEM_PATH)))
