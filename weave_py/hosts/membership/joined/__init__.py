"""The router's part of what `weave init` and `weave join` promise."""

from pathlib import Path

from weave_py.shared.config.key_directory import find_key_directory


def find_founding_file() -> Path:
    """Return the file that exists while `weave init` creates a mesh. Only then may a host with a key found a ring."""
    return find_key_directory() / "init.pending"
