"""The Secret `weave-clusters`. No update of its two keys overwrites another.

`settings` is written by `kubectl weave cluster`, and `members` by the active gateway, which persists what it has
learned there. It also writes the chart's values into `settings`, but only over the version that it has read.
Source: docs/protocol/clusters.md, "Secret".
"""

import base64
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from weave_py.clusters.fields import Fields, Network, encode_bytes, encode_document, format_networks
from weave_py.clusters.names import OBJECT_NAME, ClusterError, check_cluster_name
from weave_py.clusters.token import KEY_BYTES, MESH_ID_BYTES, SECRET_BYTES, parse_address

SETTINGS_KEY, MEMBERS_KEY = "settings", "members"
_SOURCE = f"the Secret {OBJECT_NAME}"


@dataclass(frozen=True, slots=True)
class Invitation:
    """What the inviter keeps of a token. `expires_at`, in Unix seconds, and `uses` are 0 if there is no limit."""

    secret: bytes = field(repr=False)
    # The number of removed keys when it was issued. A further removal ends it.
    removals: int = 0
    expires_at: int = 0
    uses: int = 0


@dataclass(frozen=True, slots=True)
class ClusterSettings:
    """What the operator has decided. Each command that changes it raises `revision`."""

    name: str
    # The seed of the cluster's Ed25519 key, which is its identity.
    private_key: bytes = field(repr=False)
    mesh_id: bytes
    # The secret of the last token with which the cluster has joined, if any.
    secret: bytes = field(repr=False)
    # The pods' ranges, one of each family, and the cluster's other networks: those of Services and nodes.
    pods: tuple[Network, ...]
    networks: tuple[Network, ...] = ()
    # The aliases that `--alias` gave.
    aliases: tuple[Network, ...] = ()
    # The ranges outside of the alias space in which other clusters may have their aliases.
    accepted: tuple[Network, ...] = ()
    # Where other clusters reach this one. If these are addresses of nodes, `node_port` is their port.
    addresses: tuple[str, ...] = ()
    node_port: int = 0
    # Whether the gateway publishes the current addresses of its Service instead. A `node_port` implies it.
    follows_service: bool = False
    # The name, key and addresses in the last token, and the revision that brought it. The mesh's founder has none.
    inviter: str = ""
    inviter_key: bytes = b""
    inviter_addresses: tuple[str, ...] = ()
    token_revision: int = 1
    invitations: tuple[Invitation, ...] = ()
    # The revision of the last `adopt`.
    adopted_revision: int = 0
    # The public keys of the clusters that were removed here.
    removed: tuple[bytes, ...] = ()
    is_leaving: bool = False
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
    # The state of `shared_secret`.
    secret: bytes = field(default=b"", repr=False)
    kept_aliases: tuple[Network, ...] = ()


def encode_settings(settings: ClusterSettings) -> str:
    """The value of `SETTINGS_KEY` in the Secret's `data`, in base64."""
    document = {
        "revision": settings.revision,
        "name": settings.name,
        "privateKey": encode_bytes(settings.private_key),
        "mesh": encode_bytes(settings.mesh_id),
        "secret": encode_bytes(settings.secret),
        "pods": format_networks(settings.pods),
        "networks": format_networks(settings.networks),
        "aliases": format_networks(settings.aliases),
        "accepted": format_networks(settings.accepted),
        "addresses": settings.addresses,
        "nodePort": settings.node_port,
        "followsService": settings.follows_service and not settings.node_port,
        "inviter": settings.inviter,
        "inviterKey": encode_bytes(settings.inviter_key),
        "inviterAddresses": settings.inviter_addresses,
        "tokenRevision": settings.token_revision,
        "invitations": [
            {"secret": encode_bytes(one.secret), "removals": one.removals, "expires": one.expires_at, "uses": one.uses}
            for one in settings.invitations
        ],
        "adoptedRevision": settings.adopted_revision,
        "removed": list(map(encode_bytes, settings.removed)),
        "leaving": settings.is_leaving,
    }
    return encode_bytes(encode_document(document).encode())


def encode_members(members: StoredMembers) -> str:
    """The value of `MEMBERS_KEY` in the Secret's `data`, in base64."""
    document = {
        "secret": encode_bytes(members.secret),
        "records": list(map(encode_bytes, members.records)),
        "joinedRevision": members.joined_revision,
        "home": members.home,
        "adoptedRevision": members.adopted_revision,
        "keptAliases": format_networks(members.kept_aliases),
    }
    return encode_bytes(encode_document(document).encode())


def has_settings(secret: Mapping[str, Any]) -> bool:
    """The chart creates the Secret without them."""
    return bool((secret.get("data") or {}).get(SETTINGS_KEY))


def read_settings(secret: Mapping[str, Any]) -> ClusterSettings:
    """Read the settings from the Secret. Raises ClusterError."""
    if (fields := _parse_key(secret, SETTINGS_KEY)) is None:
        raise ClusterError(f"{_SOURCE} has no key {SETTINGS_KEY!r}")
    inviter = fields.get_text("inviter")
    return ClusterSettings(
        name=check_cluster_name(fields.get_text("name")),
        private_key=fields.get_bytes("privateKey", KEY_BYTES),
        mesh_id=fields.get_bytes("mesh", MESH_ID_BYTES),
        secret=fields.get_bytes("secret", 0, SECRET_BYTES),
        pods=fields.get_networks("pods"),
        networks=fields.get_networks("networks"),
        aliases=fields.get_networks("aliases"),
        accepted=fields.get_networks("accepted"),
        addresses=tuple(map(parse_address, fields.get_texts("addresses"))),
        node_port=fields.get_number("nodePort"),
        follows_service=fields.get_flag("followsService") or bool(fields.get_number("nodePort")),
        inviter=inviter and check_cluster_name(inviter),
        inviter_key=fields.get_bytes("inviterKey", 0, KEY_BYTES),
        inviter_addresses=tuple(map(parse_address, fields.get_texts("inviterAddresses"))),
        token_revision=fields.get_number("tokenRevision"),
        invitations=tuple(
            Invitation(one.get_bytes("secret", SECRET_BYTES), *map(one.get_number, ("removals", "expires", "uses")))
            for one in fields.get_objects("invitations")
        ),
        adopted_revision=fields.get_number("adoptedRevision"),
        removed=fields.get_byte_strings("removed", KEY_BYTES),
        is_leaving=fields.get_flag("leaving"),
        revision=fields.get_number("revision"),
    )


def read_members(secret: Mapping[str, Any]) -> StoredMembers | None:
    """Read what the gateway has stored in the Secret; None if it has not yet. Raises ClusterError."""
    if (fields := _parse_key(secret, MEMBERS_KEY)) is None:
        return None
    records, revision = fields.get_byte_strings("records"), fields.get_number("joinedRevision")
    shared = fields.get_bytes("secret", 0, SECRET_BYTES), fields.get_networks("keptAliases")
    return StoredMembers(records, revision, fields.get_text("home"), fields.get_number("adoptedRevision"), *shared)


def _parse_key(secret: Mapping[str, Any], key: str) -> Fields | None:
    # The API server has checked that the value is base64.
    value = (secret.get("data") or {}).get(key)
    return Fields.parse(f"the key {key!r} of {_SOURCE}", base64.b64decode(value)) if value else None
