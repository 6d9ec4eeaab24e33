"""Follows a tutorial as written.

A command is a line that begins with `$`. If the page shows output, the command is repeated until it prints those lines,
apart from what varies between runs. A command `NAME=VALUE` sets a variable for the later ones.
"""

import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from lab.kubernetes.artifacts import CHECKOUT, REGISTRY
from lab.kubernetes.cluster import TIMEOUT_S
from lab.net import LabError
from lab.router import wait_until
from tests.kubernetes.test_pages import read_sections

_STEP = re.compile(r"(?m)^    \$ (.*)\n((?:    [^$].*\n)*)")


class TutorialReader:
    """Follows a page in a directory with a copy of examples/. A URL stands for the file of its last name there.

    `run` runs a command as the administrator, and `varying` matches the parts of the output that are not compared.
    """

    def __init__(
        self, page: str, run: Callable[..., subprocess.CompletedProcess[str]], directory: Path, varying: str
    ) -> None:
        self.variables: dict[str, str] = {}
        self._steps = {
            heading: steps for heading, text in read_sections(page).items() if (steps := _STEP.findall(text))
        }
        self._run = run
        self._directory = directory
        self._varying = re.compile(varying)
        shutil.copytree(CHECKOUT / "examples", directory / "examples")

    def list_remaining_sections(self) -> list[str]:
        """Return the headings of the sections with commands that have not run yet."""
        return list(self._steps)

    def follow_sections(self, *, until: str) -> None:
        """Continue up to the end of the section with this heading."""
        headings = self.list_remaining_sections()
        for heading in headings[: headings.index(until) + 1]:
            for command, shown in self._steps.pop(heading):
                self._run_step(re.sub(r"https://\S+/", "", command.replace("REGISTRY", REGISTRY)), shown)

    def _run_step(self, command: str, shown: str) -> None:
        assignment = re.match(r"(\w+)=", command)
        script = f'{command} && printf %s "${assignment[1]}"' if assignment else command
        variables = [f"{name}={value}" for name, value in self.variables.items()]
        results = []

        def prints_shown_lines() -> bool:
            shell = ("env", f"--chdir={self._directory}", *variables, "bash", "-o", "pipefail", "-c", script)
            results.append(self._run(*shell))
            return self._normalise_lines(shown) <= self._normalise_lines(results[-1].stdout + results[-1].stderr)

        try:
            wait_until(f"{command}\n{shown}", prints_shown_lines, TIMEOUT_S / 3, 0.5)
        except LabError as error:
            pytest.fail(f"{error}but it printed:\n{results[-1].stdout}{results[-1].stderr}")
        if assignment or not shown:
            assert results[-1].returncode == 0, f"{command}\n{results[-1].stdout}{results[-1].stderr}"
        if assignment:
            self.variables[assignment[1]] = results[-1].stdout

    def _normalise_lines(self, text: str) -> set[str]:
        return {" ".join(self._varying.sub("", line).split()) for line in text.splitlines()}
