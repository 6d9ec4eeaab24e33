"""`weave setup-swarm`: installs the managed plugin through which Swarm services use the mesh, on this host."""

import sys

from weave_py.hosts.docker import swarm
from weave_py.hosts.docker.errors import PluginError
from weave_py.shared.console.client import CliError


def setup_swarm(*, remove: bool = False) -> int:
    """Install or remove the managed plugin. Raises CliError."""
    try:
        (swarm.remove_plugin if remove else swarm.install_plugin)()
    except PluginError as error:
        raise CliError(str(error)) from error
    if not remove:
        example = f"docker network create -d {swarm.NAME}:latest --subnet 10.50.0.0/16 NAME"
        print(f"networks for Swarm: {example}", file=sys.stderr)
    return 0
