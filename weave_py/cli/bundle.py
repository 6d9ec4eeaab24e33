"""`weave report --bundle`: writes one archive for a bug report.

The archive has no secrets because no member is read from a source that holds one: not the router's command line or
environment, its state and password files, or the kernel's IPsec keys. The router keeps passwords out of its log and its
responses. Whatever cannot be collected is listed in `errors.txt`, since a broken host needs the archive most.
"""

import contextlib
import io
import itertools
import os
import re
import socket
import stat
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import BinaryIO

from linux.netlink.conntrack import Conntrack
from weave_py import __version__
from weave_py.cli.commands import COMMANDS
from weave_py.cli.lifecycle import find_db_prefix
from weave_py.router.cni.competing import summarise_files
from weave_py.router.cni.directories import find_cni_directories
from weave_py.shared.console.client import JSON_TYPE, CliError, call_router
from weave_py.shared.console.terminal import print_hint
from weave_py.shared.console.timing import TIMING
from weave_py.shared.log import find_default_log
from weave_py.shared.store.file import derive_lock_path
from weave_py.shared.systemd import SYSTEMD_RUN_DIR, UNIT

# The time limit for each response in a bundle. A router that hangs must not delay the other members for long.
_BUNDLE_TIMEOUT_S = 10.0
_MAX_LOG_BYTES = 8 << 20
_MAX_JOURNAL_LINES = 20_000
_MAX_CONNTRACK_ENTRIES = 50_000
_MAX_THREADS = 4
_WEAVE = (sys.executable, "-P", "-m", "weave_py.cli")
_COMMANDS = {
    "doctor.txt": (*_WEAVE, "doctor"),
    "events.txt": (*_WEAVE, "events", "--since", "14d"),
    "containers.json": (*_WEAVE, "ps", "--json"),
    "host/links.txt": ("ip", "-details", "-statistics", "link"),
    "host/addresses.txt": ("ip", "address"),
    "host/routes.txt": ("ip", "route", "show", "table", "all"),
    "host/rules.txt": ("ip", "rule"),
    "host/neighbours.txt": ("ip", "neighbour"),
    "host/fdb.txt": ("bridge", "fdb"),
    "host/qdiscs.txt": ("tc", "-statistics", "qdisc"),
    "host/nftables.txt": ("nft", "list", "ruleset"),
    "host/iptables.txt": ("iptables-save", "--counters"),
    "host/ip6tables.txt": ("ip6tables-save", "--counters"),
}
_POLICY_QUERIES = {"status": "status", "policies": "policies", "drops": "drops", "differences": "check"}
_SYSCTLS = (
    "ipv4/ip_forward",
    "ipv4/conf/all/rp_filter",
    "ipv6/conf/all/forwarding",
    "bridge/bridge-nf-call-iptables",
    "bridge/bridge-nf-call-ip6tables",
    "netfilter/nf_conntrack_count",
    "netfilter/nf_conntrack_max",
    "netfilter/nf_conntrack_tcp_be_liberal",
    "netfilter/nf_conntrack_tcp_timeout_established",
    "netfilter/nf_conntrack_tcp_timeout_close_wait",
    "netfilter/nf_conntrack_udp_timeout_stream",
)
Collector = Callable[[], bytes | str]


def write_bundle(output: str) -> int:
    """Write the archive to a new file, by default in the current directory; `-` is standard output. Raises CliError."""
    host = re.sub(r"[^\w.-]", "_", socket.gethostname(), flags=re.ASCII)
    title = f"weave-report-{host}-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"
    path = output or f"{title}.tar.gz"
    try:
        with _open_output(path) as file:
            members, errors = _collect_members()
            _write_archive(file, title, members | {"errors.txt": "".join(f"{line}\n" for line in errors).encode()})
    except FileExistsError:
        raise CliError(f"{path} exists: remove it, or choose another file with --output") from None
    except BrokenPipeError:
        raise
    except OSError as error:
        raise CliError(f"unable to write {path}: {error.strerror}; choose another file with --output") from error
    if path != "-":
        print(path)
        advice = "" if os.geteuid() == 0 else "; run it as root to get more"
        print_hint(f"{len(members)} files were collected; errors.txt lists {len(errors)} that were not{advice}.")
    return 0


@contextlib.contextmanager
def _open_output(path: str) -> Iterator[BinaryIO]:
    """Open a new private file, which is removed if it cannot be completed."""
    if path == "-":
        if sys.stdout.isatty():
            raise CliError("an archive is not written to a terminal: redirect it, or name a file with --output")
        yield sys.stdout.buffer
        return
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with open(descriptor, "wb") as file:
            yield file
    except BaseException:
        os.unlink(path)
        raise


def _write_archive(file: BinaryIO, title: str, members: dict[str, bytes]) -> None:
    with tarfile.open(fileobj=file, mode="w|gz") as archive:
        for name, content in sorted(members.items()):
            member = tarfile.TarInfo(f"{title}/{name}")
            member.size, member.mtime, member.mode = len(content), int(time.time()), 0o600
            archive.addfile(member, io.BytesIO(content))


def _collect_members() -> tuple[dict[str, bytes], list[str]]:
    """The contents by name, and a line for each member that is missing."""
    members, errors = {}, []
    with ThreadPoolExecutor(_MAX_THREADS) as executor:
        futures = {name: executor.submit(collect) for name, collect in _list_collectors()}
    for name, future in futures.items():
        try:
            content = future.result()
            members[name] = content.encode(errors="backslashreplace") if isinstance(content, str) else content
        except (CliError, OSError, ValueError, subprocess.SubprocessError) as error:
            errors.append(f"{name}: {error}".encode(errors="backslashreplace").decode())
    return members, errors


def _list_collectors() -> Iterator[tuple[str, Collector]]:
    fetch = partial(call_router, "GET", timeout=_BUNDLE_TIMEOUT_S)
    yield "about.txt", _describe_host
    yield "report.json", partial(fetch, "/report", accept=JSON_TYPE)
    yield "metrics.txt", partial(fetch, "/metrics")
    yield "status.txt", partial(fetch, "/status")
    for section in COMMANDS["status"].subcommands:
        yield f"status/{section}.txt", partial(fetch, f"/status/{section}")
    for name, query in _POLICY_QUERIES.items():
        yield f"npc/{name}.json", partial(_query_policy_controller, query)
    for name, command in _COMMANDS.items():
        yield name, partial(_run_command, command)
    yield "host/sysctls.txt", _read_sysctls
    yield "host/conntrack.txt", _describe_conntrack
    yield "host/cni.txt", _describe_cni
    # In a pod, the router's log is the container's, which `kubectl weave` collects.
    if "KUBERNETES_SERVICE_HOST" not in os.environ:
        yield "weaver.log", _read_log
    if SYSTEMD_RUN_DIR.is_dir():
        yield "journal.log", partial(_run_command, ("journalctl", f"--unit={UNIT}", f"--lines={_MAX_JOURNAL_LINES}"))


def _describe_host() -> str:
    system = os.uname()
    lines = [f"weave {__version__}", f"Python {sys.version}", " ".join(system), time.strftime("%Y-%m-%d %H:%M:%S %z")]
    return "".join(f"{line}\n" for line in lines)


def _query_policy_controller(query: str) -> str:
    import json

    from weave_py.policy.commands.client import send_request

    return json.dumps(send_request({"ask": query}), indent=2)


def _run_command(command: tuple[str, ...]) -> bytes:
    """A command's output, whatever its exit code: `weave doctor` exits with 1 if it has findings. Raises CliError."""
    environment = {**os.environ, "PATH": f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"}
    result = subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        env=environment,
        timeout=TIMING.operation_timeout,
        check=False,
    )
    if result.returncode and not result.stdout:
        raise CliError(" ".join(result.stderr.decode(errors="replace").split()) or f"exit code {result.returncode}")
    return result.stdout + result.stderr


def _read_sysctls() -> str:
    paths = [path for name in _SYSCTLS if (path := Path("/proc/sys/net", name)).exists()]
    return "".join(f"{path}: {path.read_text()}" for path in paths)


def _describe_conntrack() -> str:
    with Conntrack() as conntrack:
        lines = list(itertools.islice(conntrack.describe_entries(), _MAX_CONNTRACK_ENTRIES + 1))
    if len(lines) > _MAX_CONNTRACK_ENTRIES:
        lines[-1] = "further entries are left out"
    return "".join(f"{line}\n" for line in lines)


def _describe_cni() -> str:
    """The files in the runtimes' CNI directories, and the network configurations."""
    lines = []
    for location in find_cni_directories(Path(os.environ.get("HOST_ROOT") or "/")):
        for path in sorted(path for directory in location if directory.exists() for path in directory.iterdir()):
            status, target = path.lstat(), f" -> {path.readlink()}" if path.is_symlink() else ""
            lines.append(f"{stat.filemode(status.st_mode)} {status.st_size:>9} {path}{target}")
        lines += summarise_files(location.configurations)
    return "".join(f"{line}\n" for line in lines)


def _read_log() -> bytes:
    """The end of the router's log, which may begin in the file before the last rotation."""
    path, earlier = _find_log(), b""
    content = _read_tail(path, _MAX_LOG_BYTES)
    with contextlib.suppress(FileNotFoundError):
        earlier = _read_tail(Path(f"{path}.1"), _MAX_LOG_BYTES - len(content))
    return earlier + content


def _find_log() -> Path:
    """The file to which the running router writes, since `--log-file` may have named any; otherwise the default."""
    with contextlib.suppress(OSError, ValueError):
        lock = Path(derive_lock_path(find_db_prefix()))
        pid = int(lock.read_text())
        # The lock file may name a process that has ended, whose pid another one has now.
        holds_lock = any(os.path.realpath(fd).endswith(lock.name) for fd in Path(f"/proc/{pid}/fd").iterdir())
        if holds_lock and (path := Path(f"/proc/{pid}/fd/2").readlink()).is_file():
            return path
    return find_default_log()


def _read_tail(path: Path, size: int) -> bytes:
    with path.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - size))
        return file.read(size)
