"""Finds the directory of a joined host's files. A host without a key looks there too, and imports no cryptography."""

import os
from pathlib import Path


def find_key_directory() -> Path:
    """Return the directory of the host's key and the authority. It follows a configuration that is kept elsewhere."""
    configuration = os.environ.get("WEAVE_CONFIG")
    return Path(f"{configuration}.keys").absolute() if configuration else Path("/etc/weave")
