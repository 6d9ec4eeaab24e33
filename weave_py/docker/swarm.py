"""Docker's managed plugin for Swarm: only forwards to the router's socket. Installed by the `docker` command."""

import json
import shutil
import subprocess
import tempfile
from pathlib import Path

from weave_py.docker.errors import PluginError

NAME = "weave-swarm"
# The router's socket for Swarm. There it reports another scope than to the engine.
SOCKET = "/run/weave/swarm.sock"
_DOOR = Path(__file__).with_name("swarm_shim")
_LINK = "weave.sock"
_CONFIG = {
    "description": "Weave network for Swarm: leads to the router on this host",
    "entrypoint": ["/door", SOCKET, f"/run/docker/plugins/{_LINK}"],
    "interface": {"types": ["docker.networkdriver/1.0"], "socket": _LINK},
    "network": {"type": "host"},
    "workdir": "/",
}
_LIMIT_S = 60


def install() -> None:
    """Create the plugin and enable it; an existing one is only enabled. Raises PluginError."""
    if _docker("plugin", "inspect", NAME, check=False):
        if _docker("plugin", "inspect", "-f", "{{.Enabled}}", NAME) != "true":
            _docker("plugin", "enable", NAME)
        return
    if not _DOOR.exists():
        raise PluginError(f"{_DOOR} is missing: it is built by script/bootstrap, or by pip where a C compiler is")
    with tempfile.TemporaryDirectory() as directory:
        files = Path(directory, "rootfs")
        files.mkdir()
        shutil.copy(_DOOR, files / "door")
        Path(directory, "config.json").write_text(json.dumps(_CONFIG))
        _docker("plugin", "create", NAME, directory)
    _docker("plugin", "enable", NAME)


def remove() -> None:
    """Remove the plugin. Raises PluginError, for example if a network still uses it."""
    _docker("plugin", "disable", NAME)
    _docker("plugin", "rm", NAME)


def _docker(*words: str, check: bool = True) -> str:
    try:
        done = subprocess.run(
            ["docker", *words],
            capture_output=True,
            encoding="utf-8",
            errors="backslashreplace",
            timeout=_LIMIT_S,
            check=False,
        )
    except FileNotFoundError:
        raise PluginError("docker is not installed here") from None
    except subprocess.TimeoutExpired:
        raise PluginError(f"docker {' '.join(words)}: no answer within {_LIMIT_S} s") from None
    if done.returncode:
        if check:
            raise PluginError(done.stderr.strip() or f"docker {' '.join(words)} failed")
        return ""
    return done.stdout.strip()
