"""Help and errors for wrong command lines, on a terminal and elsewhere."""

import asyncio
import inspect
import os
import pty
import re
import subprocess
import sys
from collections.abc import Sequence

import pytest

from tests.weave_py.router.daemon.control import Captured, free_port, served
from weave_py.cli import help as help_text
from weave_py.cli import main
from weave_py.cli.commands import COMMANDS
from weave_py.cli.launch import extract_exit_reason
from weave_py.shared.config import flags
from weave_py.shared.console.terminal import print_status_table


@pytest.mark.parametrize("name", COMMANDS)
def test_function_of_a_command_takes_exactly_its_options(name: str) -> None:
    command = COMMANDS[name]
    parameters = inspect.signature(main.load_function(command)).parameters.values()
    keywords = {parameter.name for parameter in parameters if parameter.kind is parameter.KEYWORD_ONLY}
    assert keywords == {option.keyword for option in command.options}


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_has_help(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    command = COMMANDS[name]
    assert main.run([name, "--help"]) == 0
    output, errors = capsys.readouterr()
    assert errors == ""
    assert output.startswith(f"weave {name}: {command.help}\n\nUsage: weave {name}")
    assert all(option.name in output for option in command.options if option.help)
    assert f"\nExample:\n  {command.examples[0]}\n" in output


def test_help_of_launch_lists_router_flags_with_launch_defaults(capsys: pytest.CaptureFixture[str]) -> None:
    main.run(["help", "launch"])
    launched = capsys.readouterr().out
    for flag in flags.FLAGS:
        assert f"  {flag.synopsis}" in launched and f"  {flag.synopsis}" in help_text.weaver_help()
    assert "--status-addr <address:port>" in launched and "(default: 127.0.0.1:6782)" in launched
    *_, closing = help_text.weaver_help().splitlines()
    assert closing.endswith(" ".join(flag.name for flag in flags.WITHOUT_EFFECT))


REFUSED = [
    ("statsu", "Unknown weave command 'statsu'\nUsage: weave <command>", "Did you mean 'status'?"),
    ("peers", "Unknown weave command 'peers'", "Did you mean 'status peers'?"),
    ("status conections", "Invalid 'weave status' sub-command: conections\nUsage: weave status", "'connections'?"),
    ("attach --bypas x", "Usage: weave attach", "has no option --bypas\nDid you mean '--bypass'?"),
    ("attach 10.32.0.1/12", "Usage: weave attach", "missing argument <target>"),
    ("connect", "Usage: weave connect [--replace] <peer> ...\n", "missing argument <peer>"),
    ("rejoin now", "Usage: weave rejoin\n", "unexpected argument 'now'"),
    ("ping a b", "Usage: weave ping", "unexpected argument 'b'"),
    ("npc status -f", "Usage: weave npc", "-f is an option of 'weave npc drops' and 'weave npc flows' only"),
    ("report -x", "Usage: weave report [-f <template>] [--bundle] [--output <file>]\n", "has no option -x"),
]


@pytest.mark.parametrize(("typed", "destructive"), [("peer", "rmpeer"), ("reste", "reset"), ("joint", "rejoin")])
def test_command_that_removes_state_is_never_suggested(typed, destructive, capsys) -> None:
    assert main.run([typed]) == 1
    assert destructive not in capsys.readouterr().err


@pytest.mark.parametrize(("line", "first", "more"), REFUSED)
def test_usage_error_shows_the_mistake_and_the_usage(
    line: str, first: str, more: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main.run(line.split()) == 1
    output, errors = capsys.readouterr()
    assert output == ""
    assert errors.startswith(first)
    assert more in errors
    command = "" if first.startswith("Unknown") else f"{line.split()[0]} "
    assert errors.endswith(f"See 'weave {command}--help'.\n")
    assert errors.count("\n") <= 4


def run_on_terminal(*arguments: str, **environment: str) -> str:
    """Run a command on a pseudo-terminal and return its output."""
    master, slave = pty.openpty()
    env = {**os.environ, "WEAVE_HTTP_ADDR": f"127.0.0.1:{free_port()}", "TERM": "xterm", **environment}
    with subprocess.Popen(
        [sys.executable, "-m", "weave_py.cli", *arguments], stdout=slave, stderr=slave, stdin=slave, env=env
    ) as process:
        os.close(slave)
        output = b"".join(iter(lambda: _read_terminal(master), b""))
    os.close(master)
    assert process.returncode is not None
    return output.decode().replace("\r\n", "\n")


def _read_terminal(terminal: int) -> bytes:
    try:
        return os.read(terminal, 65536)
    except OSError:
        # Linux reports this way that the other side has closed.
        return b""


def test_on_a_terminal_the_reason_comes_first_and_headings_are_bold() -> None:
    assert run_on_terminal("connect").startswith("missing argument <peer>\nUsage: weave connect")
    assert "\x1b[1mNames:\x1b[0m\n" in run_on_terminal("help")
    assert "\x1b" not in run_on_terminal("help", NO_COLOR="1")


async def test_status_on_a_terminal_has_headings_or_a_hint() -> None:
    async with served(Captured()) as address:
        output = await asyncio.to_thread(
            run_on_terminal, "status", "connections", WEAVE_HTTP_ADDR=address, NO_COLOR="1"
        )
        assert "ADDRESS" in output.splitlines()[0] and "\x1b" not in output
        assert re.search(r"established +sleeve \S+\(host2\) +mtu 1438\n", output)
        output = await asyncio.to_thread(run_on_terminal, "status", "targets", WEAVE_HTTP_ADDR=address)
        assert output == "no peers were given; 'weave connect <peer>' adds one\n"
        output = await asyncio.to_thread(run_on_terminal, "status", "ipam", WEAVE_HTTP_ADDR=address)
        assert "of total" in output and "no addresses" not in output
        output = await asyncio.to_thread(run_on_terminal, "report", "-f", "{{.Nope}}", WEAVE_HTTP_ADDR=address)
        assert output.startswith("error during template execution\ncan't evaluate field Nope")
    async with served(Captured("idle-single")) as address:
        output = await asyncio.to_thread(run_on_terminal, "status", "connections", WEAVE_HTTP_ADDR=address)
        assert output.startswith("no connections: no peers were given")


@pytest.mark.parametrize(("direct", "details"), [(True, "direct routing, mtu 1376"), (False, "mtu 1376")])
def test_table_of_connections_names_direct_routing(
    direct: bool, details: str, capsys: pytest.CaptureFixture[str]
) -> None:
    attributes = {"name": "fastdp", "mtu": 1376, "direct": direct, "direct-reason": "" if direct else "no answer"}
    row = {"Address": "192.0.2.2:6783", "Outbound": True, "State": "established", "Info": "fastdp", "Attrs": attributes}
    print_status_table("connections", {"Router": {"Connections": [row]}}, "")
    assert capsys.readouterr().out.partition("fastdp")[2].strip() == details


def test_missing_router_gives_a_hint_on_a_terminal() -> None:
    output = run_on_terminal("status")
    assert output.startswith("No router runs on this host")
    assert "on this host at 127.0.0.1:" in output


@pytest.mark.root
def test_setup_reports_its_checks_on_a_terminal() -> None:
    assert run_on_terminal("setup").endswith("this host can run the router. Next: 'weave init'.\n")


_VERSION = "INFO: 2026/01/01 00:00:00.1 weave  0.1.0\n"
LOGS: Sequence[tuple[str, str]] = [
    ("unknown flag: --x\nSee 'weave --help'.\n", "unknown flag: --x\nSee 'weave --help'."),
    (f"{_VERSION}FATA: 2026/01/01 00:00:00.2 the port is in use\n", "the port is in use"),
    (_VERSION, "weave  0.1.0"),
    ("", "its log is empty"),
]


@pytest.mark.parametrize(("log", "reason"), LOGS)
def test_exit_reason_is_extracted_from_the_log(log: str, reason: str) -> None:
    assert extract_exit_reason(log) == reason
