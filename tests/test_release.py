"""The release's scripts and GitHub's files, without building a release. script/test-release tests what it contains."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[1]
WORKFLOWS = sorted(ROOT.glob(".github/workflows/*.yml"))
ACTIONLINT = shutil.which("actionlint", path=f"{Path(sys.prefix, 'bin')}:{os.environ['PATH']}")


def run(*command: str | Path, cwd: Path = ROOT, **variables: str) -> tuple[int, str]:
    done = subprocess.run(command, cwd=cwd, env=os.environ | variables, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.skipif(ACTIONLINT is None, reason="no actionlint: script/bootstrap --all")
def test_workflows_pass_actionlint() -> None:
    assert run(str(ACTIONLINT), *WORKFLOWS) == (0, "")


def test_actions_of_third_parties_are_pinned_by_commit() -> None:
    actions = re.findall(r"uses: (?!actions/|\./)(\S+)", "".join(path.read_text() for path in WORKFLOWS))
    assert actions and [action for action in actions if not re.search("@[0-9a-f]{40}$", action)] == []


def test_workflows_call_only_scripts_that_exist() -> None:
    scripts = {name for path in WORKFLOWS for name in re.findall(r"(?:script|\.ci)/[\w-]+", path.read_text())}
    assert {".ci/run", "script/release"} <= scripts
    assert [name for name in scripts if not (ROOT / name).is_file()] == []


@pytest.mark.parametrize(
    ("tag", "version", "output", "notes"),
    [
        ("v1.2.3", "1.2.3", "", "new\n### Fixed\n"),
        ("v1.2.4", "1.2.3", "the tag is v1.2.4, but the version is 1.2.3\n", None),
        ("v1.2.4", "1.2.4", "CHANGELOG.md has no entry for 1.2.4\n", None),
    ],
)
def test_release_needs_the_tag_and_the_changelog_entry_of_its_version(
    tmp_path: Path, tag: str, version: str, output: str, notes: str | None
) -> None:
    (tmp_path / "weave_py.py").write_text(f'__version__ = "{version}"\n')
    (tmp_path / "CHANGELOG.md").write_text("## 1.2.30\nlater\n## 1.2.3, 2027-01-01\nnew\n### Fixed\n## 1.2.2\nold\n")
    steps = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]["notes"]["steps"]
    (script,) = (step["run"] for step in steps if "run" in step)
    assert run("bash", "-ec", script, cwd=tmp_path, GITHUB_REF_NAME=tag) == (int(notes is None), output)
    assert notes is None or (tmp_path / "notes.md").read_text() == notes


@pytest.mark.parametrize("name", ["bug", "feature"])
def test_issue_template_asks_for_a_bundle(name: str) -> None:
    fields = yaml.safe_load((ROOT / f".github/ISSUE_TEMPLATE/{name}.yml").read_text())["body"]
    assert any("weave report --bundle" in field["attributes"].get("description", "") for field in fields)


def test_every_python_in_the_classifiers_is_a_case_of_the_release_test() -> None:
    classifiers = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["classifiers"]
    versions = re.findall(r"Python :: (3\.\d+)", "\n".join(classifiers))
    assert versions and f" {' '.join(versions)} " in (ROOT / "script/test-release").read_text()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["release", "--image", "example.org/weave-py:1.0"], "give a repository in lower case, without a tag"),
        (["release", "--image"], "give a repository"),
        (["release", "--sign"], "usage: script/release"),
        (["test-release", "fedora"], "unknown case 'fedora'"),
        (["test-arm64", "all"], "unknown step 'all'"),
    ],
)
def test_wrong_argument_is_refused_in_one_line(arguments: list[str], message: str) -> None:
    code, output = run(ROOT / "script" / arguments[0], *arguments[1:])
    assert code == 1 and message in output and output.count("\n") == 1
