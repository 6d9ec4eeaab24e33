"""Finds out what this host has already: a configuration, a state, a router and a password."""

import contextlib
import copy
import os
from collections.abc import Iterator
from pathlib import Path

from linux.errors import HostError
from mesh.base.names import InvalidPeerNameError, PeerName
from weave_py.cli.lifecycle import find_db_prefix
from weave_py.hosts.membership.configuration import FlagTexts, is_set_up, read_configured_flags
from weave_py.hosts.membership.statements import MembershipError
from weave_py.shared.arguments.fields import InvalidValueError
from weave_py.shared.config.flags import FLAGS, ConfigError, FlagError, Flags
from weave_py.shared.config.host_config import read_host_config
from weave_py.shared.config.passwords import PasswordError, read_password_file
from weave_py.shared.config.settings import SettingsError
from weave_py.shared.console.client import CliError, NoRouterError, fetch_report
from weave_py.shared.ipam.interfaces import IpamError
from weave_py.shared.runtime.report_types import Report
from weave_py.shared.store.file import derive_lock_path, query_read_only
from weave_py.shared.store.last_start import has_state, hash_passwords, read_record
from weave_py.shared.store.passwords import PasswordFile, read_generated_passwords, read_used_password
from weave_py.shared.store.store import read_direct_peers, read_peer_name
from weave_py.shared.store.stored_range import find_range_settings, read_ring_owners

_INPUT_ERRORS = (ConfigError, InvalidPeerNameError, InvalidValueError, IpamError, PasswordError, SettingsError)


@contextlib.contextmanager
def report_errors(command: str) -> Iterator[None]:
    """Require root, and turn the errors of a command into one CliError."""
    try:
        if os.geteuid():
            raise CliError("run this command as root")
        yield
    except FlagError as error:
        raise CliError(f"weave {command}: {error.reason}. {error.suggestion}".rstrip(". ")) from None
    except BrokenPipeError:
        raise
    except (CliError, HostError, OSError, *_INPUT_ERRORS) as error:
        raise CliError(f"weave {command}: {error}") from None


class Host:
    """This host before a command changes it. `report` is None unless a router runs, and `name` without a state.

    `flags` are the configured ones. Until the host is set up, they include those of its last `weave launch`.
    """

    def __init__(self, db_prefix: str = "") -> None:
        self.report: Report | None = None
        with contextlib.suppress(NoRouterError):
            self.report = fetch_report()
        if self.report and "Cluster" in self.report:
            raise MembershipError("this host is a Kubernetes node, whose router the DaemonSet configures")
        self.configured = read_configured_flags()
        self.db_prefix = db_prefix if db_prefix and not self.report else find_db_prefix()
        self.has_state = has_state(self.db_prefix)
        self.name: PeerName | None = read_peer_name(self.db_prefix)
        self.record = read_record(self.db_prefix)
        recorded = (self.record and self.record.flags) or {}
        self.last_flags: FlagTexts = {flag: recorded[flag.name] for flag in FLAGS if flag.name in recorded}
        self.flags = dict(self.configured.texts)
        if self.record and not self.record.is_service and not is_set_up(self.configured):
            # The service has the defaults of `weave launch` too.
            self.flags |= {flag: text for flag, text in self.last_flags.items() if text != flag.launch_default}
            self.flags.pop(Flags.detect_docker, None)
        settings = find_range_settings(Flags([f"--db-prefix={self.db_prefix}"]))
        if (stored := settings.get(Flags.ipalloc_range)) is not None:
            self.flags.setdefault(Flags.ipalloc_range, stored)
        self.router_environment = self._read_router_environment()

    @property
    def label(self) -> str:
        """The name of this host in its mesh; empty if it is unknown."""
        return derive_label(self.report["Router"]["NickName"] if self.report else self.flags.get(Flags.nickname, ""))

    def has_peers(self) -> bool:
        """Return whether the state belongs to a mesh with other hosts."""
        if self.report and len(self.report["Router"]["Peers"]) > 1:
            return True
        return bool(read_ring_owners(self.db_prefix) - {self.name} or read_direct_peers(self.db_prefix))

    def is_standalone(self) -> bool:
        """Return whether the router has generated its password, and nobody has made a mesh of this host since."""
        if not self.has_state or Flags.key_file in self.flags or is_set_up(self.configured):
            return False
        return bool(read_generated_passwords(f"{self.db_prefix}data.sqlite")) and not self.has_peers()

    def count_containers(self) -> int:
        """Return how many holders of addresses the state has, apart from the host and the gateways of its networks."""
        query = "SELECT ident FROM owned WHERE ident NOT LIKE 'weave:%'"
        return len(query_read_only(f"{self.db_prefix}data.sqlite", query))

    def without_state(self) -> Host:
        """Return this host as it is after the removal of its router and state. It keeps its flags."""
        fresh = copy.copy(self)
        fresh.has_state, fresh.report, fresh.name, fresh.record, fresh.last_flags = False, None, None, None, {}
        return fresh

    def find_passwords(self) -> tuple[bytes, ...]:
        """Return the passwords of the last router, the used one first; if it had none, the configured ones.

        The router's API reveals no password, so this searches where the router found it. Raises MembershipError.
        """
        state = f"{self.db_prefix}data.sqlite"
        if self.record is None or not self.record.has_password:
            return next(self._list_given_passwords(), ())
        if rotated := read_used_password(state):
            return PasswordFile(state, [rotated]).current()
        for passwords in self._list_given_passwords():
            if self.record.password in (None, hash_passwords(passwords)):
                return passwords
        raise MembershipError(
            "the password of this host's mesh is not in its configuration: set WEAVE_PASSWORD for this command, or "
            "leave that mesh with 'weave reset'"
        )

    def _list_given_passwords(self) -> Iterator[tuple[bytes, ...]]:
        for path in (self.last_flags.get(Flags.password_file), self.configured.password_file):
            if path and os.path.isfile(path):
                yield read_password_file(path).values
        sources = (os.environ, self.router_environment, read_host_config(os.environ).variables)
        for text in (self.configured.password, *(source.get(Flags.password.variable) for source in sources)):
            if text:
                yield (os.fsencode(text),)

    def _read_router_environment(self) -> dict[str, str]:
        if self.report:
            with contextlib.suppress(OSError, ValueError):
                pid = int(Path(derive_lock_path(self.db_prefix)).read_text())
                entries = os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes()).split("\0")
                return dict(entry.split("=", 1) for entry in entries if "=" in entry)
        return {}


def derive_label(nickname: str) -> str:
    """Return the part of a host's name that names it in the mesh."""
    return nickname.partition(".")[0].lower()
