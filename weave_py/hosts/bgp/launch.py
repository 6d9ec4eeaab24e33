"""Refuses `--export-routes` with a table that is in use, before the running router is replaced."""

from weave_py.hosts.bgp.exported_routes import check_table
from weave_py.shared.config.flags import Flags
from weave_py.shared.runtime.hooks import CHECK_FLAGS


@CHECK_FLAGS.register
def check_flags(flags: Flags) -> None:
    if flags.export_routes is not None:
        check_table(flags.export_routes)
