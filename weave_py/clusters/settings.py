"""The operator's decisions, as pure functions of the settings. The caller raises `revision` once for each change."""

from collections.abc import Callable, Iterable
from dataclasses import replace

from weave_py.clusters.aliases import AddressPlan
from weave_py.clusters.fields import Network
from weave_py.clusters.keys import ClusterKey
from weave_py.clusters.secret import ClusterSettings, Invitation
from weave_py.clusters.token import KEY_BYTES, MESH_ID_BYTES, Token

# Gives that many secret random bytes.
Entropy = Callable[[int], bytes]


def found_set(name: str, plan: AddressPlan, entropy: Entropy) -> ClusterSettings:
    """A new identity, alone in a new set."""
    return ClusterSettings(name, entropy(KEY_BYTES), entropy(MESH_ID_BYTES), b"", *plan)


def join_set(settings: ClusterSettings, token: Token) -> ClusterSettings:
    """Dial the token's inviter. The settings are fresh from `found_set`, or of the token's set."""
    invited = replace(settings, inviter=token.inviter, inviter_key=token.inviter_key, inviter_addresses=token.addresses)
    return replace(invited, mesh_id=token.mesh_id, secret=token.secret, token_revision=settings.revision)


def accept_ranges(settings: ClusterSettings, ranges: Iterable[Network]) -> ClusterSettings:
    """Route the aliases in exactly these ranges, besides those in the alias space."""
    return replace(settings, accepted=tuple(dict.fromkeys(ranges)))


def issue_token(settings: ClusterSettings, invitation: Invitation) -> Token:
    """The token for one of `settings.invitations`."""
    key = ClusterKey(settings.private_key).public
    return Token(settings.mesh_id, invitation.secret, settings.name, settings.addresses, key)
