"""A router is recognised by its command line."""

import subprocess

import pytest

from weave_py.shared.runtime.router_process import is_router_process


@pytest.mark.parametrize(
    ("program", "arguments", "expected"),
    [
        ("/opt/weave/bin/python3", "/opt/weave/bin/weaver", True),
        ("python3", "weave_py.programs.weaver", True),
        ("/home/weave/weaver", "--port", True),
        ("python3", "/opt/weave/bin/weave", False),
        ("less", "/opt/weave/bin/weaver", False),
    ],
)
def test_router_is_distinguished_from_other_programs(program: str, arguments: str, expected: bool) -> None:
    command = [program, "-c", "echo; read line", arguments]
    with subprocess.Popen(command, executable="/bin/sh", stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline()
        assert is_router_process(process.pid) is expected
    assert not is_router_process(process.pid)
    assert not is_router_process("")
