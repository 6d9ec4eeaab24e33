"""Finds configurations of other networks that a container runtime would prefer to ours.

A runtime takes the first file by name. A file left by a removed network, such as `10-flannel.conflist`, keeps pods in
that network, or without any. Multus is meant to come first, since it calls our plugin.
Source: libcni's `ConfFiles`; containerd, CRI-O: "the first one by name".
"""

import json
from collections.abc import Iterator
from pathlib import Path

from linux.files import rename_durably
from weave_py.cni.fields import fields

_KINDS = (".conf", ".conflist", ".json")
_ASIDE = ".weave-aside"
_WELCOME = ("weave-net", "multus", "multus-shim")


def before(directory: Path, ours: str) -> list[Path]:
    """The files that a runtime prefers to the one with this name."""
    found = sorted(path for path in directory.glob("*") if path.suffix in _KINDS and path.is_file())
    return [path for path in found if path.name < ours and not _is_welcome(path)]


def network(path: Path) -> str:
    """The name of a file's network, as people know it."""
    document = _read(path)
    kinds = _plugin_types(document)
    return f"the network {document.get('name')!r} of {kinds[0]}" if kinds else "no network, since the file is invalid"


def move_aside(path: Path) -> Path:
    """Rename a file so that no runtime reads it."""
    aside = path.with_name(path.name + _ASIDE)
    rename_durably(path, aside)
    return aside


def move_back(directory: Path) -> Iterator[str]:
    """Give the files that `move_aside` renamed their old names; yields a line for each."""
    for path in sorted(directory.glob(f"*{_ASIDE}")):
        old = path.with_name(path.name.removesuffix(_ASIDE))
        if old.exists():
            # Its network runs and wrote it again, perhaps with other settings.
            yield f"left {path} aside: {old.name} was written again"
        else:
            rename_durably(path, old)
            yield f"put back {old}"


def _is_welcome(path: Path) -> bool:
    return any(kind in _WELCOME for kind in _plugin_types(_read(path)))


def _read(path: Path) -> dict[str, object]:
    try:
        document = json.loads(path.read_text(encoding="utf-8", errors="replace"), object_pairs_hook=fields)
    except (OSError, ValueError, RecursionError):
        return {}
    return document if isinstance(document, dict) else {}


def _plugin_types(document: dict[str, object]) -> list[str]:
    listed = document.get("plugins", [document])
    plugins = [each for each in listed if isinstance(each, dict)] if isinstance(listed, list) else []
    return [kind for each in plugins if isinstance(kind := each.get("type"), str) and kind]
