"""Installs Docker's managed plugin for Swarm, whose shim only links to the router's socket."""

import json
import shutil
import subprocess
import tempfile
from pathlib import Path

from weave_py.hosts.docker.errors import PluginError

_COMMAND_TIMEOUT_S = 60.0  # for `docker plugin`
NAME = "weave-swarm"
# The router's socket for Swarm, on which the driver reports global instead of local scope.
SOCKET = "/run/weave/swarm.sock"
_SHIM = Path(__file__).with_name("swarm_shim")
# The shim's name inside the plugin. It must not change, since installed plugins have it.
_ENTRYPOINT = "door"
_LINK = "weave.sock"
_CONFIG = {
    "description": "Weave network for Swarm: leads to the router on this host",
    "entrypoint": [f"/{_ENTRYPOINT}", SOCKET, f"/run/docker/plugins/{_LINK}"],
    "interface": {"types": ["docker.networkdriver/1.0"], "socket": _LINK},
    "network": {"type": "host"},
    "workdir": "/",
}


def install_plugin() -> None:
    """Create the plugin and enable it; an existing one is only enabled. Raises PluginError."""
    if _run_docker("plugin", "inspect", NAME, check=False):
        if _run_docker("plugin", "inspect", "-f", "{{.Enabled}}", NAME) != "true":
            _run_docker("plugin", "enable", NAME)
        return
    if not _SHIM.exists():
        raise PluginError(f"{_SHIM} is missing: run script/bootstrap, or reinstall with pip and a C compiler")
    with tempfile.TemporaryDirectory() as directory:
        rootfs = Path(directory, "rootfs")
        rootfs.mkdir()
        shutil.copy(_SHIM, rootfs / _ENTRYPOINT)
        Path(directory, "config.json").write_text(json.dumps(_CONFIG))
        _run_docker("plugin", "create", NAME, directory)
    _run_docker("plugin", "enable", NAME)


def remove_plugin() -> None:
    """Remove the plugin. Raises PluginError, for example if a network still uses it."""
    _run_docker("plugin", "disable", NAME)
    _run_docker("plugin", "rm", NAME)


def _run_docker(*arguments: str, check: bool = True) -> str:
    try:
        process = subprocess.run(
            ["docker", *arguments],
            capture_output=True,
            encoding="utf-8",
            errors="backslashreplace",
            timeout=_COMMAND_TIMEOUT_S,
            check=False,
        )
    except FileNotFoundError:
        raise PluginError("docker is not installed here") from None
    except subprocess.TimeoutExpired:
        raise PluginError(f"docker {' '.join(arguments)}: no answer within {_COMMAND_TIMEOUT_S:g} s") from None
    if process.returncode:
        if check:
            raise PluginError(process.stderr.strip() or f"docker {' '.join(arguments)} failed")
        return ""
    return process.stdout.strip()
