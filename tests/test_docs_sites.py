"""Runs the commands of docs/sites.md on the hosts that their prompts name, and compares the output that it shows."""

import contextlib
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from lab.net import inside
from lab.router import wait_until
from lab.wan.gateway import Nat
from lab.wan.network import SiteHost
from lab.wan.testbed import create_wan

PAGE = Path(__file__).parents[1] / "docs/sites.md"
_ISOLATE = ("setpriv", "--pdeathsig", "KILL", "unshare", "--uts", "--pid", "--mount-proc", "--kill-child")
# Each host has its own files, and a container `web`. They share /etc/weave, as if the user had copied it.
_SETUP = """
exec 2>&1
mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs /var/lib; mount -t tmpfs tmpfs /var/log; mkdir /run/upper /run/work
mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work /etc
mkdir -p /etc/weave; mount --bind {shared} /etc/weave
echo {name} > /etc/machine-id; hostname {name}; ip netns add web
"""
_END = "exit status "
# What differs from run to run: peer names, ephemeral ports, times and column widths.
_VARIABLE = re.compile(r"([0-9a-f]{2}:){5}[0-9a-f]{2}|:\d{5}\b|[\d.]+ ms|\s")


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
def open_shell(host: SiteHost, shared: Path) -> Iterator[Shell]:
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    command = inside(host.namespace, *_ISOLATE, "bash")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment) as bash:
        shell = Shell(bash)
        try:
            assert shell.run(_SETUP.format(name=host.name, shared=shared)) == (0, "")
            yield shell
        finally:
            bash.kill()


def list_commands() -> list[tuple[str, str, str]]:
    """(host, command, output) for each prompt in the blocks marked `console`."""
    session = "".join(re.findall(r"```console\n(.*?)```", PAGE.read_text(), re.DOTALL))
    return re.findall(r"(?m)^(\w+)# (.*)\n((?:(?!\w+# ).*\n)*)", session)


def prints_lines(shell: Shell, command: str, expected: str) -> bool:
    output = shell.run(command)[1]
    print(output)
    return all(_VARIABLE.sub("", line) in _VARIABLE.sub("", output) for line in expected.splitlines())


def test_cloud_office_and_laptop_form_one_network(tmp_path: Path) -> None:
    with create_wan() as wan, contextlib.ExitStack() as stack:
        wan.add_host("cloud")
        wan.add_lan_host("office2", wan.add_host("office1", Nat.PORT_PRESERVING))
        wan.add_host("laptop", Nat.PORT_CHANGING)
        shells = {host.name: stack.enter_context(open_shell(host, tmp_path)) for host in wan.hosts}
        commands = list_commands()
        assert {host for host, _, _ in commands} == set(shells)
        for host, command, expected in commands:
            if expected:
                wait_until(
                    f"{command} prints {expected}", partial(prints_lines, shells[host], command, expected), 40, 1
                )
            else:
                status, output = shells[host].run(command)
                assert status == 0, f"{host}# {command}\n{output}"
