"""Creates a second build of the router, for tests of upgrades."""

import re
import shutil
from pathlib import Path

ROOT = Path(__file__).parents[2]


def copy_build(directory: Path, version: str) -> Path:
    """Copy our packages with a different version number, and return the directory."""
    build = directory / version
    for package in ROOT.glob("*/__init__.py"):
        if package.parent.name not in ("tests", "bench"):
            ignore = shutil.ignore_patterns("__pycache__")
            shutil.copytree(package.parent, build / package.parent.name, ignore=ignore)
    file = build / "weave_py" / "__init__.py"
    text, replaced = re.subn(r'__version__ = "[^"]*"', f'__version__ = "{version}"', file.read_text())
    assert replaced == 1
    file.write_text(text)
    return build
