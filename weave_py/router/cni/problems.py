"""Checks whether container runtimes can use our CNI plugin. The installation and the doctor run the same checks.

On Kubernetes, the router's container has only the default directories. The init container, which sees the whole node,
leaves a record there of what it has found elsewhere.
"""

import json
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from linux.errors import HostError
from linux.files import write_atomically
from weave_py.router.cni import competing as others
from weave_py.router.cni.conflist import OWN_PORTMAP, find_manual_tables, parse_configuration
from weave_py.router.cni.directories import (
    DEFAULT,
    CniDirectories,
    find_cni_directories,
    find_plugin,
    is_same_directory,
    list_further_plugin_directories,
)
from weave_py.router.cni.fields import POD_ANNOTATIONS
from weave_py.router.cni.install import CONFIGURATION
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import RESTART_ROUTERS, Finding, Severity
from weave_py.shared.runtime.problems import ProblemType

# The router's container can only read the node's CNI configurations; the init container writes them.
_REPLACE_IN_POD = "kubectl -n kube-system set env daemonset/weave-net -c weave-init WEAVE_CNI_REPLACE=1"
_RESET_FILE = "replace the file by the default, which has no other plugins: mv {path} {path}.old; then run: {setup}"
# This file lies beside the plugin, where the uninstallation of every release removes it.
_RECORD = "weave-init.json"
_CAPABILITY_EFFECTS = {
    POD_ANNOTATIONS: "the annotations weave.works/... of pods have no effect",
    "bandwidth": "weave-net does not limit the bandwidth of pods",
}

OTHER_CNI_PREFERRED = ProblemType(
    "other-cni-preferred",
    "pods",
    Severity.ERROR,
    f"pods get {{network}}: the runtime prefers {{subject}} to {CONFIGURATION}",
    "{remedy}",
)
SUBNET_WITHOUT_GATEWAY = ProblemType(
    "subnet-without-gateway",
    "pods",
    Severity.WARNING,
    "this host is no gateway for its containers in {subnets}, which has another route or exceeds --ipalloc-range",
    "if they need to reach other networks, run 'weave expose ADDRESS/LENGTH' with a free address of their subnet",
)
CNI_PLUGIN_MISSING = ProblemType(
    "cni-plugin-missing",
    "pods",
    Severity.ERROR,
    "a container runtime looks for plugins in {subject}, where ours is missing",
    "{setup}",
)
CONFIGURATION_MISSING = ProblemType(
    "cni-configuration-missing", "pods", Severity.ERROR, "no pod starts: {subject} is missing", "{setup}"
)
CONFIGURATION_INVALID = ProblemType(
    "cni-configuration-invalid",
    "pods",
    Severity.ERROR,
    "{subject} is invalid, or does not list weave-net",
    "correct it, or replace it by the default: mv {subject} {subject}.old; then run: {setup}",
)
CHAINED_PLUGIN_MISSING = ProblemType(
    "chained-plugin-missing",
    "pods",
    Severity.ERROR,
    "no pod starts: {path} lists the plugin {subject}, which is missing",
    f"install that plugin, remove its entry, or {_RESET_FILE}",
)
CAPABILITY_MISSING = ProblemType(
    "cni-capability-missing",
    "pods",
    Severity.WARNING,
    "with {path}, {effect}",
    'add "{subject}": true to the capabilities of weave-net, or false if that is intended; or ' + _RESET_FILE,
)
BANDWIDTH_CHAINED = ProblemType(
    "bandwidth-plugin-chained",
    "pods",
    Severity.WARNING,
    "with {subject}, pods with an egress limit do not start",
    f"remove the plugin bandwidth from that file, or {_RESET_FILE}",
)
MANUAL_TABLE = ProblemType(
    "cni-manual-table",
    "pods",
    Severity.WARNING,
    "with {path}, {subject} applies although {variable} is not set",
    "set that variable or its Helm value, or remove the key from the file",
)


def find_cni_conflicts(host: CheckedHost) -> Iterator[Finding]:
    """Report what keeps pods from using our plugin, on a node where it was installed. Raises HostError, OSError."""
    locations = find_cni_directories(host.files)
    path = locations[0].plugins / _RECORD
    if "Cluster" in host.sections and path.exists():
        try:
            record = json.loads(path.read_bytes())
            yield from _find_visible_problems(locations[0], host.files, sees_plugins=record["seesPlugins"])
            yield from map(Finding.decode_fields, record["findings"])
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise HostError(f"{path} is damaged: {RESTART_ROUTERS}") from error
    elif not _has_weave_net_plugin(locations[0].plugins):
        installed = [location for location in locations if (location.configurations / CONFIGURATION).exists()]
        yield from find_install_problems(installed, host.files)


def is_plugin_surely_missing(root: Path) -> bool:
    """Whether our plugin is missing now from the only directory in which the init container saw runtimes look."""
    default = CniDirectories(root / DEFAULT.plugins, root / DEFAULT.configurations)
    try:
        sees_plugins = json.loads((default.plugins / _RECORD).read_bytes())["seesPlugins"]
        codes = {finding.code for finding in _find_visible_problems(default, root, sees_plugins=sees_plugins)}
    except OSError, ValueError, KeyError, TypeError:
        return False
    return bool(sees_plugins) and CNI_PLUGIN_MISSING.code in codes


def _has_weave_net_plugin(directory: Path) -> bool:
    """Whether Weave Net's plugin is installed.

    Its `weave launch` installs plugin and configuration on every host, also on one without pods.
    """
    link = directory / "weave-net"
    return link.is_symlink() and os.readlink(link).startswith("weave-plugin-2.")


def find_install_problems(
    locations: Sequence[CniDirectories], root: Path, *, in_pod: bool = False
) -> Iterator[Finding]:
    """Check the locations of an installation, the default one first. `root` is the node's root. Raises OSError."""
    directories = [location.plugins for location in locations[1:] or locations] + list_further_plugin_directories(root)

    def has_plugin(name: str) -> bool:
        return any(find_plugin(root, directory, name).exists() for directory in directories)

    for number, location in enumerate(locations, 1):
        if not any(is_same_directory(location.configurations, later.configurations) for later in locations[number:]):
            yield from _check_location(location, root, has_plugin, in_pod=in_pod)


def record_install_problems(locations: Sequence[CniDirectories], root: Path, *, sees_node: bool) -> list[Finding]:
    """Return the problems, and record those that the router's container cannot find. Raises OSError."""
    default = locations[0]
    searched = [location.plugins for location in locations] + list_further_plugin_directories(root)
    sees_plugins = all(is_same_directory(default.plugins, directory) for directory in searched)
    visible = list(_find_visible_problems(default, root, sees_plugins=sees_plugins))
    findings = list(find_install_problems(locations, root, in_pod=True)) if sees_node else visible
    codes = {finding.code for finding in visible}
    rows = [found.encode_fields() for found in findings if found.code not in codes]
    for row in rows:
        if not row["remedy"].endswith((RESTART_ROUTERS, _REPLACE_IN_POD)):
            row["remedy"] += f"; then run: {RESTART_ROUTERS}"
    record = {"seesPlugins": sees_plugins, "findings": rows}
    write_atomically(default.plugins / _RECORD, json.dumps(record).encode(), 0o644)
    return findings


def _find_visible_problems(default: CniDirectories, root: Path, *, sees_plugins: bool) -> Iterator[Finding]:
    """Check the default location without the rest of the node, into which a symbolic link may point."""

    def has_plugin(name: str) -> bool:
        return not sees_plugins or os.path.lexists(default.plugins / name)

    return _check_location(default, root, has_plugin, in_pod=True)


def _check_location(
    location: CniDirectories, root: Path, has_plugin: Callable[[str], bool], *, in_pod: bool
) -> Iterator[Finding]:
    def name_on_node(path: Path) -> str:
        return str("/" / path.relative_to(root) if in_pod and path.is_relative_to(root) else path)

    setup = RESTART_ROUTERS if in_pod else "weave setup-cni"
    for other in others.list_preferred_files(location.configurations, CONFIGURATION):
        remedy = _REPLACE_IN_POD if in_pod else "weave setup-cni --replace"
        yield OTHER_CNI_PREFERRED.describe(name_on_node(other), network=others.describe_network(other), remedy=remedy)
    path = location.configurations / CONFIGURATION
    if not path.exists():
        yield CONFIGURATION_MISSING.describe(name_on_node(path), setup=setup)
        return
    text = path.read_text(encoding="utf-8", errors="replace")
    document, weave = parse_configuration(text)
    if not weave:
        yield CONFIGURATION_INVALID.describe(name_on_node(path), setup=setup)
        return
    types = {str(entry.get("type")) for entry in document["plugins"] if isinstance(entry, dict)}
    own = types & {"weave-net", OWN_PORTMAP}
    if not all((location.plugins / name).exists() for name in own):
        yield CNI_PLUGIN_MISSING.describe(name_on_node(location.plugins), setup=setup)
    for name in sorted(types - own):
        if not has_plugin(name):
            yield CHAINED_PLUGIN_MISSING.describe(name, path=name_on_node(path), setup=setup)
    if "bandwidth" in types:
        yield BANDWIDTH_CHAINED.describe(name_on_node(path), path=name_on_node(path), setup=setup)
    declared = weave.get("capabilities")
    for name, effect in _CAPABILITY_EFFECTS.items():
        if not (isinstance(declared, dict) and name in declared):
            yield CAPABILITY_MISSING.describe(name, path=name_on_node(path), effect=effect, setup=setup)
    # Without a DaemonSet, the file is the usual place for the tables.
    for key, variable in find_manual_tables(text).items() if in_pod else ():
        yield MANUAL_TABLE.describe(key, path=name_on_node(path), variable=variable)
