"""The hook by which weave-npc runs without the router; see `weave_py.shared.features`."""

from functools import partial

from weave_py.policy.extension import PREPARE_EXTENSION, ExtensionFactory
from weave_py.policy.settings import NpcSettings


@PREPARE_EXTENSION.register
def prepare_extension(settings: NpcSettings) -> ExtensionFactory | None:
    if not settings.standalone:
        return None
    from weave_py.policy.standalone.attachments import AttachmentWatch
    from weave_py.policy.standalone.component import StandaloneNetwork

    return partial(StandaloneNetwork, AttachmentWatch(settings.cni_results))
