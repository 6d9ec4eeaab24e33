"""Which containers want an address in the mesh in addition to Docker's own networks, and which address.

A container asks by the variable WEAVE_CIDR, as with Weave Net's proxy, or by a label. The value is `none`, or has the
forms that `weave attach` takes: `ip:10.32.1.5/12` (or without `ip:`), `net:10.40.0.0/16`, `net:default`. An empty value
means the default subnet.

Only the user who starts a container marks it. The engine copies an image's labels and variables into the container's
(moby, daemon/commit.go), so a mark that the image has too is the image's, and is ignored. An image may only opt out.
"""

from collections.abc import Callable, Mapping
from typing import Any

VARIABLE = "WEAVE_CIDR"
LABEL = "works.weave.cidr"
MAX_ADDRESSES = 32
_MAX_CHARACTERS = 4096
_NONE = "none"
_DEFAULT = "net:default"
# Containers on other networks were put there on purpose.
_PLAIN = ("default", "bridge", "none")


class MarkError(Exception):
    """A container's mark is invalid; the text is one line."""


def is_marked(container: Mapping[str, Any]) -> bool:
    """Whether a container has the variable or the label, whoever set it."""
    return bool(_find_marks(container))


def find_requested_addresses(
    container: Mapping[str, Any], image: Mapping[str, Any], *, attach_all: bool, warn: Callable[[str], None]
) -> tuple[str, ...]:
    """The addresses that a container wants, in the forms `ip:` and `net:`; empty if it wants none. Raises MarkError.

    `container` and `image` are the engine's descriptions. `attach_all`: includes containers that do not ask. `warn`
    gets the reason why a mark is ignored.
    """
    marks, of_image = _find_marks(container), set(_find_marks(image))
    own = [mark for mark in marks if mark not in of_image]
    name, text = (own or marks or [("", "")])[-1]
    if text.strip() == _NONE:
        return ()
    if name and not own:
        warn(f"{name} is ignored, since its image has the same value: start the container with another value")
    if str((container.get("HostConfig") or {}).get("NetworkMode") or "default") not in _PLAIN:
        if own:
            warn(f"{name} is ignored outside the networks bridge and none: in compose, add network_mode: bridge")
        return ()
    if not own:
        return (_DEFAULT,) if attach_all else ()
    return _parse_mark(name, text)


def _find_marks(described: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Names and values; a later one takes precedence."""
    config = described.get("Config") or {}
    label = (config.get("Labels") or {}).get(LABEL)
    variables = (str(entry).partition("=") for entry in config.get("Env") or ())
    marks = [] if label is None else [(LABEL, str(label))]
    return marks + [(name, value) for name, _, value in variables if name == VARIABLE]


def _parse_mark(name: str, text: str) -> tuple[str, ...]:
    if len(text) > _MAX_CHARACTERS or len(words := text.split()) > MAX_ADDRESSES:
        raise MarkError(f"{name} is too long: give at most {MAX_ADDRESSES} addresses")
    for word in words:
        if not (word.isascii() and word.isprintable()):
            raise MarkError(f"{name} has the invalid address {word[:50]!a}: give one as in 10.32.0.77/12")
    return tuple(word if word.startswith(("ip:", "net:")) else f"ip:{word}" for word in words) or (_DEFAULT,)
