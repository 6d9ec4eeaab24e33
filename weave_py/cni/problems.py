"""Checks whether container runtimes use our CNI plugin, on a node where `weave setup-cni` was run."""

import os
from collections.abc import Iterator

from weave_py.cni import competing as others
from weave_py.cni.directories import find_cni_directories
from weave_py.cni.install import CONFIGURATION
from weave_py.runtime.check import CheckedHost
from weave_py.runtime.finding import Finding, Severity
from weave_py.runtime.problems import ProblemType

# The router's container can only read the node's CNI configurations; the init container writes them.
_ON_KUBERNETES = "kubectl -n kube-system set env daemonset/weave-net -c weave-init WEAVE_CNI_REPLACE=1"

OTHER_CNI_PREFERRED = ProblemType(
    "other-cni-preferred",
    "pods",
    Severity.ERROR,
    f"pods get {{network}}: the runtime prefers {{subject}} to {CONFIGURATION}",
    "{remedy}",
)
CNI_PLUGIN_MISSING = ProblemType(
    "cni-plugin-missing",
    "pods",
    Severity.ERROR,
    "a container runtime looks for plugins in {subject}, where ours is missing",
    "weave setup-cni",
)


def find_cni_conflicts(host: CheckedHost) -> Iterator[Finding]:
    """Configurations of other networks that a runtime prefers to ours, and runtimes that look for plugins elsewhere."""
    installed = [
        location for location in find_cni_directories(host.files) if (location.configurations / CONFIGURATION).exists()
    ]
    for directory in dict.fromkeys(location.configurations for location in installed):
        for path in others.list_preferred_files(directory, CONFIGURATION):
            yield OTHER_CNI_PREFERRED.describe(
                str(path),
                network=others.describe_network(path),
                remedy="weave setup-cni --replace" if os.access(directory, os.W_OK) else _ON_KUBERNETES,
            )
    for location in installed:
        if not (location.plugins / "weave-net").exists():
            yield CNI_PLUGIN_MISSING.describe(str(location.plugins))
