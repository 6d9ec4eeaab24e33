"""Follows the blocks of a page that are marked `console`: each command runs on the host that its prompt names.

A command with output on the page is repeated until it prints those lines, among others.
"""

import contextlib
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from lab.net import inside
from lab.router import wait_until

_ISOLATE = ("setpriv", "--pdeathsig", "KILL", "unshare", "--uts", "--pid", "--mount-proc", "--kill-child")
# Each host has its own files. They share /etc/weave, as if the user had copied it.
_SETUP = """
exec 2>&1; export PATH={programs}:$PATH
mount -t tmpfs tmpfs /var/lib; mount -t tmpfs tmpfs /var/log; mkdir /run/upper /run/work
mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work /etc
mkdir -p /etc/weave; mount --bind {shared} /etc/weave
echo {name} > /etc/machine-id; hostname {name}
"""
_END = "exit status "
_TIMEOUT_S = 90
# What differs from run to run: peer names, containers' addresses and ids, ephemeral ports, times and column widths.
_VARIABLE = re.compile(
    r"([0-9a-f]{2}:){5}[0-9a-f]{2}|10\.(3[2-9]|4[0-7])\.\d+\.\d+|\b[0-9a-f]{12}\b|:\d{5}\b|[\d.]+ ms|\d\d:\d\d:\d\d|\s"
)


class Shell:
    """A root shell on a host."""

    def __init__(self, process: "subprocess.Popen[str]") -> None:
        self._process = process

    def run(self, command: str) -> tuple[int, str]:
        """Return a command's exit status and output."""
        assert self._process.stdin is not None and self._process.stdout is not None
        print(f'{{ {command}\n}} </dev/null; echo "{_END}$?"', file=self._process.stdin, flush=True)
        output = ""
        for line in self._process.stdout:
            if line.startswith(_END):
                return int(line.removeprefix(_END)), output
            output += line
        raise AssertionError(f"the shell has ended: {output}")


@contextlib.contextmanager
def open_shell(name: str, enter: Sequence[str], shared: Path) -> Iterator[Shell]:
    """`enter` is the command that leads to the host. It must give the shell its own /run, mounts and host name."""
    with subprocess.Popen([*enter, "bash"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as bash:
        shell = Shell(bash)
        try:
            assert shell.run(_SETUP.format(name=name, shared=shared, programs=Path(sys.executable).parent)) == (0, "")
            yield shell
        finally:
            bash.kill()


def enter_namespace(namespace: str) -> list[str]:
    """Return a command for `open_shell` that makes a host of a network namespace."""
    return [*inside(namespace, *_ISOLATE), "sh", "-c", 'mount -t tmpfs tmpfs /run && exec "$0"']


def _prints_lines(shell: Shell, command: str, expected: str) -> bool:
    # The pages show a terminal, on which these commands use other words.
    if command.startswith(("weave status mesh", "weave ping", "weave doctor")):
        command = f"script --quiet --command {shlex.quote(command)} /dev/null"
    output = shell.run(command)[1]
    print(output)
    return all(_VARIABLE.sub("", line) in _VARIABLE.sub("", output) for line in expected.splitlines())


def follow_session(text: str, shells: Mapping[str, Shell]) -> None:
    session = "".join(re.findall(r"```console\n(.*?)```", text, re.DOTALL))
    commands = re.findall(r"(?m)^(\w+)# (.*)\n((?:(?!\w+# ).*\n)*)", session)
    assert {host for host, _, _ in commands} == set(shells)
    for host, command, expected in commands:
        print(f"{host}# {command}")
        if expected:
            prints_lines = partial(_prints_lines, shells[host], command, expected)
            wait_until(f"{command} prints {expected}", prints_lines, _TIMEOUT_S, 1)
        else:
            status, output = shells[host].run(command)
            print(output)
            assert status == 0, f"{host}# {command}\n{output}"
