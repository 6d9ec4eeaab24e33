"""The router's start imports only what it needs: one library more would cost each start 0.1 s and 10 MB."""

import os
import re
import subprocess
import sys

import pytest

from tests.clusters import cluster

pytestmark = pytest.mark.release

# These are imported only when they are used.
LATE = {"aiohttp", "dnslib", "email", "http.client", "prometheus_client", "pycparser", "pyroute2", "rich", "unittest"}


def imported(program: str, modules: set[str]) -> set[str]:
    """Those of the modules that a Python program has imported at its end."""
    command = [sys.executable, "-c", f"import sys\n{program}\nprint(*sys.modules)"]
    return modules & set(subprocess.run(command, capture_output=True, text=True, check=True).stdout.split())


def test_router_imports_no_large_library() -> None:
    assert (
        imported(
            "import weave_py.programs.weaver, weave_py.router.daemon.process, weave_py.router.daemon.startup", LATE
        )
        == set()
    )


def test_doctor_checks_import_no_large_library() -> None:
    """The router repeats them for as long as it runs."""
    assert imported("import weave_py.router.daemon.process, weave_py.router.daemon.checks", LATE) == set()


def test_router_with_the_c_extension_does_not_import_the_python_sleeve() -> None:
    pytest.importorskip("sleeve.native", reason="sleeve's C extension is not built: script/bootstrap --dev")
    program = "from weave_py.router.daemon import process, startup\nprocess.preload_packet_path()"
    fallback = {"sleeve.python_path", "sleeve.python_socket", "sleeve.datagram"}
    assert imported(program, {"sleeve.native", *fallback}) == {"sleeve.native"}


def test_router_without_a_key_imports_nothing_of_membership() -> None:
    program = "from weave_py.router.daemon import checks, process\nprocess.import_modules(process.Settings({}))"
    modules = {"weave_py.hosts.membership", "mesh.session.signatures"}
    assert imported(program.format(["--password=x"]), modules) == set()
    assert imported(program.format(["--password=x", "--key-file=key"]), modules) == modules


def test_default_router_imports_nothing_for_features_that_are_off() -> None:
    settings = "process.Settings(['--ipalloc-range=10.32.0.0/12', '--plugin=false'])"
    program = f"from weave_py.router.daemon import process\nprocess.import_modules({settings})"
    unused = {
        "nacl",
        "weave_py.router.bridge.ports.attach",
        "weave_py.router.cni.policy_client",
        "weave_py.router.names.resolved",
    }
    assert imported(program, {"weave_py.router.names.component", *unused}) == {"weave_py.router.names.component"}


def test_router_imports_direct_routing_only_with_its_flag() -> None:
    program = (
        "from weave_py.router.daemon import process\nprocess.import_modules(process.Settings(['--direct-routing={}']))"
    )
    modules = {"fastdp.direct", "fastdp.per_peer"}
    assert imported(program.format("off"), modules) == set()
    assert imported(program.format("auto"), modules) == {"fastdp.direct"}


def test_dns_imports_neither_cffi_nor_a_large_library() -> None:
    assert imported("import weave_py.router.names.component", {*LATE, "cffi"}) == set()


def test_status_command_imports_no_slow_module() -> None:
    """`weave status` is over before a larger library is read."""
    program = "from weave_py.cli import main, status\nmain.run(['status'])"
    assert imported(program, {*LATE, "asyncio", "dataclasses", "json", "logging", "urllib.parse"}) == set()


@pytest.mark.parametrize("fast", [False, True])
def test_start_and_restart_import_no_large_library(fast: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The containers of a replaced router would be cut off during such an import."""
    monkeypatch.setitem(os.environ, "PYTHONPROFILEIMPORTTIME", "1")
    with cluster(fastdp=fast) as made:
        begun = 0
        for _ in range(2):
            router = made.start(1, [])
            if fast and re.search("carries frames between direct peers|frames are carried over sleeve", router.log):
                pytest.skip("this kernel has no eBPF")
            router.stop()
            found = set(re.findall(r"(?m)^import time: .*\| +(\S+)$", router.log[begun:]))
            begun = len(router.log)
            assert "weave_py.shared.runtime.daemon" in found
            assert {*LATE, "difflib", "weave_py.cli", "weave_py.shared.console.terminal"} & found == set()
