"""`weave setup-swarm`: installs the plugin with which Swarm's services use the mesh. Run it on each host."""

import sys

from weave_py.cli.arguments import take_flag
from weave_py.cli.client import CliError, UsageError


def setup_swarm(arguments: list[str]) -> int:
    """Install the managed plugin, or remove it. Raises CliError."""
    from weave_py.docker.errors import PluginError
    from weave_py.docker.swarm import NAME, install, remove

    words = list(arguments)
    gone = take_flag(words, "--remove")
    if words:
        raise UsageError("")
    try:
        (remove if gone else install)()
    except PluginError as error:
        raise CliError(str(error)) from error
    if not gone:
        print(f"networks for Swarm: docker network create -d {NAME}:latest --subnet 10.50.0.0/16 NAME", file=sys.stderr)
    return 0
