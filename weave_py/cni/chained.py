"""Finds out which CNI versions the node's other plugins support that are called after ours.

A runtime takes the highest version that a configuration offers and uses it for every plugin of the chain without asking
them. If one does not know that version, no pod starts. Source: CNI specification 1.1, "VERSION"; libcni 1.2
(`cniVersions`).
"""

import json
import subprocess
from pathlib import Path

_ANSWER_LIMIT_S = 5.0


def versions(directory: Path, kind: str) -> tuple[str, ...]:
    """The versions that a plugin supports; none if it cannot be run here."""
    try:
        done = subprocess.run(
            [directory / kind],
            input=b'{"cniVersion":"0.4.0"}',
            env={"CNI_COMMAND": "VERSION"},
            capture_output=True,
            timeout=_ANSWER_LIMIT_S,
            check=False,
        )
        supported = json.loads(done.stdout)["supportedVersions"]
        return tuple(str(each) for each in supported)
    except (OSError, subprocess.SubprocessError, ValueError, KeyError, TypeError):
        return ()
