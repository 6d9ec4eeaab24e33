"""The file that records a host's exits, and the block that it puts in force without a router.

It lies beside the host's key, so that neither a lost state nor a boot lets traffic out. `weave-exit.service` reads it
before the network is up.
"""

import json
from pathlib import Path
from typing import NamedTuple

from linux.errors import as_host_error
from linux.files import write_atomically
from mesh.base.names import InvalidPeerNameError, PeerName, format_peer_name, parse_peer_name
from weave_py.hosts.routes.targets import RouteError
from weave_py.shared.config.key_directory import find_key_directory

_PUBLIC_FILE = 0o644


class ChosenExits(NamedTuple):
    """The exits in order of preference, and the router's bridge and mark."""

    peers: tuple[PeerName, ...]
    bridge: str
    mark: int


def find_exit_file() -> Path:
    return find_key_directory() / "exit"


def read_exits() -> ChosenExits | None:
    """Return None if no exit is chosen. Raises HostError."""
    with as_host_error(f"unable to read {(path := find_exit_file())}"):
        try:
            content = json.loads(path.read_bytes())
            return ChosenExits(tuple(map(parse_peer_name, content["peers"])), content["bridge"], int(content["mark"]))
        except FileNotFoundError:
            return None
        except ValueError, KeyError, TypeError, InvalidPeerNameError:
            raise RouteError(f"{path} is damaged: run 'weave route exit off', and choose the exit again") from None


def write_exits(exits: ChosenExits | None) -> None:
    """Record the exits durably, or remove the file for None. Raises HostError."""
    with as_host_error(f"unable to write {(path := find_exit_file())}"):
        if exits is None:
            path.unlink(missing_ok=True)
            return
        path.parent.mkdir(0o755, parents=True, exist_ok=True)
        content = exits._asdict() | {"peers": list(map(format_peer_name, exits.peers))}
        write_atomically(path, f"{json.dumps(content)}\n".encode(), _PUBLIC_FILE)
