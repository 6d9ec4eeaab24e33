"""Keeps the router from returning to the mesh at the next boot, after `weave reset` or a hand-back."""

import sys

from linux.files import write_atomically
from weave_py.cli.lifecycle import find_db_prefix, run_systemctl
from weave_py.config.flags import ConfigError, FlagError, Flags
from weave_py.membership.authority import find_authority_file
from weave_py.membership.configuration import (
    find_config_file,
    find_password_file,
    is_set_up,
    read_configured_flags,
    render_config,
)
from weave_py.membership.host import report_errors
from weave_py.membership.key_file import find_key_file
from weave_py.membership.service import uses_systemd
from weave_py.membership.token import MESH_FLAGS
from weave_py.runtime.hooks import FINISH_RESET, HAND_BACK
from weave_py.systemd import SOCKET_UNIT, UNIT

_MEMBERSHIP_FLAGS = (
    *MESH_FLAGS,
    Flags.ipalloc_init,
    Flags.nickname,
    Flags.password_file,
    Flags.key_file,
    Flags.keys_optional,
    Flags.systemd_resolved,
)


def _disable_units() -> list[str]:
    """Disable the enabled units, and return their names. Raises CliError."""
    units = (SOCKET_UNIT, UNIT) if uses_systemd() else ()
    if enabled := [unit for unit in units if run_systemctl("is-enabled", unit, check=False) == "enabled"]:
        run_systemctl("disable", *enabled)
    return enabled


@HAND_BACK.register
def hand_back(bridge: str) -> list[str]:
    """Disable the service, which would start before Weave Net's container, and with an outdated ring."""
    return [f"{unit} from the units that start at boot" for unit in _disable_units()]


@FINISH_RESET.register
def remove_membership(db_prefix: str) -> None:
    """Disable the service, and remove the mesh's settings and secrets. The authority has no copy, and stays."""
    try:
        configured = read_configured_flags()
    except (ConfigError, FlagError) as error:
        print(f"kept the host's configuration: {error}", file=sys.stderr)
        return
    if not is_set_up(configured) or db_prefix != find_db_prefix():
        return
    with report_errors("reset"):
        # First, since a router without these flags would admit anybody.
        _disable_units()
        own = {flag: text for flag, text in configured.texts.items() if flag not in _MEMBERSHIP_FLAGS}
        write_atomically(find_config_file(), render_config(own, ()))
        find_key_file().unlink(missing_ok=True)
        find_password_file().unlink(missing_ok=True)
    print("This host has left the mesh; 'weave join' or 'weave init' sets it up again.", file=sys.stderr)
    if (authority := find_authority_file()).exists():
        print(f"kept {authority}: move it to another host of the mesh, or delete it", file=sys.stderr)
