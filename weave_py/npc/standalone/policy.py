"""The hook by which weave-npc runs without the router; see `weave_py.features`."""

from weave_py.npc.extension import Extension, NpcParts


def create_extension(parts: NpcParts) -> Extension | None:
    if not parts.settings.standalone:
        return None
    from weave_py.npc.standalone.component import StandaloneNetwork

    return StandaloneNetwork(parts)
