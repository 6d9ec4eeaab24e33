"""`weave setup-cni`: the CNI plugin and its configuration on this node.

    weave setup-cni               install both; print other networks' configurations that the runtime prefers
    weave setup-cni --replace     also rename those, so that the runtime ignores them
    weave setup-cni --restore     undo the renaming, and remove our configuration

Directories are those in the configuration of containerd and CRI-O, or WEAVE_CNI_PLUGIN_DIR and WEAVE_CNI_CONF_DIR.
HOST_ROOT is the directory where the node's root is mounted; HAIRPIN_MODE is written into the configuration.
"""

import os
import sys
from pathlib import Path

from linux import sysctl
from weave_py import __version__
from weave_py.cli.arguments import take_flag
from weave_py.cli.client import CliError, UsageError

_HAIRPIN = {"": None, "true": True, "false": False}


def setup_cni(arguments: list[str]) -> int:
    """Install, or restore. Changes are listed on standard error. Raises CliError."""
    from weave_py.cni.directories import Place, places
    from weave_py.cni.install import InstallError, install_all, restore

    words = list(arguments)
    replace, back = take_flag(words, "--replace"), take_flag(words, "--restore")
    if words or (replace and back):
        raise UsageError("")
    hairpin = os.environ.get("HAIRPIN_MODE", "")
    if hairpin not in _HAIRPIN:
        raise CliError(f"HAIRPIN_MODE is {hairpin!r}: say true or false")
    where = places(Path(os.environ.get("HOST_ROOT") or "/"))
    plugins, configurations = os.environ.get("WEAVE_CNI_PLUGIN_DIR"), os.environ.get("WEAVE_CNI_CONF_DIR")
    if plugins or configurations:
        where = [Place(Path(plugins or where[0].plugins), Path(configurations or where[0].configurations))]
    try:
        if back:
            said = [line for directory in {place.configurations for place in where} for line in restore(directory)]
        else:
            said = install_all(where, __version__, _HAIRPIN[hairpin], replace=replace)
    except InstallError as error:
        raise CliError(str(error)) from error
    for line in said:
        print(line, file=sys.stderr)
    if not back:
        warn_without_forwarding()
    return 0


def warn_without_forwarding() -> None:
    """Print a warning if this host, the gateway of its containers, does not forward their packets."""
    if sysctl.read("ipv4/ip_forward") == "0":
        print(
            "net.ipv4.ip_forward is 0, so containers will reach only the mesh: "
            "run 'sysctl -w net.ipv4.ip_forward=1', and keep the setting in /etc/sysctl.d",
            file=sys.stderr,
        )
