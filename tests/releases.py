"""Provides the latest release to tests of upgrades."""

import os
import sys
from functools import partial
from pathlib import Path

import pytest

from lab.kubernetes.cache import ensure_entry, open_section
from lab.releases import build_release, find_missing_source
from tests.unprivileged import NEEDS_ROOT


def require_release(commit: str) -> Path:
    """Return the directory of a built release, which the lab's cache keeps. Skips the test if there can be none."""
    if missing := find_missing_source(commit):
        pytest.skip(missing)
    if os.geteuid() != 0:
        pytest.skip(NEEDS_ROOT)
    entry = open_section("builds") / f"{commit}-{sys.implementation.cache_tag}"
    return ensure_entry(entry, f"the build of {commit}", partial(build_release, commit))
