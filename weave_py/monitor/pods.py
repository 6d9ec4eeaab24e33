"""The pods that a node reports, and the texts by which a user can name one. Sans-IO."""

from collections.abc import Iterator
from typing import NamedTuple

from weave_py.bridge.ports.pod_port import MAX_POD_NAME
from weave_py.monitor.mesh import MeshNode
from weave_py.monitor.store import select_fields

_SHORT_ID_DIGITS, _MIN_ID_DIGITS = 12, 8


class ReportedPod(NamedTuple):
    """A pod or container. `name` is NAMESPACE/NAME, and empty outside Kubernetes. `addresses` have no prefix length."""

    ident: str
    name: str
    addresses: list[str]

    @property
    def label(self) -> str:
        """The name for display."""
        return self.name or self.ident[:_SHORT_ID_DIGITS]

    def is_identified_by(self, text: str) -> bool:
        """Whether the text is an address of the pod, its NAMESPACE/NAME, or a prefix of its container ID."""
        is_id = self.ident.startswith(text) and len(text) >= min(_MIN_ID_DIGITS, len(self.ident))
        return is_id or text in self.addresses or self.name == text[:MAX_POD_NAME] != ""

    def has_short_name(self, text: str) -> bool:
        """Whether the text is the pod's name without its namespace."""
        return self.name == f"{self.name.partition('/')[0]}/{text}"[:MAX_POD_NAME]


def list_reported_pods(node: MeshNode) -> Iterator[ReportedPod]:
    """Yield the pods and containers of a node."""
    fields = node.fields or {}
    for ident, cidrs in select_fields("pod:", fields):
        addresses = [str(cidr).partition("/")[0] for cidr in cidrs]
        names = (value[0] for address in addresses if (value := fields.get(f"called:{address}")))
        yield ReportedPod(ident, str(next(names, "")), addresses)
