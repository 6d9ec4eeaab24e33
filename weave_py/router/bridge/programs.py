"""Finds and runs the host's own programs, such as iptables."""

import os
import subprocess
from collections.abc import Sequence

from linux.errors import HostError
from linux.nft.ruleset import Family

IPTABLES = {Family.IP: "iptables", Family.IP6: "ip6tables"}
# How many seconds iptables waits for the xtables lock, and how long the whole command may take.
WAIT_FOR_LOCK = ("-w", "5")
_TIMEOUT_S = 20.0
_SYSTEM_PATH = ("/usr/sbin", "/sbin", "/usr/bin", "/bin")


def find_program(name: str) -> str | None:
    """Find a program in PATH, or in the system directories that a service's PATH may lack."""
    # `shutil.which` would load three compression libraries into every router.
    paths = (os.path.join(directory, name) for directory in (*os.get_exec_path(), *_SYSTEM_PATH))
    return next((path for path in paths if os.path.isfile(path) and os.access(path, os.X_OK)), None)


def find_legacy_iptables(family: Family = Family.IP) -> str | None:
    """Find `iptables-legacy`, or an `iptables` that uses the legacy backend; for IPv6 their counterparts."""
    legacy, default = find_program(f"{IPTABLES[family]}-legacy"), find_program(IPTABLES[family])
    if legacy is None and default is not None and "nf_tables" not in run_iptables(default, "--version"):
        return default
    return legacy


def run_iptables(program: str, *arguments: str, stdin: str = "") -> str:
    """Run a program and return its output. Raises HostError with its error message."""
    try:
        result = subprocess.run(
            (program, *arguments),
            input=stdin,
            capture_output=True,
            # Comments and interface names in other programs' rules can be arbitrary bytes.
            encoding="utf-8",
            errors="surrogateescape",
            timeout=_TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.SubprocessError) as error:
        raise HostError(f"unable to run {program}: {error}") from error
    if result.returncode:
        raise HostError(f"{' '.join((program, *arguments))}: {result.stderr.strip() or result.returncode}")
    return result.stdout


def quote_arguments(arguments: Sequence[str]) -> str:
    """Format a line for iptables-restore, which accepts only double quotes."""
    return " ".join(f'"{argument}"' if " " in argument else argument for argument in arguments)
