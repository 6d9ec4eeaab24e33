"""Finds the directories where the node's container runtimes look for CNI plugins and configurations.

They stand in the configuration of each runtime: containerd of Debian, k3s, RKE2 and MicroK8s differ from the usual
ones. Source: containerd's and CRI-O's configuration files.
"""

import glob
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

_CONTAINERD = (
    "etc/containerd/config.toml",
    "var/lib/rancher/k3s/agent/etc/containerd/config.toml",
    "var/lib/rancher/rke2/agent/etc/containerd/config.toml",
    "var/snap/microk8s/current/args/containerd.toml",
)
_CRI_O = ("etc/crio/crio.conf", "etc/crio/crio.conf.d/*")
# Following more symbolic links than this counts as a loop.
_MAX_SYMLINKS = 40


class Place(NamedTuple):
    """A directory of plugins with its directory of configurations."""

    plugins: Path
    configurations: Path


DEFAULT = Place(Path("opt/cni/bin"), Path("etc/cni/net.d"))


def places(root: Path) -> list[Place]:
    """The usual place, and others named by a runtime's configuration. `root` is the node's root directory."""
    found = [Place(root / DEFAULT.plugins, root / DEFAULT.configurations)]
    for settings in (*_containerd(root), *_cri_o(root)):
        directories = settings.get("bin_dirs") or settings.get("plugin_dirs") or [settings.get("bin_dir")]
        configurations = settings.get("conf_dir") or settings.get("network_dir")
        wanted = Place(
            _within(root, _first(directories, f"/{DEFAULT.plugins}")),
            _within(root, _first([configurations], f"/{DEFAULT.configurations}")),
        )
        if not any(
            same(wanted.plugins, one.plugins) and same(wanted.configurations, one.configurations) for one in found
        ):
            found.append(wanted)
    return found


def same(one: Path, other: Path) -> bool:
    """Whether two paths are the same directory, possibly mounted twice."""
    try:
        return one.samefile(other)
    except OSError:
        return one == other


def _first(candidates: object, otherwise: str) -> str:
    listed = candidates if isinstance(candidates, list) else []
    return next((each for each in listed if isinstance(each, str) and each.startswith("/")), otherwise)


def _containerd(root: Path) -> Iterator[Mapping[str, Any]]:
    """The tables `cni` of containerd's plugins; versions 2 and 3 of the file have them under different plugins."""
    for name in _CONTAINERD:
        main = _read(_within(root, f"/{name}"))
        more = [pattern for pattern in main.get("imports") or () if isinstance(pattern, str)]
        files = [main, *(_read(path) for pattern in more for path in _matching(root, pattern))]
        settings: dict[str, Any] = {}
        for document in files:
            for plugin in _table(document, "plugins").values():
                settings |= _table(plugin, "cni")
        if settings:
            yield settings


def _cri_o(root: Path) -> Iterator[Mapping[str, Any]]:
    settings: dict[str, Any] = {}
    for pattern in _CRI_O:
        for path in _matching(root, f"/{pattern}"):
            settings |= _table(_table(_read(path), "crio"), "network")
    if settings:
        yield settings


def _matching(root: Path, pattern: str) -> list[Path]:
    return [Path(path) for path in sorted(glob.glob(f"{glob.escape(str(root)).rstrip('/')}/{pattern.lstrip('/')}"))]


def _table(document: object, name: str) -> Mapping[str, Any]:
    found = document.get(name) if isinstance(document, dict) else None
    return found if isinstance(found, dict) else {}


def _read(path: Path) -> Mapping[str, Any]:
    """Read a configuration file. A missing or broken one counts as empty: its runtime cannot start with it either."""
    try:
        text = path.read_text(encoding="utf-8-sig", errors="replace")
    except (OSError, ValueError):
        return {}
    # Imported late: most hosts of a router have no such file.
    import tomllib

    try:
        return tomllib.loads(text)
    except ValueError:
        return {}


def _within(root: Path, path: str) -> Path:
    """The path, from here, of a file on the node: symbolic links are resolved below `root`."""
    if root == Path("/"):
        return Path(path)
    left, at, links = [part for part in path.split("/") if part], Path("/"), 0
    while left:
        part = left.pop(0)
        here = root / (at / part).relative_to("/")
        if part == "..":
            at = at.parent
        elif here.is_symlink() and links < _MAX_SYMLINKS:
            links += 1
            target = os.readlink(here)
            at = Path("/") if target.startswith("/") else at
            left = [each for each in target.split("/") if each not in ("", ".")] + left
        else:
            at /= part
    return root / at.relative_to("/")
