"""Determines which mesh addresses a container on one of Docker's own networks requests. Sans-IO.

A container is marked by the variable WEAVE_CIDR, as with Weave Net's proxy, or by a label. The value is `none`, or has
the forms that `weave attach` takes: `ip:10.32.1.5/12` (or without `ip:`), `net:10.40.0.0/16`, `net:default`. An empty
value means the default subnet.

Only the user who starts a container may mark it. The engine copies an image's labels and variables into the container
(moby, daemon/commit.go), so a mark that the image has too is ignored. An image may only opt out.
"""

from collections.abc import Callable, Mapping
from typing import Any

VARIABLE = "WEAVE_CIDR"
LABEL = "works.weave.cidr"
MAX_ADDRESSES = 32
_MAX_CHARACTERS = 4096
_NONE = "none"
_DEFAULT = "net:default"
# The network modes that allow an attach. A container on any other network was put there on purpose.
_ATTACHABLE_MODES = ("default", "bridge", "none")


class MarkError(Exception):
    """A container's WEAVE_CIDR variable or label is invalid. The message is one line."""


def is_marked(container: Mapping[str, Any]) -> bool:
    """Whether a container has the variable or the label, whoever set it."""
    return bool(_find_marks(container))


def find_requested_addresses(
    container: Mapping[str, Any], image: Mapping[str, Any], *, attach_all: bool, warn: Callable[[str], None]
) -> tuple[str, ...]:
    """List the addresses that a container requests, in the forms `ip:` and `net:`. Raises MarkError.

    `container` and `image` are the engine's descriptions. With `attach_all`, an unmarked container requests the default
    subnet, as those of Weave Net's proxy always do. `warn` gets the reason why a mark is ignored.
    """
    marks, image_marks = _find_marks(container), set(_find_marks(image))
    if is_from_proxy := _was_created_by_proxy(container):
        # The proxy has honoured the image's variable, so the container must stay in that subnet.
        image_marks = {(name, text) for name, text in image_marks if name != VARIABLE}
    user_marks = [mark for mark in marks if mark not in image_marks]
    name, text = (user_marks or marks or [("", "")])[-1]
    if text.strip() == _NONE:
        return ()
    if name and not user_marks:
        warn(f"{name} is ignored, since its image has the same value: start the container with another value")
    if str((container.get("HostConfig") or {}).get("NetworkMode") or "default") not in _ATTACHABLE_MODES:
        if user_marks:
            warn(f"{name} is ignored outside the networks bridge and none: in compose, add network_mode: bridge")
        return ()
    if not user_marks:
        return (_DEFAULT,) if attach_all or is_from_proxy else ()
    return _parse_mark(name, text)


def _was_created_by_proxy(container: Mapping[str, Any]) -> bool:
    """Whether Weave Net's proxy has given a container its entry point, which waits for the interface at each start.

    An image can have that entry point too, but not the mount.
    """
    entry_point = (container.get("Config") or {}).get("Entrypoint") or []
    mounts = (container.get("HostConfig") or {}).get("Binds") or []
    return entry_point[:1] == ["/w/w"] and any(str(mount).endswith(":/w:ro") for mount in mounts)


def _find_marks(description: Mapping[str, Any]) -> list[tuple[str, str]]:
    """List the marks of a container or image as names and values. A later one takes precedence."""
    config = description.get("Config") or {}
    label = (config.get("Labels") or {}).get(LABEL)
    variables = (str(entry).partition("=") for entry in config.get("Env") or ())
    marks = [] if label is None else [(LABEL, str(label))]
    return marks + [(name, value) for name, _, value in variables if name == VARIABLE]


def _parse_mark(name: str, text: str) -> tuple[str, ...]:
    if len(text) > _MAX_CHARACTERS or len(entries := text.split()) > MAX_ADDRESSES:
        raise MarkError(f"{name} is too long: give at most {MAX_ADDRESSES} addresses")
    for entry in entries:
        if not (entry.isascii() and entry.isprintable()):
            raise MarkError(f"{name} has the invalid address {entry[:50]!a}: give one as in 10.32.0.77/12")
        if entry.count(":") > 1:
            raise MarkError(f"{name} has the IPv6 value {entry[:50]!a}: give the IPv4 one, from which it is derived")
    return tuple(entry if entry.startswith(("ip:", "net:")) else f"ip:{entry}" for entry in entries) or (_DEFAULT,)
