"""Returns the host to its previous files and router if `weave init` or `weave join` fails or is interrupted."""

import contextlib
import fcntl
import glob
import os
import signal
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path

from linux.errors import HostError
from linux.files import PRIVATE_DIRECTORY, write_atomically
from weave_py.cli.lifecycle import run_systemctl, uses_systemd
from weave_py.cli.reset import remove_router
from weave_py.hosts.membership import service
from weave_py.hosts.membership.configuration import find_config_file, format_flags
from weave_py.hosts.membership.host import Host
from weave_py.shared.console.client import CliError, call_router
from weave_py.shared.log import FILE_VARIABLE
from weave_py.shared.runtime.hooks import PREPARE_RESET
from weave_py.shared.store.last_start import keep_record
from weave_py.shared.systemd import UNIT

_INTERRUPTS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@contextlib.contextmanager
def lock_host() -> Iterator[None]:
    """Refuse a second command, whose rollback would undo the first. Raises CliError."""
    descriptor = os.open(next(filter(Path.exists, find_config_file().parents)), os.O_RDONLY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise CliError("another 'weave init' or 'weave join' is running: wait for its end") from None
        yield
    finally:
        os.close(descriptor)


class Rollback:
    """What a command is about to change."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._active_units = service.list_active_units()
        self._files = contextlib.ExitStack()
        self._keeps_state = host.has_state
        self.has_replaced_router = False

    def discard_state(self) -> None:
        """Remove the router and its state, which an undo restores. Raises CliError."""
        self.has_replaced_router = True
        if report := self._host.report:
            for prepare_reset in PREPARE_RESET.load():
                prepare_reset(report)
        service.stop_any_router()
        self.save_files(map(Path, glob.glob(glob.escape(f"{self._host.db_prefix}data.sqlite") + "*")))
        self._keeps_state = False
        remove_router(self._host.db_prefix, force=True)

    def save_files(self, paths: Iterable[Path]) -> None:
        """Remember the files' contents, or that they and their directories do not exist."""
        for path in paths:
            for directory in reversed(path.parents):
                if not directory.exists():
                    self._files.callback(_remove_if_empty, directory)
            if path.is_file():
                self._files.callback(_restore_file, path, path.read_bytes(), stat.S_IMODE(path.stat().st_mode))
            elif not os.path.lexists(path):
                self._files.callback(_remove_file, path)

    @contextlib.contextmanager
    def undo_on_failure(self) -> Iterator[None]:
        """Undo the changes after an exception or a signal, such as the one for a lost terminal."""
        handlers = {number: signal.getsignal(number) for number in _INTERRUPTS}
        try:
            for number, handler in handlers.items():
                if handler is not signal.SIG_IGN:
                    signal.signal(number, signal.default_int_handler)
            yield
        except BaseException as cause:
            # Unlike SIG_IGN, a handler is not inherited by the router that this may start.
            for number in handlers:
                signal.signal(number, lambda *_: None)
            try:
                self._undo()
            except (CliError, HostError, OSError) as error:
                raise CliError(f"{str(cause) or 'interrupted'}\nUnable to undo all changes: {error}") from error
            raise
        finally:
            for number, handler in handlers.items():
                signal.signal(number, handler)

    def _undo(self) -> None:
        host = self._host
        with self._files:
            if not self.has_replaced_router:
                return
            if self._keeps_state:
                service.stop_any_router()
                keep_record(host.db_prefix, host.record)
            else:
                remove_router(host.db_prefix, force=True)
        if uses_systemd():
            run_systemctl("daemon-reload")
            run_systemctl("reset-failed", UNIT, check=False)
        if self._active_units:
            run_systemctl("start", *self._active_units)
        if host.report and UNIT not in self._active_units:
            log_file = f"--log-file={host.router_environment.get(FILE_VARIABLE, '')}"
            environment = {name: text for name, text in host.router_environment.items() if name != "WEAVE_REPLACE"}
            service.run_weave("launch", "--resume", log_file, *format_flags(host.last_flags), environment=environment)
        if host.report:
            peers = [("peer", target) for target in host.report["Router"]["Targets"] or ()]
            call_router("POST", "/connect", [*peers, ("replace", "true")])


def _restore_file(path: Path, content: bytes, mode: int) -> None:
    if not path.exists() or path.read_bytes() != content:
        path.parent.mkdir(PRIVATE_DIRECTORY, parents=True, exist_ok=True)
        write_atomically(path, content, mode)


def _remove_file(path: Path) -> None:
    # On a read-only file system, even the removal of a missing file fails.
    if path.exists():
        path.unlink()


def _remove_if_empty(directory: Path) -> None:
    with contextlib.suppress(OSError):
        directory.rmdir()
