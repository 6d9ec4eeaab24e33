"""Distinguishes the two kinds of peer: weave_py, which has all our extensions of the protocol, and Weave Net.

Features that depend on a host's flags or kernel are negotiated by their data paths.
Source: docs/protocol/extensions.md.
"""

from collections.abc import Mapping

from mesh.base.errors import MeshError

_KEY = "Extensions"
_EXTENSIONS = ("summary", "namesake", "new-keys", "early-entry", "replication", "nat", "delta")
# The feature of a router that closes a link at a goodbye, which those of 0.4.0 do not.
GOODBYE_FEATURE = "Goodbye"
# The feature of a router whose idle links can sleep (`mesh.failover.sleep`). Those of 0.4.0 lack it, too.
SLEEP_FEATURE = "Sleep"
# The feature of a router that can be part of a sparse mesh (`mesh.topology.density`). Those of 0.4.0 cannot.
SPARSE_FEATURE = "Sparse"
# The feature of a router whose mesh is sparse now, and that does not ask for the link to be listed (`mesh.listing`).
UNLISTED_FEATURE = "Unlisted"
# Routers of 0.4.0 test for each extension, and for the first two flags, by itself.
_FLAGS = ("Failover", "FloodMark", GOODBYE_FEATURE, SLEEP_FEATURE, SPARSE_FEATURE)
EXTENSION_FEATURES = {_KEY: " ".join(_EXTENSIONS), **dict.fromkeys(_FLAGS, "1")}


def is_weave_net(features: Mapping[str, str]) -> bool:
    """Return whether a peer's handshake lacks our extensions, as every handshake of protocol version 1 does."""
    return _KEY not in features


def check_extensions(features: Mapping[str, str]) -> None:
    """Raise MeshError if a peer has only some of the extensions."""
    if not is_weave_net(features) and not set(_EXTENSIONS) <= set(features[_KEY].split(" ")):
        raise MeshError("the peer's release is too old: upgrade it to 0.4.0")
