"""Reads and writes the file of `--key-file`: one line with a format's name and the host's credentials in base64."""

from base64 import b64decode, b64encode
from pathlib import Path

from linux.errors import as_host_error
from linux.files import write_atomically
from mesh.base.names import format_peer_name
from weave_py.hosts.membership.statements import Credentials, MembershipError, decode_credentials
from weave_py.shared.config.flags import Flags
from weave_py.shared.config.key_directory import find_key_directory

_FORMAT = b"weave-host-key-1"
# On the authority's host, these files are beside the key. The second has a copy of all revocations.
AUTHORITY_FILE, REVOCATIONS_FILE = "authority", "revocations"


def find_key_file() -> Path:
    return find_key_directory() / "host-key"


def encode_key_file(credentials: Credentials) -> bytes:
    return b"%s %s\n" % (_FORMAT, b64encode(credentials.encode()))


def write_key_file(path: Path, credentials: Credentials) -> None:
    """Write the file durably, readable only by its owner. Raises HostError."""
    with as_host_error(f"unable to write {path}"):
        path.parent.mkdir(0o755, parents=True, exist_ok=True)
        write_atomically(path, encode_key_file(credentials))


def read_key_file(path: Path) -> Credentials:
    """Raises HostError."""
    with as_host_error(f"unable to read the host's key {path}"):
        content = path.read_bytes()
    try:
        return decode_credentials(b64decode(content.removeprefix(_FORMAT).strip(), validate=True))
    except ValueError, MembershipError:
        raise MembershipError(f"{path} is damaged, or is no host's key: run 'weave join' with a new token") from None


def read_router_key(flags: Flags) -> Credentials:
    """Read the key of a router with these flags. Raises HostError."""
    credentials = read_key_file(Path(flags.key_file))
    if flags.name is not None and flags.name != credentials.certificate.name:
        raise MembershipError(
            f"{flags.key_file} is the key of peer {format_peer_name(credentials.certificate.name)}, not of "
            f"{format_peer_name(flags.name)}: leave out --name, or get this host its own token with 'weave invite'"
        )
    return credentials
