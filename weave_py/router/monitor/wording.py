"""The words of `weave status mesh` and `weave ping`. Scripts parse these texts, so only a terminal gets new ones."""

from typing import NamedTuple


class Wording(NamedTuple):
    machine: str
    workload: str
    on_terminal: bool


FOR_SCRIPTS = Wording("node", "pod", on_terminal=False)
FOR_KUBERNETES = Wording("node", "pod", on_terminal=True)
FOR_HOSTS = Wording("host", "container", on_terminal=True)
