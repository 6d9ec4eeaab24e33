"""Removes the plugin and its configuration from a node whose pods may still run.

A runtime cannot end a pod without calling DEL, and containerd refuses to call it without a configuration. While pods
remain and no other network is configured, a placeholder therefore stays. It sorts last, so any network replaces it.
Its only plugin, portmap, accepts every DEL and refuses every ADD. On a node without it, weave-portmap stays for that.

No later DEL reaches the plugins that were chained after ours, so they are called here, from libcni's cache of
attachments. That cache is then removed, since CRI-O would call our plugin from it. Source: CNI specification 1.1.
"""

import base64
import json
import os
import subprocess
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from linux.errors import HostError
from linux.files import write_atomically
from weave_py.router.cni import competing, portmap_rules
from weave_py.router.cni.conflist import OWN_PORTMAP, PORTMAP
from weave_py.router.cni.directories import (
    CniDirectories,
    find_cni_directories,
    find_plugin,
    list_further_plugin_directories,
)
from weave_py.router.cni.install import CONFIGURATION, PLACEHOLDER, restore_configurations

# Runtimes show the plugin's name in the error of a pod that cannot start.
_PLACEHOLDER_NAME = "weave was removed: install another pod network"
_OWN_TYPE = "weave-net"
_CACHE = "var/lib/cni/results"
# The network namespaces of pods, as containerd and CRI-O name them.
_POD_NAMESPACES = "run/netns/*????????-????-????-????-????????????"
_NODE_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_DEL_TIMEOUT_S = 30.0


def uninstall_all(root: Path, locations: Sequence[CniDirectories]) -> Iterator[str]:
    """Uninstall from all locations. `root` is the node's root. Yields messages. Raises InstallError, OSError."""
    has_pods = any(root.glob(_POD_NAMESPACES))
    searched = (location.plugins for location in find_cni_directories(root)[1:] or locations)
    needs_shim = any((plugins / OWN_PORTMAP).exists() and not _has_portmap(root, plugins) for plugins in searched)
    for directory in dict.fromkeys(location.configurations for location in locations):
        yield from _remove_configuration(directory, has_pods, OWN_PORTMAP if needs_shim else PORTMAP)
    directories = [location.plugins for location in reversed(locations)] + list_further_plugin_directories(root)
    yield from _release_attachments(root, directories)
    placeholders = (location.configurations / PLACEHOLDER for location in locations)
    keeps_shim = any(path.exists() and OWN_PORTMAP.encode() in path.read_bytes() for path in placeholders)
    for location in locations:
        for path in sorted(location.plugins.glob("weave-*")):
            if not (keeps_shim and path.name == OWN_PORTMAP):
                path.unlink()
                yield f"removed {path}"


def _has_portmap(root: Path, plugins: Path) -> bool:
    """Whether a runtime whose first directory is `plugins` finds the plugin portmap."""
    return any(find_plugin(root, one, PORTMAP).exists() for one in (plugins, *list_further_plugin_directories(root)))


def _remove_configuration(directory: Path, has_pods: bool, plugin: str) -> Iterator[str]:
    placeholder = directory / PLACEHOLDER
    if has_pods and (directory / CONFIGURATION).exists():
        entry = {"type": plugin, "name": _PLACEHOLDER_NAME}
        network = {"cniVersion": "0.4.0", "name": "weave-removed", "plugins": [entry]}
        write_atomically(placeholder, json.dumps(network, indent=4).encode() + b"\n", 0o644)
    yield from restore_configurations(directory)
    if not placeholder.exists():
        return
    if has_pods and not competing.list_preferred_files(directory, PLACEHOLDER):
        yield f"left {placeholder}, so that the remaining pods can be deleted; any other network takes precedence"
    else:
        placeholder.unlink()
        yield f"removed {placeholder}"


def _release_attachments(root: Path, plugin_directories: Sequence[Path]) -> Iterator[str]:
    """Call DEL of the chained plugins for each of our pods, which removes host ports and bandwidth limits."""
    search_path = [f"/{path.relative_to(root)}" for path in plugin_directories if path.is_relative_to(root)]
    for path in sorted((root / _CACHE).glob("*")):
        try:
            attachment = json.loads(path.read_bytes())
            network = json.loads(base64.b64decode(attachment["config"]))
            chained = [plugin for plugin in network["plugins"] if plugin["type"] != _OWN_TYPE]
        except OSError, ValueError, KeyError, TypeError:
            # It is another program's file, or the runtime has just removed it.
            continue
        if len(chained) == len(network["plugins"]):
            continue
        for plugin in reversed(chained):
            if problem := _call_del(root, search_path, network, plugin, attachment):
                yield f"{plugin['type']} may keep rules for {path.name} until the next reboot: {problem}"
        try:
            portmap_rules.remove_rules(str(attachment.get("containerId")), network.get("name"))
        except HostError as error:
            yield f"{error}; they stay until the next reboot"
        path.unlink(missing_ok=True)
        yield f"removed {path}"


def _call_del(
    root: Path, search_path: Sequence[str], network: dict[str, Any], plugin: dict[str, Any], attachment: dict[str, Any]
) -> str:
    """Call a plugin below the node's root, so that it uses the node's iptables. Returns its error, if any."""
    capabilities, offered = plugin.get("capabilities") or {}, attachment.get("capabilityArgs") or {}
    result = attachment.get("result") or {}
    configuration = plugin | {
        "name": network.get("name"),
        "cniVersion": result.get("cniVersion") or network.get("cniVersion"),
        "runtimeConfig": {name: value for name, value in offered.items() if capabilities.get(name)},
    }
    variables = {
        "CNI_COMMAND": "DEL",
        "CNI_CONTAINERID": attachment.get("containerId", ""),
        "CNI_IFNAME": attachment.get("ifName", ""),
        "CNI_PATH": ":".join(search_path),
        "PATH": ":".join((*search_path, _NODE_PATH)),
    }
    try:
        process = subprocess.run(
            [plugin["type"]],
            input=json.dumps(configuration).encode(),
            env=variables,
            preexec_fn=partial(os.chroot, root),
            capture_output=True,
            timeout=_DEL_TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.SubprocessError) as error:
        return str(error)
    output = " ".join((process.stdout or process.stderr).decode(errors="replace").split())
    return (output or f"exit code {process.returncode}") if process.returncode else ""
