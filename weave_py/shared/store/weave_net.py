"""Converts the state from and to Weave Net's Bolt file, for migration and rollback.

Reading changes nothing, and is refused while a router has locked the file. Writing completes a new file before it is
renamed into place, and keeps the old one. The ring is copied unchanged, since both use the same encoding.
"""

import contextlib
import fcntl
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from ipaddress import IPv4Address, IPv4Interface, ip_interface
from types import MappingProxyType
from typing import NamedTuple

from linux.files import fsync_path, open_private, rename_durably
from mesh import gob
from mesh.base.names import PeerName
from weave_py.shared.store import bolt
from weave_py.shared.store.schema import OwnedCidrs

_TOP = b"top"
_FLAG = "flag:"
_VERSION = b"\x01\x00"
_NEW, _BEFORE = ".new", ".before"
_MAX_FILE_BYTES = 1 << 30
_NAME_LIMIT = 1 << 48
# The prefixes of the identifiers of `weave_py.hosts.docker.allocation` and `weave_py.hosts.docker.reservations`.
_DOCKER_PREFIXES = ("docker:", "weave:gateway:", "weave:aux:")
_DOCKER_ID = re.compile("[0-9a-f]{64}")


class WeaveNetError(Exception):
    """The file cannot be read or written; the text is one line with its name."""


class WeaveNetState(NamedTuple):
    """The content of the file; None or empty for missing parts."""

    peer_name: PeerName | None = None
    ring: bytes | None = None  # the gob value
    owned: Mapping[str, OwnedCidrs] = MappingProxyType({})
    direct_peers: tuple[str, ...] = ()
    flags: Mapping[str, str] = MappingProxyType({})


class _Cidr(NamedTuple):
    address: int = 0
    prefix_length: int = 0


class _Owned(NamedTuple):
    is_container: bool = False
    cidrs: Sequence[_Cidr] = ()


_CIDR = gob.struct_of("CIDR", _Cidr, Addr=gob.UINT32, PrefixLen=gob.INT)
_OWNED = gob.MapOf(gob.STRING, gob.struct_of("ownedData", _Owned, IsContainer=gob.BOOL, Cidrs=gob.ListOf(_CIDR)))
_PEERS = gob.ListOf(gob.STRING)
_ENTRY = gob.Struct("entry", [gob.StructField(name, name, gob.UINT) for name in ("Token", "Peer", "Version", "Free")])
# This is used only to check that the ring can be decoded; address allocation interprets it.
_RING = gob.Struct(
    "Ring",
    [
        *(gob.StructField(name, name, gob.UINT) for name in ("Start", "End", "Peer")),
        gob.StructField("Entries", "Entries", gob.ListOf(_ENTRY)),
        gob.StructField("Seeds", "Seeds", gob.ListOf(gob.UINT)),
    ],
)


def convert_docker_owners(owned: Mapping[str, OwnedCidrs]) -> dict[str, OwnedCidrs]:
    """Return the addresses under identifiers that Weave Net will not free.

    At its start it frees the addresses of containers whose identifier Docker does not know, such as the name of a
    namespace, or an address. Its own network plugin uses each address as its identifier.
    """
    converted: dict[str, OwnedCidrs] = {}
    for ident, allocation in owned.items():
        if ident.startswith(_DOCKER_PREFIXES):
            converted |= {cidr.partition("/")[0]: OwnedCidrs(False, (cidr,)) for cidr in allocation.cidrs}
        else:
            converted[ident] = allocation if _DOCKER_ID.fullmatch(ident) else allocation._replace(is_container=False)
    return converted


def read(path: str) -> WeaveNetState:
    """Read the state. Raises WeaveNetError if the file is in use, or is not Weave Net's."""
    try:
        with open(path, "rb") as file, _hold_lock(file.fileno(), fcntl.LOCK_SH, path):
            content = file.read(_MAX_FILE_BYTES + 1)
        if len(content) > _MAX_FILE_BYTES:
            raise bolt.BoltError(f"it is larger than {_MAX_FILE_BYTES >> 20} MiB")
        return decode(bolt.parse(content))
    except OSError as error:
        raise WeaveNetError(f"unable to read {path}: {(error.strerror or str(error)).lower()}") from error
    except (bolt.BoltError, gob.GobError, ValueError) as error:
        raise WeaveNetError(f"unable to read {path}: {error}") from error


def write(path: str, state: WeaveNetState, ready: Callable[[], None] = lambda: None) -> None:
    """Write a new file; an existing one becomes `path` + `.before`. Raises WeaveNetError.

    `ready` is called when the new file is on the disk and only the rename remains. As long as `is_prepared`, the old
    file is the valid one.
    """
    content = bolt.build({_TOP: encode(state)})
    try:
        with contextlib.ExitStack() as stack:
            if os.path.exists(path):
                existing = stack.enter_context(open(path, "rb"))
                stack.enter_context(_hold_lock(existing.fileno(), fcntl.LOCK_EX, path))
            _write_new_file(path, content)
            ready()
            _replace_file(path)
    except OSError as error:
        raise WeaveNetError(f"unable to write {path}: {(error.strerror or str(error)).lower()}") from error


def is_prepared(path: str) -> bool:
    """Whether a new file was written but not yet renamed into place."""
    return os.path.exists(path + _NEW)


def decode(buckets: bolt.Bucket) -> WeaveNetState:
    """Interpret the buckets. Raises ValueError, GobError."""
    values = buckets.get(_TOP, {})
    if not isinstance(values, dict) or not all(isinstance(value, bytes) for value in values.values()):
        raise ValueError("its bucket 'top' is not Weave Net's")
    top = {key: value for key, value in values.items() if isinstance(value, bytes)}
    version = top.get(b"version", _VERSION)
    if version[:1] != _VERSION[:1]:
        raise ValueError(f"it has version {version.hex()}, and only 01 is known")
    peer_name = gob.decode(top[b"peername"], gob.UINT) if b"peername" in top else None
    if peer_name is not None and peer_name >= _NAME_LIMIT:
        raise ValueError(f"its peer name {peer_name:#x} is longer than 48 bits")
    if b"ring" in top:
        gob.decode(top[b"ring"], _RING)
    owned = gob.decode(top[b"ownedAddresses"], _OWNED) if b"ownedAddresses" in top else {}
    return WeaveNetState(
        peer_name=None if peer_name is None else PeerName(peer_name),
        ring=top.get(b"ring"),
        owned={
            ident: OwnedCidrs(allocation.is_container, tuple(_format_cidr(cidr) for cidr in allocation.cidrs))
            for ident, allocation in owned.items()
        },
        direct_peers=tuple(gob.decode(top[b"directPeers"], _PEERS)) if b"directPeers" in top else (),
        flags={
            key.decode()[len(_FLAG) :]: gob.decode(value, gob.STRING)
            for key, value in top.items()
            if key.startswith(_FLAG.encode())
        },
    )


def encode(state: WeaveNetState) -> dict[bytes, bytes]:
    """Encode the values of the bucket `top`. IPv6 addresses, which Weave Net cannot store, are left out."""
    owned = {}
    for ident, allocation in state.owned.items():
        cidrs = [ip_interface(cidr) for cidr in allocation.cidrs]
        ipv4_cidrs = [_Cidr(int(cidr.ip), cidr.network.prefixlen) for cidr in cidrs if isinstance(cidr, IPv4Interface)]
        if ipv4_cidrs:
            owned[ident] = _Owned(allocation.is_container, ipv4_cidrs)
    values = {
        b"version": _VERSION,
        b"ownedAddresses": gob.encode(_OWNED, owned),
        b"directPeers": gob.encode(_PEERS, list(state.direct_peers)),
    }
    if state.peer_name is not None:
        values[b"peername"] = gob.encode(gob.UINT, state.peer_name)
    if state.ring is not None:
        values[b"ring"] = state.ring
    for name, value in state.flags.items():
        values[f"{_FLAG}{name}".encode()] = gob.encode(gob.STRING, value)
    return values


def _format_cidr(cidr: _Cidr) -> str:
    if not 0 <= cidr.prefix_length <= 32:
        raise ValueError(f"it holds an address with prefix length {cidr.prefix_length}")
    return f"{IPv4Address(cidr.address)}/{cidr.prefix_length}"


@contextlib.contextmanager
def _hold_lock(descriptor: int, mode: int, path: str) -> Iterator[None]:
    """Hold Bolt's own lock on the file."""
    try:
        fcntl.flock(descriptor, mode | fcntl.LOCK_NB)
    except BlockingIOError as error:
        raise WeaveNetError(f"{path} is in use by a Weave Net router: stop that one first") from error
    try:
        yield
    finally:
        fcntl.flock(descriptor, fcntl.LOCK_UN)


def _write_new_file(path: str, content: bytes) -> None:
    with open(path + _NEW, "wb", opener=open_private) as file:
        file.write(content)
    fsync_path(path + _NEW)
    fsync_path(os.path.dirname(path) or ".")


def _replace_file(path: str) -> None:
    if os.path.exists(path):
        # Link the backup first, so that the file exists at every moment.
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path + _BEFORE)
        os.link(path, path + _BEFORE)
    rename_durably(path + _NEW, path)
