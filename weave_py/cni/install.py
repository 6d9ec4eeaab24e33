"""`weave setup-cni`: installs the plugin and its configuration where the node's container runtimes look for them.

Files are replaced in one step, since a runtime may call the plugin at any moment. A configuration that an administrator
wrote is left alone; one that Weave Net or an earlier version wrote, and that was not changed, is updated. The output
names everything that would keep pods from using this network.
"""

import json
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from linux.files import rename_durably, write_atomically
from weave_py.cni import chained
from weave_py.cni import competing as others
from weave_py.cni.directories import Place, same

CNI_SHIM = Path(__file__).with_name("cni_shim")
CONFIGURATION = "10-weave.conflist"
_OLDEST = "10-weave.conf"
_NAMES = ("weave-net", "weave-ipam")
_VERSIONS = ("0.3.1", "0.4.0", "1.0.0", "1.1.0")
# For runtimes that know only the field `cniVersion`.
_PLAIN = "1.0.0"
_PORTS = "portmap"
# The configurations that Weave Net 2.5 to 2.8 wrote, with hairpin mode on and off.
_WROTE_BEFORE = """{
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
    """The installation failed; the text is one line for people."""


def configuration(hairpin: bool, newest: str = _VERSIONS[-1]) -> str:
    """The default configuration: the network `weave`, with host ports by portmap, in versions up to `newest`."""
    weave = {"name": "weave", "type": "weave-net", "capabilities": {"ips": True}, "hairpinMode": hairpin}
    ports = {"type": _PORTS, "capabilities": {"portMappings": True}, "snat": True}
    offered = _VERSIONS[: _VERSIONS.index(newest) + 1]
    plain = min(newest, _PLAIN)
    document = {"cniVersion": plain, "cniVersions": offered, "name": "weave", "plugins": [weave, ports]}
    return json.dumps(document, indent=4) + "\n"


def install(
    plugins: Path,
    configurations: Path | None,
    version: str,
    hairpin: bool | None,
    courier: Path = CNI_SHIM,
    *,
    replace: bool = False,
) -> list[str]:
    """Install everything; returns a line for each change and for each file left alone. Raises InstallError.

    `hairpin` None: on, or as in the default configuration that is replaced. `replace`: move configurations of other
    networks aside that a runtime prefers. Without `configurations` only the plugin is installed.
    """
    try:
        said = _install_plugin(plugins, version, courier)
        if configurations is None:
            return said
        said += _install_configuration(configurations, hairpin, _newest(plugins))
        return [*said, *_others(configurations, replace)]
    except OSError as error:
        raise InstallError(_unwritten(error, plugins)) from error


def install_all(places: Sequence[Place], version: str, hairpin: bool | None, *, replace: bool = False) -> list[str]:
    """`install` in the first place, which is the usual one, and in those that runtimes name.

    Several places may share a directory of configurations; then the last one counts, where the runtime finds the other
    plugins. Raises InstallError for the first place; for others that cannot be written the output says so.
    """
    said = []
    for number, place in enumerate(places):
        named = any(same(place.configurations, other.configurations) for other in places[number + 1 :])
        configurations = None if named else place.configurations
        try:
            said += install(place.plugins, configurations, version, hairpin, replace=replace)
        except InstallError as error:
            if number == 0:
                raise
            said.append(f"{error}; a container runtime of this node looks for plugins there")
    runtimes = places[1:] or places
    missing = [place.plugins / _PORTS for place in runtimes if not (place.plugins / _PORTS).exists()]
    if len(missing) == len(runtimes):
        remedy = "install the CNI plugins (Debian: containernetworking-plugins), then run this again"
        said.append(f"{missing[0]} is missing: no pod starts without it; {remedy}")
    return said


def _unwritten(error: OSError, path: Path) -> str:
    return f"unable to write {error.filename or path}: {error.strerror}"


def restore(configurations: Path) -> list[str]:
    """Restore the configurations that were moved aside, and remove ours. Raises InstallError.

    The plugin stays, since the runtime needs it to remove existing pods.
    """
    path = configurations / CONFIGURATION
    try:
        said = list(others.move_back(configurations))
        if path.exists():
            path.unlink()
            said.append(f"removed {path}")
    except OSError as error:
        raise InstallError(_unwritten(error, configurations)) from error
    return said


def _newest(plugins: Path) -> str:
    """The highest version that portmap supports as well."""
    if not (plugins / _PORTS).exists():
        return _VERSIONS[-1]
    known = chained.versions(plugins, _PORTS)
    common = [each for each in _VERSIONS if each in known]
    return common[-1] if common else _PLAIN


def _others(directory: Path, replace: bool) -> Iterator[str]:
    for path in others.before(directory, CONFIGURATION):
        if replace:
            yield f"moved {path} aside, to {others.move_aside(path).name}"
        else:
            yield (
                f"the runtime prefers {path} to {CONFIGURATION}: pods get {others.network(path)}, not ours; "
                "'weave setup-cni --replace', or WEAVE_CNI_REPLACE=1 for weave-init, moves it aside"
            )


def _install_plugin(directory: Path, version: str, courier: Path) -> list[str]:
    try:
        program = courier.read_bytes()
    except OSError as error:
        text = f"{courier} is missing: it is built by script/bootstrap, or by pip where a C compiler is"
        raise InstallError(text) from error
    directory.mkdir(parents=True, exist_ok=True)
    target = directory / f"weave-plugin-{version}"
    said = []
    if not (target.is_file() and not target.is_symlink() and target.read_bytes() == program):
        write_atomically(target, program, 0o755)
        said.append(f"installed {target}")
    for name in _NAMES:
        link = directory / name
        if not (link.is_symlink() and os.readlink(link) == target.name):
            temporary = directory / f".{name}.{os.getpid()}"
            temporary.unlink(missing_ok=True)
            temporary.symlink_to(target.name)
            # A plain file of an old version is replaced in the same way.
            rename_durably(temporary, link)
            said.append(f"{link} leads to {target.name}")
    return said


def _install_configuration(directory: Path, hairpin: bool | None, newest: str) -> list[str]:
    said = []
    old, path = directory / _OLDEST, directory / CONFIGURATION
    if old.exists():
        old.unlink()
        said.append(f"removed {old}")
    if path.exists():
        there = path.read_text(encoding="utf-8", errors="replace")
        before = _defaults().get(there)
        if before is None:
            return [*said, f"left {path} as it is: it was changed by hand"]
        hairpin = before if hairpin is None else hairpin
        if there == configuration(hairpin, newest):
            return said
    directory.mkdir(parents=True, exist_ok=True)
    write_atomically(path, configuration(hairpin is not False, newest).encode(), 0o644)
    return [*said, f"wrote {path}"]


def _defaults() -> dict[str, bool]:
    """Configurations that a program wrote, with hairpin mode on and off; any other text was changed by people."""
    texts = {_WROTE_BEFORE % "true": True, _WROTE_BEFORE % "false": False}
    return texts | {configuration(hairpin, newest): hairpin for hairpin in (True, False) for newest in _VERSIONS}
