"""`weave setup-cni`: installs the plugin and its configuration into the directories of the node's container runtimes.

Files are replaced atomically, because a runtime may call the plugin at any moment. A configuration that an
administrator wrote is left alone; an unchanged default of Weave Net or of an earlier release is updated. The returned
messages name everything that would keep pods from using this network.
"""

import json
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from linux.files import rename_durably, write_atomically
from weave_py.cni import chained, competing
from weave_py.cni.directories import CniDirectories, is_same_directory

CNI_SHIM = Path(__file__).with_name("cni_shim")
CONFIGURATION = "10-weave.conflist"
_LEGACY_CONFIGURATION = "10-weave.conf"
_PLUGIN_NAMES = ("weave-net", "weave-ipam")
_VERSIONS = ("0.3.1", "0.4.0", "1.0.0", "1.1.0")
# The version for runtimes that read only `cniVersion`, not `cniVersions`.
_FALLBACK_VERSION = "1.0.0"
_PORTMAP = "portmap"
# The configurations that Weave Net 2.5 to 2.8 wrote, with hairpin mode on and off.
_WEAVE_NET_CONFIGURATION = """{
    "cniVersion": "0.3.0",
    "name": "weave",
    "plugins": [
        {
            "name": "weave",
            "type": "weave-net",
            "hairpinMode": %s
        },
        {
            "type": "portmap",
            "capabilities": {"portMappings": true},
            "snat": true
        }
    ]
}
"""


class InstallError(Exception):
    """The installation failed. The message is one line for the user."""


def render_configuration(hairpin: bool, newest: str = _VERSIONS[-1]) -> str:
    """Render the default configuration: the network `weave`, host ports by portmap, CNI versions up to `newest`."""
    weave = {"name": "weave", "type": "weave-net", "capabilities": {"ips": True}, "hairpinMode": hairpin}
    portmap = {"type": _PORTMAP, "capabilities": {"portMappings": True}, "snat": True}
    offered = _VERSIONS[: _VERSIONS.index(newest) + 1]
    fallback = min(newest, _FALLBACK_VERSION)
    document = {"cniVersion": fallback, "cniVersions": offered, "name": "weave", "plugins": [weave, portmap]}
    return json.dumps(document, indent=4) + "\n"


def install(
    plugins: Path,
    configurations: Path | None,
    version: str,
    hairpin: bool | None,
    shim: Path = CNI_SHIM,
    *,
    replace: bool = False,
) -> list[str]:
    """Install into one pair of directories. Returns a message for each change or skipped file. Raises InstallError.

    If `hairpin` is None, the setting of the replaced default configuration is kept, or else hairpin mode is on.
    `replace` moves aside configurations that take precedence. Without `configurations` only the plugin is installed.
    """
    try:
        messages = _install_plugin(plugins, version, shim)
        if configurations is None:
            return messages
        messages += _install_configuration(configurations, hairpin, _find_newest_common_version(plugins))
        return [*messages, *_handle_competing_files(configurations, replace)]
    except OSError as error:
        raise InstallError(_describe_write_error(error, plugins)) from error


def install_all(
    locations: Sequence[CniDirectories], version: str, hairpin: bool | None, *, replace: bool = False
) -> list[str]:
    """Install into the default location, which comes first, and into those that runtimes are configured with.

    If locations share a directory of configurations, the last one writes it, because the runtime finds the chained
    plugins there. A failure in the first location raises InstallError; a failure in another one becomes a message.
    """
    messages = []
    for number, location in enumerate(locations):
        later = locations[number + 1 :]
        superseded = any(is_same_directory(location.configurations, other.configurations) for other in later)
        configurations = None if superseded else location.configurations
        try:
            messages += install(location.plugins, configurations, version, hairpin, replace=replace)
        except InstallError as error:
            if number == 0:
                raise
            messages.append(f"{error}; a container runtime of this node looks for plugins there")
    runtimes = locations[1:] or locations
    missing = [location.plugins / _PORTMAP for location in runtimes if not (location.plugins / _PORTMAP).exists()]
    if len(missing) == len(runtimes):
        remedy = "install the CNI plugins (Debian: containernetworking-plugins), then run this again"
        messages.append(f"{missing[0]} is missing: no pod starts without it; {remedy}")
    return messages


def _describe_write_error(error: OSError, path: Path) -> str:
    return f"unable to write {error.filename or path}: {error.strerror}"


def restore_configurations(configurations: Path) -> list[str]:
    """Restore the configurations that were moved aside, and remove ours. Raises InstallError.

    The plugin stays installed, because the runtime needs it to delete existing pods.
    """
    path = configurations / CONFIGURATION
    try:
        messages = list(competing.move_back(configurations))
        if path.exists():
            path.unlink()
            messages.append(f"removed {path}")
    except OSError as error:
        raise InstallError(_describe_write_error(error, configurations)) from error
    return messages


def _find_newest_common_version(plugins: Path) -> str:
    """Find the highest CNI version that portmap supports too."""
    if not (plugins / _PORTMAP).exists():
        return _VERSIONS[-1]
    supported = chained.query_versions(plugins / _PORTMAP)
    common = [version for version in _VERSIONS if version in supported]
    return common[-1] if common else _FALLBACK_VERSION


def _handle_competing_files(directory: Path, replace: bool) -> Iterator[str]:
    for path in competing.list_preferred_files(directory, CONFIGURATION):
        if replace:
            yield f"moved {path} aside, to {competing.move_aside(path).name}"
        else:
            yield (
                f"the runtime prefers {path} to {CONFIGURATION}: pods get {competing.describe_network(path)}, "
                "not ours; 'weave setup-cni --replace', or WEAVE_CNI_REPLACE=1 for weave-init, moves it aside"
            )


def _install_plugin(directory: Path, version: str, shim: Path) -> list[str]:
    try:
        program = shim.read_bytes()
    except OSError as error:
        text = f"{shim} is missing: run script/bootstrap, or reinstall with pip and a C compiler"
        raise InstallError(text) from error
    directory.mkdir(parents=True, exist_ok=True)
    target = directory / f"weave-plugin-{version}"
    messages = []
    if not (target.is_file() and not target.is_symlink() and target.read_bytes() == program):
        write_atomically(target, program, 0o755)
        messages.append(f"installed {target}")
    for name in _PLUGIN_NAMES:
        link = directory / name
        if not (link.is_symlink() and os.readlink(link) == target.name):
            temporary = directory / f".{name}.{os.getpid()}"
            temporary.unlink(missing_ok=True)
            temporary.symlink_to(target.name)
            # This also replaces the regular file that an old release installed.
            rename_durably(temporary, link)
            messages.append(f"linked {link} to {target.name}")
    return messages


def _install_configuration(directory: Path, hairpin: bool | None, newest: str) -> list[str]:
    messages = []
    legacy, path = directory / _LEGACY_CONFIGURATION, directory / CONFIGURATION
    if legacy.exists():
        legacy.unlink()
        messages.append(f"removed {legacy}")
    if path.exists():
        existing = path.read_text(encoding="utf-8", errors="replace")
        existing_hairpin = _list_default_configurations().get(existing)
        if existing_hairpin is None:
            return [*messages, f"left {path} as it is: it was changed by hand"]
        hairpin = existing_hairpin if hairpin is None else hairpin
        if existing == render_configuration(hairpin, newest):
            return messages
    directory.mkdir(parents=True, exist_ok=True)
    write_atomically(path, render_configuration(hairpin is not False, newest).encode(), 0o644)
    return [*messages, f"wrote {path}"]


def _list_default_configurations() -> dict[str, bool]:
    """Map each generated configuration to its hairpin mode. Any other text was edited by an administrator."""
    texts = {_WEAVE_NET_CONFIGURATION % "true": True, _WEAVE_NET_CONFIGURATION % "false": False}
    return texts | {render_configuration(hairpin, newest): hairpin for hairpin in (True, False) for newest in _VERSIONS}
