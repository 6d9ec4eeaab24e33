"""Finds CNI configurations of other networks that take precedence over ours.

A runtime uses the first file in lexical order. A file that a removed network left behind, such as
`10-flannel.conflist`, therefore puts pods on that network, or on none. Multus is meant to come first, because it
delegates to our plugin. Source: libcni's `ConfFiles`; containerd; CRI-O.
"""

import json
from collections.abc import Iterator
from pathlib import Path

from linux.files import rename_durably
from weave_py.router.cni.fields import normalize_keys

_SUFFIXES = (".conf", ".conflist", ".json")
_ASIDE_SUFFIX = ".weave-aside"
_COMPATIBLE_TYPES = ("weave-net", "multus", "multus-shim")


def list_preferred_files(directory: Path, own_name: str) -> list[Path]:
    """List the files that take precedence over the file `own_name`."""
    paths = sorted(path for path in directory.glob("*") if path.suffix in _SUFFIXES and path.is_file())
    return [path for path in paths if path.name < own_name and not _calls_our_plugin(path)]


def describe_network(path: Path) -> str:
    """Describe a file's network by its name and its first plugin, for a message."""
    document = _read_configuration(path)
    types = _list_plugin_types(document)
    return f"the network {document.get('name')!r} of {types[0]}" if types else "no network, since the file is invalid"


def summarise_files(directory: Path) -> Iterator[str]:
    """Yield a line for each configuration. Of other plugins it has only the type, since they may have credentials."""
    for path in sorted(path for path in directory.glob("*") if path.suffix in _SUFFIXES and path.is_file()):
        document = _read_configuration(path)
        summary = {key: value for key, value in document.items() if key == "name" or key.startswith("cniVersion")}
        summary["plugins"] = [
            entry if entry.get("type") == "weave-net" else {"type": entry.get("type")}
            for entry in _list_plugins(document)
        ]
        yield f"{path}: {json.dumps(summary) if document else 'invalid or unreadable'}"


def move_aside(path: Path) -> Path:
    """Rename a file so that no runtime reads it."""
    aside = path.with_name(path.name + _ASIDE_SUFFIX)
    rename_durably(path, aside)
    return aside


def move_back(directory: Path) -> Iterator[str]:
    """Undo `move_aside` for all files in a directory. Yields a message for each."""
    for path in sorted(directory.glob(f"*{_ASIDE_SUFFIX}")):
        original = path.with_name(path.name.removesuffix(_ASIDE_SUFFIX))
        if original.exists():
            # The other network is still running and has written the file again, perhaps with other settings.
            yield f"left {path} aside: {original.name} was written again"
        else:
            rename_durably(path, original)
            yield f"put back {original}"


def _calls_our_plugin(path: Path) -> bool:
    return any(kind in _COMPATIBLE_TYPES for kind in _list_plugin_types(_read_configuration(path)))


def _read_configuration(path: Path) -> dict[str, object]:
    try:
        document = json.loads(path.read_text(encoding="utf-8", errors="replace"), object_pairs_hook=normalize_keys)
    except OSError, ValueError, RecursionError:
        return {}
    return document if isinstance(document, dict) else {}


def _list_plugins(document: dict[str, object]) -> list[dict[str, object]]:
    entries = document.get("plugins", [document])
    return [plugin for plugin in entries if isinstance(plugin, dict)] if isinstance(entries, list) else []


def _list_plugin_types(document: dict[str, object]) -> list[str]:
    return [name for plugin in _list_plugins(document) if isinstance(name := plugin.get("type"), str) and name]
