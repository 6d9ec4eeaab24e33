"""Refuses an unusable `--key-file` before the running router is replaced."""

from weave_py.shared.config.flags import Flags
from weave_py.shared.runtime.hooks import CHECK_FLAGS


@CHECK_FLAGS.register
def check_flags(flags: Flags) -> None:
    if flags.key_file:
        # Imported late: a host without a key does not need libsodium here.
        from weave_py.hosts.membership.key_file import read_router_key

        read_router_key(flags)
