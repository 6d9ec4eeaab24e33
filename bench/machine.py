"""Describes where and when figures were measured, and which source they belong to."""

import os
import platform
import re
from pathlib import Path

from lab.net import run

ROOT = Path(__file__).resolve().parents[1]
PRODUCT = ("dns", "fastdp", "linux", "mesh", "sleeve", "weave_py")


def describe_machine() -> str:
    """Return the processor, memory, kernel and Python version as a phrase."""
    processors = Path("/proc/cpuinfo").read_text()
    model = re.search(r"(?m)^model name\s*: (.*)", processors)
    name = re.sub(r"\((R|TM)\)| Processor", "", model[1]) if model else platform.machine()
    kind = "a virtual machine" if " hypervisor" in processors else "a machine"
    gibibytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    cores = f"{len(os.sched_getaffinity(0))} cores ({name}) and {gibibytes:.0f} GiB"
    return f"{kind} with {cores}, Linux {re.split('[-+]', platform.release())[0]}, Python {platform.python_version()}"


def read_product_commit() -> str:
    """Return the last commit that changed the product's source. Raises LabError."""
    return _run_git("log", "-1", "--format=%H", "--", *PRODUCT)[:8]


def list_product_changes() -> list[str]:
    """Return the files of the product's source that differ from the last commit. Raises LabError."""
    return [line.split(maxsplit=1)[1] for line in _run_git("status", "--porcelain", "--", *PRODUCT).splitlines()]


def _run_git(*arguments: str) -> str:
    return run("git", "-C", str(ROOT), *arguments)
