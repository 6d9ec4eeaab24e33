"""The version has one source, and script/copy-version keeps its copies equal to it."""

import shutil
import subprocess
import sys
from pathlib import Path

from weave_py import __version__

ROOT = Path(__file__).parents[1]


def copy_version(checkout: Path, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, checkout / "script/copy-version", *options]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_all_copies_of_the_version_are_current() -> None:
    done = copy_version(ROOT, "--check")
    assert (done.returncode, done.stderr) == (0, "")


def test_new_version_reaches_the_chart_the_image_and_the_lab(tmp_path: Path) -> None:
    copies = [
        "Dockerfile",
        "deploy/helm/weave-net/Chart.yaml",
        "lab/kubernetes/artifacts.py",
        "docs/kubernetes/install.md",
    ]
    for name in (*copies, "script/copy-version", "weave_py/__init__.py"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "weave_py/__init__.py").write_text('__version__ = "7.8.9"\n')
    assert "the version is not 7.8.9 in Dockerfile, " in copy_version(tmp_path, "--check").stderr
    assert copy_version(tmp_path).returncode == 0
    for name in copies:
        text = (tmp_path / name).read_text()
        assert "7.8.9" in text and __version__ not in text, name
