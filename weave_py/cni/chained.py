"""Queries the CNI versions that the plugins chained after ours support.

A runtime picks the highest version that a configuration offers and uses it for the whole chain, without querying the
plugins. If one of them lacks that version, no pod starts. Source: CNI specification 1.1, "VERSION"; libcni 1.2.
"""

import json
import subprocess
from pathlib import Path

_VERSION_TIMEOUT_S = 5.0  # for another plugin's response to VERSION


def query_versions(plugin: Path) -> tuple[str, ...]:
    """Run a plugin's VERSION command. Returns no versions if the plugin cannot run here."""
    try:
        process = subprocess.run(
            [plugin],
            input=b'{"cniVersion":"0.4.0"}',
            env={"CNI_COMMAND": "VERSION"},
            capture_output=True,
            timeout=_VERSION_TIMEOUT_S,
            check=False,
        )
        return tuple(map(str, json.loads(process.stdout)["supportedVersions"]))
    except (OSError, subprocess.SubprocessError, ValueError, KeyError, TypeError):
        return ()
