"""Isolates the run from the machine, selects the tests to run, and lists those that did not run with the reasons."""

import os
from collections import Counter
from typing import Any

import hypothesis
import pytest

from lab.environment import reset_environment
from tests.effort import THOROUGH
from tests.sandbox import enter_sandbox

# Routers and commands that tests start keep their compiled modules: else each start compiles 200 of them, which takes
# longer than the start itself.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

# Markers of tests that a plain run leaves out, why, and the option of script/test that runs them too.
_LEFT_OUT = {
    "long": ("takes minutes", "script/test --long"),
    "slow": ("takes longer than a quick look is worth", "script/test --all"),
}
_COUNTED = "tests left out"
# Tests that mostly wait, for routers, engines or browsers.
_WAITING = (
    "tests/e2e/",
    "tests/weave_py/docker/",
    "tests/cri/",
    "tests/weave_py/monitor/",
    "tests/weave_py/npc/test_daemon",
    "tests/weave_py/npc/test_faults",
)


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("weave")
    group.addoption("--all", action="store_true", dest="run_slow", help="run tests marked slow as well")
    group.addoption("--long", action="store_true", dest="run_long", help="run tests marked slow or long as well")


def pytest_configure(config: pytest.Config) -> None:
    """Property tests try the same examples each time, and others with the long tests. A slow machine is no fault."""
    slow = [hypothesis.HealthCheck.too_slow]
    seeded = not config.option.run_long
    hypothesis.settings.register_profile("weave", deadline=None, derandomize=seeded, suppress_health_check=slow)
    hypothesis.settings.load_profile("weave")
    if config.option.run_slow or config.option.run_long:
        os.environ[THOROUGH] = "1"


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session: pytest.Session) -> None:
    """Isolate the run before its workers start, so that they inherit the sandbox and the environment."""
    if not hasattr(session.config, "workerinput"):
        reset_environment()
        os.umask(0o022)
        session.config.add_cleanup(enter_sandbox())


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out what takes long unless it is asked for. Counts go to the process that reports."""
    wanted = {"slow": config.option.run_slow or config.option.run_long, "long": config.option.run_long}
    kept: list[pytest.Item] = []
    dropped: list[pytest.Item] = []
    left_out: Counter[str] = Counter()
    for item in items:
        mark = next((mark for mark in _LEFT_OUT if not wanted[mark] and item.get_closest_marker(mark)), None)
        if mark is None:
            kept.append(item)
        else:
            left_out[mark] += 1
            dropped.append(item)
    if dropped:
        config.hook.pytest_deselected(items=dropped)
    items[:] = _spread(kept, int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")))
    output = getattr(config, "workeroutput", None)
    if output is None:
        config.stash[_LEFT] = left_out
    else:
        output[_COUNTED] = dict(left_out)


def _spread(items: list[pytest.Item], workers: int) -> list[pytest.Item]:
    """Each worker begins with a part of the tests that wait: others compute meanwhile, and no long one comes last.

    Workers are given equal parts of the list, one after another.
    """
    waiting = [item for item in items if item.nodeid.startswith(_WAITING)]
    others = [item for item in items if not item.nodeid.startswith(_WAITING)]
    size = -(-len(others) // workers)
    parts = (waiting[at::workers] + others[at * size : (at + 1) * size] for at in range(workers))
    return [item for part in parts for item in part]


_LEFT = pytest.StashKey[Counter[str]]()
_WORKERS = pytest.StashKey[list[int]]()


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any, error: object) -> None:
    """A worker ended. All of them left out the same tests."""
    counts = getattr(node, "workeroutput", {}).get(_COUNTED)
    if counts is not None:
        node.config.stash[_LEFT] = Counter(counts)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """A row for each reason why tests were not run. A skip's reason reads `what is missing: what brings it`."""
    rows: Counter[tuple[str, str]] = Counter()
    for report in terminalreporter.stats.get("skipped", []):
        text = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
        reason, _, cure = text.removeprefix("Skipped: ").partition(": ")
        rows[reason, cure] += 1
    for mark, count in config.stash.get(_LEFT, Counter()).items():
        rows[_LEFT_OUT[mark]] += count
    if not rows:
        return
    terminalreporter.section("not run")
    width = max(len(reason) for reason, _ in rows)
    for (reason, cure), count in rows.most_common():
        terminalreporter.write_line(f"{count:5}  {reason:{width}}  {cure}".rstrip())
