"""Undoes `weave init` and `weave join` in `weave reset`, or the host would return to the mesh at its next boot."""

import sys

from linux.files import write_atomically
from weave_py.cli.lifecycle import disable_units, find_db_prefix
from weave_py.hosts.membership.authority import find_authority_file
from weave_py.hosts.membership.configuration import (
    find_config_file,
    find_password_file,
    is_set_up,
    read_configured_flags,
    render_config,
)
from weave_py.hosts.membership.host import report_errors
from weave_py.hosts.membership.joined import find_founding_file
from weave_py.hosts.membership.key_file import find_key_file
from weave_py.hosts.membership.redeem import find_grant_file
from weave_py.hosts.membership.token import MESH_FLAGS
from weave_py.shared.config.flags import ConfigError, FlagError, Flags
from weave_py.shared.runtime.hooks import FINISH_RESET

_MEMBERSHIP_FLAGS = (
    *MESH_FLAGS,
    Flags.ipalloc_init,
    Flags.nickname,
    Flags.password_file,
    Flags.key_file,
    Flags.keys_optional,
    Flags.systemd_resolved,
)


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
        # Disable the units. That comes first, since a router without these flags would admit anybody.
        disable_units()
        own = {flag: text for flag, text in configured.texts.items() if flag not in _MEMBERSHIP_FLAGS}
        write_atomically(find_config_file(), render_config(own, ()))
        find_key_file().unlink(missing_ok=True)
        find_founding_file().unlink(missing_ok=True)
        find_grant_file().unlink(missing_ok=True)
        find_password_file().unlink(missing_ok=True)
    print("This host has left the mesh; 'weave join' or 'weave init' sets it up again.", file=sys.stderr)
    if (authority := find_authority_file()).exists():
        print(f"kept {authority}: move it to another host of the mesh, or delete it", file=sys.stderr)
