"""Completion in each shell, and the generated files."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from script.generate_reference import generate_files

DEPLOY = Path(__file__).parents[3] / "deploy"
CASES = [
    ("weave dns-", {"dns-add", "dns-args", "dns-lookup", "dns-remove"}),
    ("weave re", {"rejoin", "rename", "report", "reset", "revoke"}),
    ("weave status con", {"connections"}),
    ("weave attach --by", {"--bypass"}),
    ("weave expose --w", {"--without-masquerade"}),
    ("weave launch --ipalloc-r", {"--ipalloc-range", "--ipalloc-range6", "--ipalloc-reclaim"}),
    ("weave npc ex", {"explain"}),
    ("weave forget 10.", {"10.0.0.1", "10.0.0.2"}),
]


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    """With a `weave` that knows two targets."""
    program = tmp_path / "weave"
    program.write_text("#!/bin/sh\n[ \"$*\" = 'status targets' ] && printf '10.0.0.1\\n10.0.0.2\\n'\n")
    program.chmod(0o755)
    return {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "HOME": str(tmp_path)}


@pytest.mark.parametrize(("line", "expected"), [*CASES, ("weave rename ", set())])
def test_bash_offers_the_expected_words(environment: dict[str, str], line: str, expected: set[str]) -> None:
    words = line.split(" ")
    script = (
        f"source {DEPLOY}/completion/weave.bash; COMP_WORDS=({' '.join(map(repr, words))}); "
        f'COMP_CWORD={len(words) - 1}; _weave; printf "%s\\n" "${{COMPREPLY[@]}}"'
    )
    assert run_shell("bash", "-c", script, env=environment) == expected


@pytest.mark.release
@pytest.mark.parametrize(("line", "expected"), CASES)
def test_fish_offers_the_expected_words(environment: dict[str, str], line: str, expected: set[str]) -> None:
    script = f"source {DEPLOY}/completion/weave.fish; complete -C {line!r}"
    assert run_shell("fish", "--no-config", "-c", script, env=environment) == expected


@pytest.mark.release
@pytest.mark.parametrize(("line", "expected"), CASES)
def test_zsh_offers_the_expected_words(environment: dict[str, str], line: str, expected: set[str]) -> None:
    """zsh completes only in its line editor, so stubs of `compadd` and `_describe` print their arguments."""
    words = line.split(" ")
    script = f"""
        compdef() {{ }}
        compadd() {{ shift; print -l -- "$@" }}
        _describe() {{
            while [[ $1 == -* ]]; do shift; done
            for row in "${{(@P)2}}"; do print -r -- "${{row%%:*}}"; done
        }}
        source {DEPLOY}/completion/_weave
        words=({" ".join(map(repr, words))}); CURRENT={len(words)}
        _weave
    """
    offered = run_shell("zsh", "-f", "-c", script, env=environment)
    assert {word for word in offered if word.startswith(words[-1])} == expected


def run_shell(*command: str, env: dict[str, str]) -> set[str]:
    """The first word of each line that a shell prints."""
    assert shutil.which(command[0]), f"{command[0]} is missing: script/bootstrap --dev installs it"
    process = subprocess.run(command, capture_output=True, text=True, timeout=300, env=env, check=True)
    assert process.stderr == ""
    return {line.split()[0] for line in process.stdout.splitlines() if line}


def test_generated_files_are_up_to_date() -> None:
    for name, text in generate_files().items():
        assert (DEPLOY.parent / name).read_text() == text, "run script/generate"


@pytest.mark.release
def test_manual_page_renders_without_warnings() -> None:
    process = subprocess.run(
        ["man", "--warnings", "-l", str(DEPLOY / "man/weave.1")],
        capture_output=True,
        text=True,
        timeout=60,
        env={**os.environ, "MANWIDTH": "100", "LC_ALL": "C.UTF-8"},
        check=True,
    )
    assert process.stderr == ""
    assert "weave attach" in process.stdout and "--ipalloc-range <network>" in process.stdout
