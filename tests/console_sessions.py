"""Follows the blocks of a page that are marked `console`: each command runs on the host that its prompt names.

A command with output on the page is repeated until it prints those lines, among others. TOKEN stands for the token
of the last `weave invite`.
"""

import contextlib
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from lab.net import Underlay, inside
from lab.router import wait_until

_ISOLATE = ("setpriv", "--pdeathsig", "KILL", "unshare", "--uts", "--pid", "--mount-proc", "--kill-child")
# Each host has its own files, so it may read its configuration.
_SETUP = """
exec 2>&1; export PATH={programs}:$PATH
mount -t tmpfs tmpfs /var/lib; mount -t tmpfs tmpfs /var/log; mkdir /run/upper /run/work
mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work /etc
unset WEAVE_CONFIG; rm -rf /etc/weave /etc/sysconfig /etc/default/weave; mkdir -p /etc/default
echo {name} > /etc/machine-id; hostname {name}
"""
_END = "end of the command: "
_TIMEOUT_S = 90
# What differs from run to run: peer names, containers' addresses and ids, ephemeral ports, times and column widths.
_VARIABLE = re.compile(
    r"([0-9a-f]{2}:){5}[0-9a-f]{2}|10\.(3[2-9]|4[0-7])\.\d+\.\d+|\b[0-9a-f]{12}\b|:\d{5}\b|[\d.]+ ms|\d\d:\d\d:\d\d|\s"
)


class Shell:
    """A root shell on a host."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def run(self, command: str) -> tuple[int, str]:
        """Return a command's exit status and output."""
        assert self._process.stdin is not None and self._process.stdout is not None
        print(f'{{ {command}\n}} </dev/null; echo "{_END}$?"', file=self._process.stdin, flush=True)
        output = ""
        for line in self._process.stdout:
            if end := re.fullmatch(rf"(.*){_END}(\d+)\n", line):
                return int(end[2]), output + end[1]
            output += line
        raise AssertionError(f"the shell has ended: {output}")


@contextlib.contextmanager
def open_shell(name: str, enter: Sequence[str]) -> Iterator[Shell]:
    """`enter` is the command that leads to the host. It must give the shell its own /run, mounts and host name."""
    with subprocess.Popen([*enter, "bash"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as bash:
        shell = Shell(bash)
        try:
            assert shell.run(_SETUP.format(name=name, programs=Path(sys.executable).parent)) == (0, "")
            yield shell
        finally:
            bash.kill()


def enter_namespace(namespace: str) -> list[str]:
    """Return a command for `open_shell` that makes a host of a network namespace."""
    return [*inside(namespace, *_ISOLATE), "sh", "-c", 'mount -t tmpfs tmpfs /run && exec "$0"']


def set_lan_address(shell: Shell, number: int) -> None:
    command = f"ip -4 address flush dev eth0 && ip address add 192.168.1.1{number}/24 dev eth0"
    run_ok(shell, f"{command} && ip route add default via 192.168.1.1")


@contextlib.contextmanager
def open_hosts(*names: str) -> Iterator[dict[str, Shell]]:
    """Yield the shells of hosts in one LAN, whose addresses begin with 192.168.1.11."""
    underlay = Underlay(f"wq{os.getpid()}")
    with contextlib.ExitStack() as stack:
        stack.callback(underlay.remove)
        shells = {}
        for number, name in enumerate(names, 1):
            shells[name] = stack.enter_context(open_shell(name, enter_namespace(underlay.host(number).namespace)))
            set_lan_address(shells[name], number)
        yield shells


def run_ok(shell: Shell, command: str) -> str:
    status, output = shell.run(command)
    assert status == 0, f"{command}\n{output}"
    return output


def await_success(shell: Shell, command: str) -> None:
    wait_until(command, lambda: shell.run(command)[0] == 0, _TIMEOUT_S, 0.5)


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
    token = ""
    for host, typed, expected in commands:
        print(f"{host}# {typed}")
        command = typed.replace("TOKEN", token)
        if command.startswith("weave invite"):
            (token,) = re.findall(r"(?m)^weave join (\S+)$", run_ok(shells[host], command))
        elif expected:
            prints_lines = partial(_prints_lines, shells[host], command, expected)
            wait_until(f"{typed} prints {expected}", prints_lines, _TIMEOUT_S, 1)
        else:
            print(run_ok(shells[host], command))
