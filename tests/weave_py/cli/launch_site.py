"""A host on which tests run `weave` commands. The fixture is `site`."""

import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Site:
    """A host, and the directory for its router's files."""

    host: str
    directory: Path
    program: tuple[str, ...] = ("-m", "weave_py.cli")

    def weave(self, *arguments: str, **environment: str) -> tuple[int, str, str]:
        """(exit code, output, errors) of a command on the host."""
        command = ["ip", "netns", "exec", self.host, sys.executable, *self.program, *arguments]
        own = {"WEAVE_RUN_DIR": str(self.directory / "run"), "WEAVE_LOG_DIR": str(self.directory / "log")}
        env = {**os.environ, **own, **environment}
        process = subprocess.run(command, capture_output=True, text=True, timeout=300, env=env, check=False)
        return process.returncode, process.stdout, process.stderr

    def launch(self, *arguments: str, **environment: str) -> tuple[int, str, str]:
        state = ("--db-prefix", str(self.directory / "weave"), "--name", "::1", "--no-dns")
        return self.weave("launch", *state, *arguments, **environment)
