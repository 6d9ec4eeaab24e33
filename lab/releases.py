"""The latest release of weave_py, from which hosts upgrade, taken from this clone's history."""

import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from lab.net import run

_CHECKOUT = Path(__file__).resolve().parents[1]
LATEST_RELEASE, LATEST_VERSION = "171cc47c", "0.4.0"
_GIT = ("git", "-c", f"safe.directory={_CHECKOUT}", "-C", str(_CHECKOUT))
_BUILD_TIMEOUT_S = 300


def find_missing_source(commit: str) -> str | None:
    """Return why a release's source is unavailable, in the form `what is missing: remedy`; None if it is available."""
    if not shutil.which("git"):
        return "git is missing: sudo script/bootstrap --dev"
    if subprocess.run((*_GIT, "cat-file", "-e", f"{commit}^{{commit}}"), capture_output=True, check=False).returncode:
        return f"the clone lacks the commit {commit}: git fetch --unshallow"
    return None


def extract_source(commit: str, directory: Path) -> None:
    """Write a release's files, except for its tests, into an empty directory."""
    archive = directory / "source.tar"
    run(*_GIT, "archive", f"--output={archive}", commit)
    run("tar", "--extract", f"--file={archive}", f"--directory={directory}", "--exclude=tests")
    archive.unlink()


def build_release(commit: str, directory: Path) -> None:
    """Extract a release, and compile sleeve's C extension in place. It runs with this environment's dependencies."""
    extract_source(commit, directory)
    run("env", f"--chdir={directory}", sys.executable, "setup.py", "build_ext", "--inplace", timeout=_BUILD_TIMEOUT_S)


def list_build_variables(build: Path | None) -> list[str]:
    """Return the assignments with which `python -m weave_py.cli` runs a build; None stands for this checkout."""
    # Without the second variable, the packages in the working directory would take precedence.
    return [f"PYTHONPATH={build}", "PYTHONSAFEPATH=1"] if build else []


def choose_tested_build() -> Path:
    """Return the tree that black-box tests examine: the one that WEAVE_TEST_BUILD names, by default this checkout."""
    return Path(os.environ.get("WEAVE_TEST_BUILD") or _CHECKOUT).resolve()


def make_program_command(build: Path, program: str) -> list[str]:
    """Return the command for one of a build's programs, such as `weave-kube`."""
    entry_point = tomllib.loads((build / "pyproject.toml").read_text())["project"]["scripts"][program]
    module, function = entry_point.split(":")
    code = f"import sys, {module}; sys.exit({module}.{function}())"
    return ["env", *list_build_variables(build), sys.executable, "-c", code]
