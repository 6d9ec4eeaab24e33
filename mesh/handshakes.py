"""Creates the handshakes of a router: its identity, the extensions that it announces, and the passwords that it tries.

Source: docs/protocol/handshake.md, "Features"; docs/protocol/extensions.md.
"""

from collections.abc import Callable, Mapping, Sequence

from mesh.base.config import MAX_PROTOCOL_VERSION, MeshConfig
from mesh.base.context import Context
from mesh.base.extensions import EXTENSION_FEATURES
from mesh.peering.address_book import LostConnection
from mesh.peering.admission import REPLACES_FEATURE
from mesh.session.handshake import VERSIONS_FEATURE, Handshake
from mesh.topology.peers import Topology


class HandshakeFactory:
    """The source of one router's handshakes. `entropy(n)` gives n secret random bytes."""

    def __init__(
        self, config: MeshConfig, topology: Topology, entropy: Callable[[int], bytes], context: Context
    ) -> None:
        self.config = config
        self._topology = topology
        self._entropy = entropy
        self._rng, self._timing = context.rng, context.timing

    def create(
        self,
        host: str,
        attempt: int,
        passwords: Sequence[bytes],
        features: Mapping[str, str],
        replaced: LostConnection,
        *,
        optional: bool,
    ) -> Handshake:
        """The handshake with a host. `attempt` is 0 if it dialled. With `optional`, it may end without encryption."""
        config, ourself = self.config, self._topology.ourself
        valid = tuple(filter(None, passwords))
        if valid and attempt:
            # Each attempt begins with another of the valid passwords, since the last one may have been refused.
            first = (attempt - 1) % len(valid)
            valid = valid[first:] + valid[:first]
        return Handshake(
            outbound=attempt > 0,
            name=config.name,
            nickname=config.nickname,
            uid=ourself.uid,
            conn_id=self._rng.getrandbits(64),
            short_id=ourself.short_id,
            trusted=config.trusts(host),
            extra={
                **features,
                **EXTENSION_FEATURES,
                VERSIONS_FEATURE: f"{config.min_protocol_version} {MAX_PROTOCOL_VERSION}",
                **({REPLACES_FEATURE: str(replaced.uid)} if replaced.uid else {}),
            },
            passwords=valid,
            min_version=config.min_protocol_version,
            key_seed=self._entropy(32) if valid else b"",
            uid_bound=replaced.uid_bound,
            optional=optional,
            timing=self._timing,
        )
