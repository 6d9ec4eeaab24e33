"""The router's start imports only what it needs: one library more would cost each start 0.1 s and 10 MB."""

import os
import re
import subprocess
import sys

import pytest

from tests.clusters import cluster

# Who uses them, imports them then.
LATE = {"aiohttp", "dnslib", "email", "http.client", "prometheus_client", "pycparser", "pyroute2", "rich", "unittest"}


def imported(program: str, modules: set[str]) -> set[str]:
    """Those of the modules that a Python program has imported at its end."""
    command = [sys.executable, "-c", f"import sys\n{program}\nprint(*sys.modules)"]
    return modules & set(subprocess.run(command, capture_output=True, text=True, check=True).stdout.split())


def test_imports_of_a_router() -> None:
    assert imported("import weave_py.programs.weaver, weave_py.daemon.daemon, weave_py.store.startup", LATE) == set()


def test_imports_of_a_router_that_looks_for_faults() -> None:
    """It does so for as long as it runs."""
    assert imported("import weave_py.daemon.daemon, weave_py.doctor.checks", LATE) == set()


def test_imports_of_a_router_with_names() -> None:
    """It needs no parser of C, and none of the larger libraries."""
    assert imported("import dns.service, weave_py.daemon.api.names", {*LATE, "cffi"}) == set()


def test_imports_of_a_command() -> None:
    """`weave status` is over before a larger library is read."""
    program = "from weave_py.cli import main, status\nmain.run(['status'])"
    assert imported(program, {*LATE, "asyncio", "dataclasses", "json", "logging", "urllib.parse"}) == set()


@pytest.mark.parametrize("fast", [False, True])
def test_a_router_makes_its_devices_and_finds_them_again(fast: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither needs a library for it: while that was read, the containers of a replaced router would be cut off."""
    monkeypatch.setitem(os.environ, "PYTHONPROFILEIMPORTTIME", "1")
    with cluster(fastdp=fast) as made:
        begun = 0
        for _ in range(2):
            router = made.start(1, [])
            if fast and re.search("carries frames between direct peers|frames are carried over sleeve", router.log):
                pytest.skip("this kernel takes no programs")
            router.stop()
            found = set(re.findall(r"(?m)^import time: .*\| +(\S+)$", router.log[begun:]))
            begun = len(router.log)
            assert "weave_py.daemon.daemon" in found
            assert LATE & found == set()
