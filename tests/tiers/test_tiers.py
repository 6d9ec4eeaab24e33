"""Which tests a run selects, when it fails, and which parts the release tier has."""

import re
import subprocess
import sys

import pytest

from tests.tiers.__main__ import plan_stages, run_stages
from tests.tiers.parts import ROOT, choose_parts, list_parts
from tests.tiers.report import ALLOWED_SKIPS

MARKED = """
def test_plain(): pass
@pytest.mark.release
def test_slow(): pass
@pytest.mark.gate("a")
@pytest.mark.parametrize("case", "ab")
def test_case(case): pass
"""


@pytest.fixture
def run_pytest(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))

    def run(source, *arguments):
        (tmp_path / "test_inner.py").write_text(f"import pytest, subprocess\n{source}\n")
        command = [sys.executable, "-m", "pytest", "-ptests.tiers.selection", "-ptests.tiers.report", "-v", *arguments]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        return done.returncode, done.stdout + done.stderr

    return run


@pytest.mark.parametrize(
    ("argument", "expected"),
    [
        (".", "plain"),
        ("--tier=gate", "case[a]"),
        ("--tier=release", "slow case[b]"),
        ("--all", "plain slow case[a] case[b]"),
        ("--long", "plain slow case[a] case[b]"),
        ("test_inner.py", "plain slow case[a] case[b]"),
    ],
)
def test_argument_selects_its_tiers(run_pytest, argument, expected):
    assert re.findall(r"::test_(\S+) PASSED", run_pytest(MARKED, argument)[1]) == expected.split()


def test_marker_for_a_renamed_case_fails_the_gate(run_pytest):
    code, output = run_pytest(MARKED.replace('"ab"', '"cd"'), "--tier=gate")
    assert code and "there is no case test_inner.py::test_case[a]" in output


def test_unmarked_test_cannot_start_a_daemon(run_pytest):
    code, output = run_pytest("def test_it(): subprocess.run(['true', '-m', 'weave_py.programs.weaver'])")
    assert code == 1 and "a quick test starts a daemon" in output


def test_daemon_that_a_shell_starts_fails_only_an_unmarked_test(run_pytest, tmp_path):
    (tmp_path / "weaver").write_text("import socket, sys\nif not sys.argv[1:]: socket.socket(socket.AF_UNIX).bind('')")
    (tmp_path / "start").write_text(f'{sys.executable} weaver "$@"')
    source = """
def test_unmarked(): subprocess.check_call(["sh", "start"])
def test_version(): subprocess.check_call(["sh", "start", "--version"])
@pytest.mark.release
def test_marked(): test_unmarked()
"""
    code, output = run_pytest(source, "--release")
    assert code == 1 and "a quick test starts a daemon" in output
    assert re.findall(r"::test_(\S+) (?:ERROR|FAILED)", output) == ["unmarked"]


@pytest.mark.parametrize(
    ("reason", "option", "code"),
    [
        ("no micromamba", "--release", 0),
        ("no micromamba", "--strict-skips", 1),
        (ALLOWED_SKIPS[0], "--strict-skips", 0),
    ],
)
def test_skip_fails_the_gate_unless_its_reason_is_allowed(run_pytest, reason, option, code):
    assert run_pytest(f"{MARKED}def test_it(): pytest.skip({reason!r})", option)[0] == code


@pytest.mark.parametrize(("option", "code"), [("--quick", 0), ("--strict-skips", 1), ("--release", 1)])
def test_stage_or_part_that_only_skips_fails(run_pytest, option, code):
    assert run_pytest(f"def test_it(): pytest.skip({ALLOWED_SKIPS[0]!r})", option)[0] == code


def test_failed_stage_fails_the_run_and_only_the_quick_one_ends_it(capsys):
    assert not run_stages({"hosts": lambda: False, "cluster": lambda: True})
    assert "== cluster" in capsys.readouterr().out
    assert not run_stages({"quick": lambda: False, "cluster": lambda: True})
    assert "== cluster" not in capsys.readouterr().out


def test_every_part_has_tests_that_exist():
    for part in list_parts():
        paths = [*part.sources.split(), *(word for word in part.arguments if word.startswith("tests/"))]
        assert part.arguments and all((ROOT / path.partition("::")[0]).exists() for path in paths), part.name


def test_every_package_of_the_source_has_a_part():
    packages = [
        *ROOT.glob("*/__init__.py"),
        *ROOT.glob("weave_py/*/__init__.py"),
        *ROOT.glob("weave_py/*/*/__init__.py"),
    ]
    # This raises an error for a folder without a part.
    assert choose_parts([str(path.parent) for path in packages if path.parent.name != "tests"])


@pytest.mark.parametrize(
    "folder",
    ["weave_py/kubernetes/http_policy", "./weave_py/kubernetes/http_policy/", "weave_py/kubernetes/http_policy/agent"],
)
def test_changed_folder_selects_its_parts(folder):
    assert list(plan_stages(["--release", folder])[1]) == ["part http-policy", "part cluster-http"]


@pytest.mark.parametrize("arguments", [["--release", "weave_py/ncp"], ["--gate", "host"], ["--release", "mesh", "-x"]])
def test_wrong_argument_is_refused(arguments):
    with pytest.raises(ValueError, match=arguments[1]):
        plan_stages(arguments)
