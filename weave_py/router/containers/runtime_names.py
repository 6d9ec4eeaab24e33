"""Asks Docker and podman for the names of their running containers."""

import contextlib
import subprocess

from weave_py.shared.console.timing import TIMING


def fetch_container_names() -> dict[str, str]:
    """Return the names by ID. A runtime that is missing or does not answer contributes none."""
    names = {}
    for runtime in ("docker", "podman"):
        command = (runtime, "ps", "--no-trunc", "--format", "{{.ID}} {{.Names}}")
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            output = subprocess.check_output(command, stderr=subprocess.DEVNULL, timeout=TIMING.report_timeout)
            for line in output.decode(errors="replace").splitlines():
                ident, _, listed = line.partition(" ")
                # Docker also lists the aliases of `--link`, which contain a slash.
                names[ident] = next((name for name in listed.split(",") if "/" not in name), "")
    return names
