"""The Secret `weave-clusters`. No update of its two keys overwrites another.

`settings` is written by `kubectl weave cluster`, and `members` by the active gateway, which persists what it has
learned there. It also writes the chart's values into `settings`, but only over the version that it has read.
Source: docs/protocol/clusters.md, "Secret".
"""

import base64
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Any

from weave_py.kubernetes.clusters.fields import (
    Network,
    decode_object,
    encode_document,
    encode_value,
    parse_document,
)
from weave_py.kubernetes.clusters.names import OBJECT_NAME, ClusterError, check_cluster_name
from weave_py.kubernetes.clusters.records import Record
from weave_py.kubernetes.clusters.removals import KeyList
from weave_py.kubernetes.clusters.token import KEY_BYTES, MESH_ID_BYTES, SECRET_BYTES, Address, Key

SETTINGS_KEY, MEMBERS_KEY = "settings", "members"
_SOURCE = f"the Secret {OBJECT_NAME}"


@dataclass(frozen=True, slots=True)
class Invitation:
    """What the inviter keeps of a token."""

    secret: Annotated[bytes, (SECRET_BYTES,)] = field(repr=False)
    # The number of removed keys when it was issued. A further removal ends it.
    removals: int = 0
    expires_at: Annotated[int, "expires"] = 0  # in Unix seconds; 0 without a limit
    uses: int = 0  # 0 without a limit


@dataclass(frozen=True, slots=True)
class ClusterSettings:
    """What the operator has decided. Each command that changes it raises `revision`."""

    name: Annotated[str, check_cluster_name]
    # The seed of the cluster's Ed25519 key, which is its identity.
    private_key: Key = field(repr=False)
    mesh_id: Annotated[bytes, "mesh", (MESH_ID_BYTES,)]
    # The secret of the last token with which the cluster has joined, if any.
    secret: Annotated[bytes, (0, SECRET_BYTES)] = field(repr=False)
    # The pods' ranges, one of each family, and the cluster's Service and node networks.
    pods: tuple[Network, ...]
    networks: tuple[Network, ...] = ()
    # The aliases that `--alias` gave.
    aliases: tuple[Network, ...] = ()
    # The ranges outside of the alias space in which other clusters may have their aliases.
    accepted: tuple[Network, ...] = ()
    # Whether these also replace the aliases in `StoredMembers.kept_aliases`.
    accepts_only: bool = False
    # Where other clusters reach this one. If these are addresses of nodes, `node_port` is their port.
    addresses: tuple[Address, ...] = ()
    node_port: int = 0
    # Whether the gateway publishes the current addresses of its Service instead. A `node_port` implies it.
    follows_service: bool = False
    # The name, key and addresses in the last token, and the revision that brought it. The mesh's founder has none.
    inviter: Annotated[str, lambda name: name and check_cluster_name(name)] = ""
    inviter_key: Annotated[bytes, (0, KEY_BYTES)] = b""
    inviter_addresses: tuple[Address, ...] = ()
    token_revision: int = 1
    invitations: tuple[Invitation, ...] = ()
    # The revision of the last `adopt`.
    adopted_revision: int = 0
    # The public keys of the clusters that were removed here, and a random one for each removal or revocation.
    removed: tuple[Key, ...] = ()
    is_leaving: Annotated[bool, "leaving"] = False
    revision: int = 1


@dataclass(frozen=True, slots=True)
class StoredMembers:
    """The signed records of all clusters, this one included."""

    records: tuple[bytes, ...] = ()
    # The `token_revision` of the last token whose inviter was reached.
    joined_revision: int = 0
    # The UID of the Secret in which the key may be used, and the `adopted_revision` of the settings at that time.
    home: str = ""
    adopted_revision: int = 0
    # The aliases that were routed before `accept` existed.
    kept_aliases: tuple[Network, ...] = ()
    # The lists of the latest removals, the oldest first.
    lists: tuple[KeyList, ...] = ()
    # These stand in for the signed records for which there is no room.
    abridged: tuple[Record, ...] = ()


def encode_settings(settings: ClusterSettings) -> str:
    """The value of `SETTINGS_KEY` in the Secret's `data`, in base64."""
    return _encode_key(replace(settings, follows_service=settings.follows_service and not settings.node_port))


def encode_members(members: StoredMembers) -> str:
    """The value of `MEMBERS_KEY` in the Secret's `data`, in base64."""
    return _encode_key(members)


def has_settings(secret: Mapping[str, Any]) -> bool:
    """Whether the Secret has settings. The chart's hook creates it without them."""
    return bool((secret.get("data") or {}).get(SETTINGS_KEY))


def read_settings(secret: Mapping[str, Any]) -> ClusterSettings:
    """Read the settings from the Secret. Raises ClusterError."""
    if (settings := _decode_key(ClusterSettings, secret, SETTINGS_KEY)) is None:
        raise ClusterError(f"{_SOURCE} has no key {SETTINGS_KEY!r}")
    return replace(settings, follows_service=True) if settings.node_port else settings


def read_members(secret: Mapping[str, Any]) -> StoredMembers | None:
    """Read what the gateway has stored in the Secret; None if it has not yet. Raises ClusterError."""
    return _decode_key(StoredMembers, secret, MEMBERS_KEY)


def _encode_key(value: ClusterSettings | StoredMembers) -> str:
    return base64.b64encode(encode_document(encode_value(value)).encode()).decode()


def _decode_key[Value](kind: type[Value], secret: Mapping[str, Any], key: str) -> Value | None:
    # The API server has checked that the value is base64.
    source, value = f"the key {key!r} of {_SOURCE}", (secret.get("data") or {}).get(key)
    return decode_object(kind, source, parse_document(source, base64.b64decode(value))) if value else None
