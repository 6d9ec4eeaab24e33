"""Runs test code inside a real router."""

from pathlib import Path


def inject(directory: Path, source: str) -> Path:
    """Return a `build` for `Cluster.start` whose router executes `source` before it starts."""
    (directory / "sitecustomize.py").write_text(source)
    return directory
