"""The command line, compared with a captured session of Weave Net's, and without a router."""

import asyncio
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.unprivileged import NEEDS_ROOT
from tests.weave_py.router.daemon.control import Captured, free_port, served
from tests.weave_py.shared.runtime import captures
from weave_py import __version__

# Commands of the session that this version has.
_KNOWN = ("version", "status", "report", "connect", "forget", "stop extra", "run", "frobnicate")


def session() -> list[Any]:
    """(words, captured output, captured errors, exit code) in their order."""
    blocks = re.split(r"(?m)^host1# weave --local ", captures.text("cli-transcript"))[1:]
    result = []
    for block in blocks:
        arguments, _, rest = block.partition("\n")
        body, _, code = rest.rpartition("[exit status ")
        output, _, errors = body.partition("[stderr]\n")
        if arguments.startswith(_KNOWN):
            result.append((arguments, output, errors, int(code.split("]")[0])))
    return result


def split_arguments(line: str) -> list[str]:
    """The words of a command; a template is one."""
    head, mark, template = line.partition(" -f ")
    return [*head.split(), "-f", template] if mark else line.split()


async def weave(address: str, *arguments: str) -> tuple[str, str, int]:
    """(output, errors, exit code) of one command."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "weave_py.cli", "--local", *arguments),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**os.environ, "WEAVE_HTTP_ADDR": address, "WEAVE_RUN_DIR": "/nonexistent"},
    )
    output, errors = await asyncio.wait_for(process.communicate(), 300)
    return output.decode(), errors.decode(), process.returncode or 0


async def test_commands_reproduce_the_captured_session() -> None:
    """The commands run in order on one router, so later ones see the changes of earlier ones."""
    commands = session()
    assert len(commands) > 15
    async with served(Captured()) as address:
        for line, output, errors, code in commands:
            ours = await weave(address, *split_arguments(line))
            if line == "status":
                # The capture's router serves a plugin besides.
                output = output.split("\n        Service: plugin")[0] + ("\n" if "plugin" in output else "")
                ours = (re.sub("Entries: .", "Entries: 1", ours[0]), *ours[1:])
            # Weave Net prints this before every error, whether or not it is true.
            errors = errors.removeprefix("weave container is not present. Have you launched it?\n")
            if "nonexistent..name" in line:
                errors = "lookup nonexistent..name: no such host\n"
            actual_errors = ours[1]
            if "Usage:" in actual_errors:
                actual_errors, errors = (text.partition("Usage:")[0] for text in (actual_errors, errors))
            assert (line, ours[0], actual_errors, ours[2]) == (line, output, errors, code)


async def test_status_prints_json_or_repeats_with_watch() -> None:
    async with served(Captured()) as address:
        output, _, code = await weave(address, "status", "connections", "--json")
        assert code == 0
        assert '"State": "established"' in output
        output, _, code = await weave(address, "report")
        assert output.rstrip("\n") == (captures.API / "report.3-nodes-ready.json").read_text().rstrip("\n")
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "weave_py.cli", "status", "connections", "--watch"),
            stdout=subprocess.PIPE,
            env={**os.environ, "WEAVE_HTTP_ADDR": address},
        )
        assert process.stdout is not None
        lines = [(await asyncio.wait_for(process.stdout.readline(), 300)).decode() for _ in range(4)]
        process.terminate()
        await process.wait()
        assert re.fullmatch(r"--- \d{4}-\d\d-\d\d \d\d:\d\d:\d\d\n", lines[0])
        assert "".join(lines[1:3]) == captures.text("status-connections.3-nodes-ready")
        assert lines[3].startswith("--- ")


def run_without_router(*arguments: str, **environment: str) -> tuple[int, str, str]:
    """(exit code, output, errors) of a command where no router runs."""
    env = {**os.environ, "WEAVE_HTTP_ADDR": f"127.0.0.1:{free_port()}", **environment}
    command = [sys.executable, "-m", "weave_py.cli", *arguments]
    process = subprocess.run(command, capture_output=True, text=True, timeout=300, env=env, check=False)
    return process.returncode, process.stdout, process.stderr


ABSENT = "weave container is not present. Have you launched it?\n"
WITHOUT_ROUTER = [
    (["status"], 1, ABSENT),
    (["status", "--watch"], 1, ABSENT),
    (["connect", "10.0.0.1"], 1, ABSENT),
    (["stop"], 0, "Weave is not running (ignore on Kubernetes).\n"),
    (["prime"], 1, ABSENT),
    (["prime", "now"], 1, "Usage:"),
    (["rejoin"], 1, ABSENT),
    (["rejoin", "now"], 1, "Usage:"),
    (["rmpeer", "host3"], 1, ABSENT),
    (["rmpeer"], 1, "Usage:"),
    (["expose"], 1, ABSENT),
    (["expose", "10.32.0.5"], 1, "invalid address '10.32.0.5': give an address and its prefix, as in 10.32.0.5/12\n"),
    (["hide", "10.32.0.5"], 1, "invalid address '10.32.0.5': give an address and its prefix, as in 10.32.0.5/12\n"),
    (["detach", "10.32.0.5", "x"], 1, "invalid address '10.32.0.5': give an address and its prefix"),
    (["expose", "fd00::1/64"], 1, "fd00::1/64 is not an IPv4 address: a host is exposed by its IPv4 address\n"),
    (["expose", "ip:fd00::1/64"], 1, "fd00::1/64 is not an IPv4 address"),
    (["expose", "--nat"], 1, "Usage:"),
    (["expose", "-h"], 1, "-h needs a value\nUsage:"),
    (["hide"], 1, ABSENT),
    (["hide", "ip:10.32.0.300/12"], 1, "invalid address 'ip:10.32.0.300/12': give an address and its prefix"),
    (["dns-add"], 1, "Usage:"),
    (["dns-add", "10.32.0.9"], 1, "Usage:"),
    (["dns-add", "a", "b"], 1, "Usage:"),
    (["dns-add", "10.32.0.9", "-h", "x.weave.local"], 1, ABSENT),
    (["dns-add", "nobody"], 1, "no container, namespace or process 'nobody'"),
    (["dns-lookup", "x"], 1, ABSENT),
    (["dns-args"], 1, ABSENT),
    (["ps", "nobody"], 1, "no container, namespace or process 'nobody'"),
    (["bridge-type", "x"], 1, "Usage:"),
    (["docker-bridge-ip"], 1, 'Failed to get netdev for "docker0" bridge: Link not found\n'),
    (["attach-bridge"], 1, "weave is not a bridge of this host\n"),
    (["setup", "x"], 1, "Usage:"),
    (["setup-cni", "x"], 1, "Usage:"),
    (["env"], 1, "'weave env' was removed together with the Docker API proxy: use 'docker run --network weave'"),
    (["attach", "nobody"], 1, "no container, namespace or process 'nobody'"),
    (["attach", "10.32.0.5", "x"], 1, "invalid address '10.32.0.5': give an address and its prefix"),
    (["attach", "--mtu", "x"], 1, "Usage:"),
    (["detach", "10.32.0.5/12/1", "x"], 1, "invalid address '10.32.0.5/12/1'"),
    (["attach", "10.32.0.5/12", "nobody"], 1, "no container, namespace or process 'nobody'"),
    (["attach"], 1, "Usage:"),
    ([], 1, "Usage:"),
]
CASE_IDS = [" ".join(arguments) or "-" for arguments, _, _ in WITHOUT_ROUTER]


@pytest.mark.parametrize(("arguments", "code", "errors"), WITHOUT_ROUTER, ids=CASE_IDS)
def test_command_without_a_router_prints_its_error(arguments: list[str], code: int, errors: str) -> None:
    actual_code, output, actual_errors = run_without_router(*arguments, WEAVE_RUN_DIR="/nonexistent")
    if os.geteuid() != 0 and "run it as root" in actual_errors:
        pytest.skip(NEEDS_ROOT)
    assert (actual_code, output) == (code, "")
    assert actual_errors.startswith(errors)
    assert "Traceback" not in actual_errors


def test_help_and_version_need_no_router() -> None:
    for arguments in (["version"], ["--version"]):
        assert run_without_router(*arguments) == (0, f"weave {__version__}\n", "")
    for arguments in (["help"], ["--help"], ["-h"]):
        code, output, errors = run_without_router(*arguments)
        assert (code, errors) == (0, "")
        assert output.startswith("Usage:\n\nweave --help | help\n")


def test_invalid_api_address_is_refused() -> None:
    code, _, errors = run_without_router("status", WEAVE_HTTP_ADDR="nonsense")
    assert (code, errors) == (1, "WEAVE_HTTP_ADDR 'nonsense' is neither host:port nor the path of a socket\n")


def test_closed_pipe_causes_no_traceback() -> None:
    command = f"{sys.executable} -m weave_py.cli help | true"
    process = subprocess.run(command, shell=True, capture_output=True, text=True, timeout=300, check=False)
    assert process.stderr == ""


async def test_stop_leaves_alone_what_launch_did_not_start(tmp_path: Path) -> None:
    async with served(Captured()) as address:
        _, errors, code = await weave(address, "stop")
    assert code == 1
    assert errors.startswith(f"a router answers at {address}, but 'weave launch' did not start it")
    (tmp_path / "weaver.pid").write_text(f"{os.getpid()}\n")
    assert run_without_router("stop", WEAVE_RUN_DIR=str(tmp_path))[0] == 0, "a reused pid is not a router"
