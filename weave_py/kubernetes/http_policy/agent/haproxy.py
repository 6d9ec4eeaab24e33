"""One HAProxy process, and the commands that change its maps.

It runs as a user of its own, with only CAP_NET_RAW, which lets it connect from a client's address. It inherits its
sockets and files as descriptors, so that user needs no access to any directory. The one control connection lasts as
long as the process, so that even a draining one gets every change. Source: HAProxy's management guide, section 9.3.
"""

import asyncio
import contextlib
import csv
import os
import resource
import signal
import socket
import subprocess
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from importlib import resources
from pathlib import Path
from string import Template

from linux.errors import HostError
from linux.files import create_memory_file
from weave_py.kubernetes.http_policy.agent.hairpin import RESERVED_SOURCES
from weave_py.kubernetes.http_policy.agent.listeners import ListenerKey
from weave_py.kubernetes.http_policy.agent.sandbox import PodSandbox
from weave_py.kubernetes.http_policy.wire import PeerAddresses

# These IDs are far above the users of hosts and of user namespaces. The namespace's inode makes the ID unique on the
# node.
_FIRST_USER, _USERS = 1_900_000_000, 1 << 24
# These are for the listeners, the maps and HAProxy itself.
_SPARE_DESCRIPTORS = 256
# A runtime may allow a billion descriptors, and HAProxy allocates a table for all that it may use.
_MAX_CONNECTIONS = 16_000
_COMMAND_TIMEOUT_S = 30.0
_PROMPT = b"\n> "
# A command with its payload must fit into HAProxy's buffer.
_MAX_PAYLOAD_BYTES = 48_000
# HAProxy splits a longer line of a map file, and takes its end for a rule.
_MAX_LINE_BYTES = 16_000
# Beyond this many changed addresses, replacing the map is faster.
_MAX_SINGLE_EDITS = 100
# These limit the CPU time that a flood of denials takes. HAProxy drops the lines that do not fit into the pipe.
_LOG_PAUSE_S, _LOG_BYTES = 0.05, 1 << 16


class Haproxy:
    """One HAProxy process.

    `on_line` gets each line of its log, and `on_exit` is called at its end. Methods raise HostError and OSError.
    """

    def __init__(
        self, rules: Sequence[str], peers: PeerAddresses, on_line: Callable[[str], None], on_exit: Callable[[], None]
    ) -> None:
        self._rules, self._peers = rules, peers
        self._on_line, self._on_exit = on_line, on_exit
        self._cleanup = contextlib.ExitStack()
        self._alert = ""
        self._is_stale = False
        self.has_ended = False
        descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0] - _SPARE_DESCRIPTORS
        self.max_connections = min(descriptors // 4, _MAX_CONNECTIONS)
        self.max_streams = 2 * self.max_connections

    async def start(self, sandbox: PodSandbox, listeners: Mapping[ListenerKey, socket.socket], scratch: Path) -> None:
        """Return when it serves the listeners. `scratch` is a free name in a private directory."""
        if any(len(line) > _MAX_LINE_BYTES for line in self._rules):
            raise HostError("a match is too long for HAProxy; shorten its path, headers or peers")
        with contextlib.ExitStack() as files, socket.socket(socket.AF_UNIX) as control:
            control.bind(str(scratch))
            files.callback(scratch.unlink, missing_ok=True)
            control.listen()
            self._reader, self._writer = await asyncio.open_unix_connection(scratch)
            self._cleanup.callback(self._writer.close)
            inherited = [sandbox.descriptor, control.fileno(), *(one.fileno() for one in listeners.values())]

            def pass_file(lines: Iterable[str]) -> str:
                file = files.enter_context(os.fdopen(create_memory_file("haproxy"), "w"))
                file.writelines(f"{line}\n" for line in lines)
                file.flush()
                inherited.append(file.fileno())
                return f"/proc/self/fd/{file.fileno()}"

            self._rule_map, self._peer_map = pass_file(self._rules), pass_file(_format_peer_map(self._peers))
            self._flag_map = pass_file([])
            binds = "\n".join(f"bind fd@{one.fileno()} name {key.port:d}" for key, one in listeners.items())
            limits = {"connections": self.max_connections, "streams": self.max_streams}
            limits["kept"] = self.max_connections // 2
            values = {"rules": self._rule_map, "peers": self._peer_map, "flags": self._flag_map, **limits}
            values["hairpin"] = " ".join(RESERVED_SOURCES.values())
            values["script"] = pass_file([_fill_template("await_client.lua", values)])
            configuration = pass_file([_fill_template("haproxy.cfg", values, control=control.fileno(), binds=binds)])
            self._spawn_process(sandbox, configuration, inherited)
        await self._send_command("prompt")

    def _spawn_process(self, sandbox: PodSandbox, configuration: str, inherited: Sequence[int]) -> None:
        user = _FIRST_USER + sandbox.inode % _USERS
        command = [
            *("nsenter", f"--net=/proc/self/fd/{sandbox.descriptor}"),
            *("setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", "--no-new-privs", "--pdeathsig=KILL"),
            *("--inh-caps=-all,+net_raw", "--ambient-caps=+net_raw"),
            *("haproxy", "-db", "-f", configuration),
        ]
        self._process = subprocess.Popen(
            command,
            # HAProxy ends if its user may not enter the working directory.
            cwd="/",
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            pass_fds=inherited,
        )
        self._cleanup.callback(self._process.wait)
        self._cleanup.callback(self._process.kill)
        self._logging = asyncio.create_task(self._read_log())

    async def _read_log(self) -> None:
        reader, rest = asyncio.StreamReader(), b""
        protocol = asyncio.StreamReaderProtocol(reader)
        await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, self._process.stdout)
        while received := await reader.read(_LOG_BYTES):
            *lines, rest = (rest + received).split(b"\n")
            for line in (one.decode("ascii", "backslashreplace") for one in lines):
                if line.startswith(("[ALERT]", "setpriv:", "nsenter:")):
                    # Without its PID, a repeated error is reported once.
                    self._alert = self._alert or line.split(") : ", 1)[-1]
                self._on_line(line)
            await asyncio.sleep(_LOG_PAUSE_S)
        self.has_ended = True
        self._on_exit()

    def kill(self) -> None:
        self.has_ended = True
        self._cleanup.close()

    def begin_draining(self) -> None:
        """Make it accept no more connections, and close each after its next response."""
        self._process.send_signal(signal.SIGUSR1)

    async def is_drained(self) -> bool:
        return {"Stopping: 1", "CurrConns: 0"} <= set((await self._send_command("show info")).splitlines())

    async def count_requests(self) -> int:
        backends = csv.DictReader((await self._send_command("show stat -1 2 -1")).splitlines())
        return sum(int(backend["scur"]) for backend in backends)

    async def is_full(self) -> bool:
        lines = (await self._send_command("show info")).splitlines()
        return f"CurrConns: {self.max_connections}" in lines or await self.count_requests() >= self.max_streams

    async def update_maps(self, rules: Sequence[str], peers: PeerAddresses, *, is_stale: bool) -> None:
        """Write the maps. At every step, a request that both the old and the new rules allow passes.

        While the maps are stale, requests that a new pod may have sent wait (await_client.lua).
        """
        if rules != self._rules:
            await self._update_peers({**self._peers, **peers})
            await self._replace_map(self._rule_map, rules)
            self._rules = rules
        await self._update_peers(peers)
        if is_stale != self._is_stale:
            await self._edit_map(f"add map {self._flag_map} stale 1" if is_stale else f"clear map {self._flag_map}")
            self._is_stale = is_stale

    async def _update_peers(self, after: PeerAddresses) -> None:
        before, changed = self._peers, set[str]()
        for name in before.keys() | after.keys():
            if before.get(name) is not after.get(name):
                changed |= before.get(name, frozenset()) ^ after.get(name, frozenset())
        if len(changed) > _MAX_SINGLE_EDITS:
            await self._replace_map(self._peer_map, _format_peer_map(after))
        else:
            for address in changed:
                old, new = (_format_names(peers, address) for peers in (before, after))
                verb = "set" if old and new else "add" if new else "del"
                await self._edit_map(f"{verb} map {self._peer_map} {address} {new}")
        self._peers = after

    async def _replace_map(self, name: str, lines: Iterable[str]) -> None:
        """Replace all entries in one transaction."""
        version = (await self._send_command(f"prepare map {name}")).rpartition(" ")[2]
        for payload in _split_payloads(lines):
            await self._edit_map(f"add map @{version} {name} <<\n{payload}")
        await self._edit_map(f"commit map @{version} {name}")

    async def _edit_map(self, command: str) -> None:
        if complaint := await self._send_command(command):
            raise HostError(f"HAProxy refused a change of its rules: {complaint:.200}")

    async def _send_command(self, command: str) -> str:
        try:
            async with asyncio.timeout(_COMMAND_TIMEOUT_S):
                self._writer.write(f"{command}\n".encode())
                # Each line of a payload gets a prompt of its own.
                return (await self._reader.readuntil(_PROMPT)).decode(errors="replace").strip("+> \n")
        except TimeoutError:
            raise HostError("HAProxy does not respond") from None
        except EOFError, ConnectionError, asyncio.LimitOverrunError:
            self.kill()
            await self._logging
            raise HostError(f"HAProxy has ended: {self._alert or f'status {self._process.returncode}'}") from None


def _fill_template(name: str, values: Mapping[str, object], **more: object) -> str:
    return Template(resources.files(__package__).joinpath(name).read_text()).substitute(values, **more)


def _format_names(peers: PeerAddresses, address: str) -> str:
    names = [name for name, addresses in peers.items() if address in addresses]
    return f",{','.join(names)}," if names else ""


def _format_peer_map(peers: PeerAddresses) -> Iterator[str]:
    return (f"{address} {_format_names(peers, address)}" for address in frozenset().union(*peers.values()))


def _split_payloads(lines: Iterable[str]) -> Iterator[str]:
    payload = ""
    for line in lines:
        if payload and len(payload) + len(line) > _MAX_PAYLOAD_BYTES:
            yield payload
            payload = ""
        payload += f"{line}\n"
    if payload:
        yield payload
