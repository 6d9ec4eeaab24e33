"""The list of the keys that stay after a removal. Its identifier is its hash, so no relay can alter it.

A gateway that is not on a list, or lacks it, also starts from its own record from before a restore, and from its
inviter's during a join. If it has no key to start from, and the record with the removal knows it or has `left`, it
takes the other entries and waits for the list. If its key is removed or does not stay, it stops dialling and routing,
and still relays records. It then takes no entry, so its `known` admits nobody where the entries have arrived.

A record is *unlisted* if it lacks the identifier of one of our removals, unless we have that list and its key is on it.
A member ends its join if the inviter is not accepted, has a claim, and is unlisted; after any removal also if the
inviter is still not accepted 5 s after their first link. A gateway forgets an unlisted record with `left`, except that
of its inviter during a join, and those that a remaining record has in `known`: an offline member may need them to
accept later keys. A member that has missed a list which nobody stores any more keeps its links, but the others accept
none of its guests until it runs `join` with a token of theirs.

A removed cluster cannot change another's record. It can withhold its removal from clusters that it alone connects, and
towards a member that has not learned of it, it can do what any member can, such as remove the remover. Two clusters
that remove each other both end if their records reach a member together, or reach two members in different orders.
Otherwise the first removal holds, since a later one cannot be distinguished from the retaliation of a removed cluster.
Source: docs/protocol/clusters.md, "Removal".
"""

import hashlib
from collections.abc import Iterable
from typing import Annotated

from weave_py.kubernetes.clusters.state import GatewayProblem
from weave_py.kubernetes.clusters.token import KEY_BYTES

# A gateway keeps the latest lists, which take 90 KiB at these limits.
MAX_CLUSTERS, MAX_LISTS = 32, 64
# With this many entries in `removed`, a roster accepts no new key. It then takes at most two for each key that ends.
MAX_REMOVED = 2048
CLOSED = GatewayProblem(
    "limit",
    f"the history of removals has reached {MAX_REMOVED} entries, so this cluster accepts no new member",
    "'remove' still works; to add a cluster, run 'kubectl weave cluster leave' in all, and join them again",
)
# Identifiers are stored among the removed keys. Nobody can find a key with this prefix.
_PREFIX = b"weave list 1"

# A hash that identifies the command, and then the keys.
KeyList = Annotated[bytes, tuple(KEY_BYTES * (2 + others) for others in range(MAX_CLUSTERS))]


def encode_list(removed: Iterable[bytes], staying: Iterable[bytes]) -> bytes:
    return hashlib.blake2b(b"".join(sorted(removed)), digest_size=KEY_BYTES).digest() + b"".join(sorted(staying))


def decode_list(key_list: bytes) -> set[bytes]:
    return {key_list[start : start + KEY_BYTES] for start in range(KEY_BYTES, len(key_list), KEY_BYTES)}


def index_lists(lists: Iterable[bytes]) -> dict[bytes, bytes]:
    """The lists by their identifiers."""
    return {_PREFIX + hashlib.blake2b(one, digest_size=KEY_BYTES - len(_PREFIX)).digest(): one for one in lists}


def is_list_id(key: bytes) -> bool:
    return key.startswith(_PREFIX)
