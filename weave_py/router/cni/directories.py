"""Finds the directories in which the node's container runtimes search for CNI plugins and configurations.

The directories are read from the configuration files of containerd and CRI-O, because containerd does not use the
default ones on Debian, k3s, RKE2 and MicroK8s.
"""

import glob
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from mesh.base.text import decode_text

_CONTAINERD_FILES = (
    "etc/containerd/config.toml",
    "var/lib/rancher/k3s/agent/etc/containerd/config.toml",
    "var/lib/rancher/rke2/agent/etc/containerd/config.toml",
    "var/snap/microk8s/current/args/containerd.toml",
)
_CRI_O_FILES = ("etc/crio/crio.conf", "etc/crio/crio.conf.d/*")
# Following more symbolic links than this counts as a loop.
_MAX_SYMLINKS = 40


class CniDirectories(NamedTuple):
    """A runtime's directory of plugins, and its directory of network configurations."""

    plugins: Path
    configurations: Path


DEFAULT = CniDirectories(Path("opt/cni/bin"), Path("etc/cni/net.d"))


def find_cni_directories(root: Path) -> list[CniDirectories]:
    """List the default directories, then those that runtimes are configured with. `root` is the node's root."""
    locations = [CniDirectories(root / DEFAULT.plugins, root / DEFAULT.configurations)]
    for settings in (*_read_containerd_settings(root), *_read_cri_o_settings(root)):
        directories = settings.get("bin_dirs") or settings.get("plugin_dirs") or [settings.get("bin_dir")]
        configurations = settings.get("conf_dir") or settings.get("network_dir")
        configured = CniDirectories(
            _resolve_below(root, _first_absolute_path(directories, f"/{DEFAULT.plugins}")),
            _resolve_below(root, _first_absolute_path([configurations], f"/{DEFAULT.configurations}")),
        )
        if not any(all(map(is_same_directory, configured, known, strict=True)) for known in locations):
            locations.append(configured)
    return locations


def list_further_plugin_directories(root: Path) -> list[Path]:
    """List the directories that runtimes search after their first one."""
    settings = (*_read_containerd_settings(root), *_read_cri_o_settings(root))
    lists = (table.get("bin_dirs") or table.get("plugin_dirs") for table in settings)
    further = [str(path) for paths in lists if isinstance(paths, list) for path in paths[1:]]
    return [_resolve_below(root, path) for path in further]


def find_plugin(root: Path, directory: Path, name: str) -> Path:
    """Return the local path of a plugin. If it is a symbolic link, its target is a path of the node, below `root`."""
    path = directory / name
    if root == Path("/") or not path.is_symlink():
        return path
    # The directory may be mounted a second time, outside the root.
    known = [location.plugins for location in find_cni_directories(root)]
    candidates = [directory] if directory.is_relative_to(root) else known
    below_root = next((other for other in candidates if is_same_directory(other, directory)), known[0])
    target = _resolve_below(root, str("/" / below_root.relative_to(root) / os.readlink(path)))
    return target if target.exists() or os.path.isabs(os.readlink(path)) else path


def is_same_directory(path: Path, other: Path) -> bool:
    """Whether two paths are the same directory, possibly mounted twice."""
    try:
        return path.samefile(other)
    except OSError:
        return path == other


def _first_absolute_path(candidates: object, default: str) -> str:
    paths = candidates if isinstance(candidates, list) else []
    return next((path for path in paths if isinstance(path, str) and path.startswith("/")), default)


def _read_containerd_settings(root: Path) -> Iterator[Mapping[str, Any]]:
    """Yield the merged `cni` tables of each containerd. Versions 2 and 3 of its file have them in different plugins."""
    for name in _CONTAINERD_FILES:
        main = _read_toml(_resolve_below(root, f"/{name}"))
        directory = os.path.dirname(f"/{name}")
        imports = [os.path.join(directory, path) for path in main.get("imports") or () if isinstance(path, str)]
        files = [main, *(_read_toml(path) for pattern in imports for path in _expand_glob(root, pattern))]
        settings: dict[str, Any] = {}
        for document in files:
            for plugin in _get_table(document, "plugins").values():
                settings |= _get_table(plugin, "cni")
        if settings:
            yield settings


def _read_cri_o_settings(root: Path) -> Iterator[Mapping[str, Any]]:
    settings: dict[str, Any] = {}
    for pattern in _CRI_O_FILES:
        for path in _expand_glob(root, f"/{pattern}"):
            settings |= _get_table(_get_table(_read_toml(path), "crio"), "network")
    if settings:
        yield settings


def _expand_glob(root: Path, pattern: str) -> list[Path]:
    return [Path(path) for path in sorted(glob.glob(f"{glob.escape(str(root)).rstrip('/')}/{pattern.lstrip('/')}"))]


def _get_table(document: object, name: str) -> Mapping[str, Any]:
    table = document.get(name) if isinstance(document, dict) else None
    return table if isinstance(table, dict) else {}


def _read_toml(path: Path) -> Mapping[str, Any]:
    """Read a TOML file. A missing or invalid one counts as empty, because its runtime cannot start with it either."""
    try:
        text = decode_text(path.read_bytes(), "replace")
    except OSError, ValueError:
        return {}
    # Imported late, because most hosts have no such file.
    import tomllib

    try:
        return tomllib.loads(text)
    except ValueError:
        return {}


def _resolve_below(root: Path, path: str) -> Path:
    """Resolve a path of the node to a local path. Symbolic links are resolved below `root`, as in a chroot."""
    if root == Path("/"):
        return Path(path)
    remaining, resolved, links = [part for part in path.split("/") if part], Path("/"), 0
    while remaining:
        part = remaining.pop(0)
        local = root / (resolved / part).relative_to("/")
        if part == "..":
            resolved = resolved.parent
        elif local.is_symlink() and links < _MAX_SYMLINKS:
            links += 1
            target = os.readlink(local)
            resolved = Path("/") if target.startswith("/") else resolved
            remaining = [name for name in target.split("/") if name not in ("", ".")] + remaining
        else:
            resolved /= part
    return root / resolved.relative_to("/")
