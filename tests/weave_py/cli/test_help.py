"""Help and errors for wrong command lines, on a terminal and elsewhere."""

import asyncio
import os
import pty
import re
import subprocess
import sys
from collections.abc import Sequence

import pytest

from tests.weave_py.daemon.api.control import Captured, free_port, served
from weave_py.cli import help as help_text
from weave_py.cli import main
from weave_py.cli.commands import COMMANDS
from weave_py.cli.launch import last_words
from weave_py.config import flags


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_has_help(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    command = COMMANDS[name]
    assert callable(main.function(command))
    assert main.run([name, "--help"]) == 0
    shown, errors = capsys.readouterr()
    assert errors == ""
    assert shown.startswith(f"weave {name}: {command.help}\n\nUsage: weave {name}")
    assert all(option.name in shown for option in command.options)
    assert f"\nExample:\n  {command.examples[0]}\n" in shown


def test_help_of_launch_has_the_flags_of_the_router_with_its_defaults(capsys: pytest.CaptureFixture[str]) -> None:
    main.run(["help", "launch"])
    launched = capsys.readouterr().out
    for group in flags.GROUPS.values():
        for flag in group:
            assert f"  --{flag.name}" in launched and f"  --{flag.name}" in help_text.weaver_help()
    assert "--status-addr <address:port>" in launched and "(default: 127.0.0.1:6782)" in launched
    *_, closing = help_text.weaver_help().splitlines()
    assert closing.endswith(" ".join(f"--{name}" for name in flags.WITHOUT_EFFECT))


REFUSED = [
    ("statsu", "Unknown weave command 'statsu'\nUsage: weave <command>", "Did you mean 'status'?"),
    ("status conections", "Invalid 'weave status' sub-command: conections\nUsage: weave status", "'connections'?"),
    ("attach --bypas x", "unknown option --bypas\nUsage: weave attach", "Did you mean '--bypass'?"),
    ("connect", "Usage: weave connect [--replace] <peer> ...\n", "'weave connect' needs more: <peer> ..."),
    ("rejoin now", "Usage: weave rejoin\n", "takes no argument, but was given 'now'"),
    ("report -x", "Usage: weave report [-f <template>]\n", "has no option -x"),
]


@pytest.mark.parametrize(("line", "first", "more"), REFUSED)
def test_a_refusal_says_why_and_how_it_is_right(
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


def on_terminal(*words: str, **environment: str) -> str:
    """What a command shows on a terminal."""
    master, slave = pty.openpty()
    env = {**os.environ, "WEAVE_HTTP_ADDR": f"127.0.0.1:{free_port()}", "TERM": "xterm", **environment}
    with subprocess.Popen(
        [sys.executable, "-m", "weave_py.cli", *words], stdout=slave, stderr=slave, stdin=slave, env=env
    ) as process:
        os.close(slave)
        shown = b"".join(iter(lambda: _read(master), b""))
    os.close(master)
    assert process.returncode is not None
    return shown.decode().replace("\r\n", "\n")


def _read(terminal: int) -> bytes:
    try:
        return os.read(terminal, 65536)
    except OSError:
        # So Linux tells that the other side has closed.
        return b""


def test_on_a_terminal_the_reason_comes_first_and_headings_are_bold() -> None:
    assert on_terminal("connect").startswith("'weave connect' needs more: <peer> ...\nUsage: weave connect")
    assert "\x1b[1mNames:\x1b[0m\n" in on_terminal("help")
    assert "\x1b" not in on_terminal("help", NO_COLOR="1")


async def test_on_a_terminal_status_has_headings_and_says_why_it_is_empty() -> None:
    async with served(Captured()) as address:
        shown = await asyncio.to_thread(on_terminal, "status", "connections", WEAVE_HTTP_ADDR=address, NO_COLOR="1")
        assert "ADDRESS" in shown.splitlines()[0] and "\x1b" not in shown
        assert re.search(r"established +sleeve \S+\(host2\) +mtu 1438\n", shown)
        shown = await asyncio.to_thread(on_terminal, "status", "targets", WEAVE_HTTP_ADDR=address)
        assert shown == "no peers were given; 'weave connect <peer>' adds one\n"
        shown = await asyncio.to_thread(on_terminal, "status", "ipam", WEAVE_HTTP_ADDR=address)
        assert "of total" in shown and "no addresses" not in shown
        shown = await asyncio.to_thread(on_terminal, "report", "-f", "{{.Nope}}", WEAVE_HTTP_ADDR=address)
        assert shown.startswith("error during template execution\ncan't evaluate field Nope")
    async with served(Captured("idle-single")) as address:
        shown = await asyncio.to_thread(on_terminal, "status", "connections", WEAVE_HTTP_ADDR=address)
        assert shown.startswith("no connections: no peers were given")


def test_on_a_terminal_a_missing_router_comes_with_what_to_do() -> None:
    shown = on_terminal("status")
    assert shown.startswith("weave container is not present. Have you launched it?\nNo router runs on this host")


_VERSION = "INFO: 2026/01/01 00:00:00.1 weave  0.1.0\n"
LOGS: Sequence[tuple[str, str]] = [
    ("unknown flag: --x\nSee 'weave --help'.\n", "unknown flag: --x\nSee 'weave --help'."),
    (f"{_VERSION}FATA: 2026/01/01 00:00:00.2 the port is in use\n", "the port is in use"),
    (_VERSION, "weave  0.1.0"),
    ("", "it said nothing"),
]


@pytest.mark.parametrize(("log", "reason"), LOGS)
def test_why_a_router_ended_at_once(log: str, reason: str) -> None:
    assert last_words(log) == reason
