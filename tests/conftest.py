"""Isolates the run from the machine, selects the tests, and reports which tests did not run and why."""

import gc
import os
from collections import Counter
from collections.abc import Generator
from pathlib import Path
from typing import Any

import hypothesis
import pytest

from lab.environment import reset_environment
from tests import quick
from tests.effort import THOROUGH
from tests.sandbox import enter_sandbox, list_router_files
from tests.unprivileged import NEEDS_ROOT, skip_tests_that_need_root
from weave_py.runtime import problems

# Let child processes cache bytecode. Otherwise each router compiles 200 modules, which takes longer than its start-up.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

# Markers that a default run deselects, each with the reason and the command that includes those tests.
_LEFT_OUT = {
    "long": ("takes minutes", "script/test --long"),
    "slow": ("too slow for the quick run", "script/test --all"),
    "alone": ("needs the whole machine", "script/test --all -n 0 -m alone"),
    "kubernetes": ("needs a Kubernetes cluster, and no other test beside it", "script/test tests/kubernetes"),
}
_TESTS = Path(__file__).parent
_COUNTED = "tests left out"
_POSITION = pytest.StashKey[int]()
# Tests that spend most of their time waiting for routers, container engines or browsers.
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
    group.addoption("--quick", action="store_true", help="leave out what tests/quick.py lists")
    group.addoption("--all", action="store_true", dest="run_slow", help="run tests marked slow as well")
    group.addoption("--long", action="store_true", dest="run_long", help="run tests marked slow or long as well")


def pytest_configure(config: pytest.Config) -> None:
    """Configure Hypothesis: fixed examples (random with --long), and no deadlines, since the machine may be slow."""
    slow = [hypothesis.HealthCheck.too_slow]
    seeded = not config.option.run_long
    hypothesis.settings.register_profile("weave", deadline=None, derandomize=seeded, suppress_health_check=slow)
    hypothesis.settings.load_profile("weave")
    if config.option.run_slow or config.option.run_long:
        os.environ[THOROUGH] = "1"
    if os.geteuid() != 0:
        skip_tests_that_need_root()


def pytest_runtest_setup(item: pytest.Item) -> None:
    if os.geteuid() != 0 and item.get_closest_marker("root"):
        pytest.skip(NEEDS_ROOT)


@pytest.fixture(autouse=True)
def _forbid_default_paths() -> Generator[None, None, None]:
    """Fail a test that creates a file in one of the router's default directories.

    All workers share these directories. The sandbox cannot mount over one that does not exist yet, so the file would
    also stay on the machine, where a real router would load it.
    """
    before = list_router_files()
    yield
    created = ", ".join(sorted(list_router_files() - before))
    # Without root there is no sandbox, and only the machine's own router can write there.
    if created and os.geteuid() == 0:
        pytest.fail(f"this test or a concurrent one created {created}: use a path below tmp_path", pytrace=False)


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session: pytest.Session) -> None:
    """Isolate the run before its workers start, so that they inherit the sandbox and the environment."""
    if not hasattr(session.config, "workerinput"):
        reset_environment()
        os.umask(0o022)
        session.config.add_cleanup(enter_sandbox())


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from scanning the modules and test items, which live until the end of the run."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def _is_file_left_out(path: Path) -> bool:
    return path.match("test_*.py") and quick.is_left_out(os.path.relpath(path, _TESTS))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return True if config.option.quick and _is_file_left_out(collection_path) else None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the tests that are not requested, and pass the counts to the reporting process."""
    thorough = config.option.run_slow or config.option.run_long
    is_serial = not hasattr(config, "workerinput")
    requested = {"slow": thorough, "long": config.option.run_long}
    requested |= dict.fromkeys(("alone", "kubernetes"), thorough and is_serial)
    selected: list[pytest.Item] = []
    deselected: list[pytest.Item] = []
    left_out: Counter[str] = Counter()
    for item in items:
        if item.nodeid.startswith("tests/kubernetes/"):
            item.add_marker("kubernetes")
        if config.option.quick and quick.is_left_out(item.nodeid.removeprefix("tests/")):
            item.add_marker("slow")
        # Tracing doubles the cost of these tests, which repeat the lines that others cover.
        if item.get_closest_marker("slow") or hypothesis.is_hypothesis_test(getattr(item, "obj", None)):
            item.add_marker("no_cover")
        mark = next((mark for mark in _LEFT_OUT if not requested[mark] and item.get_closest_marker(mark)), None)
        if mark is None:
            selected.append(item)
        else:
            left_out[mark] += 1
            deselected.append(item)
    if deselected:
        config.hook.pytest_deselected(items=deselected)
    for position, item in enumerate(selected):
        item.stash[_POSITION] = position
    items[:] = _distribute_tests(selected, int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")))
    output = getattr(config, "workeroutput", None)
    if output is None:
        config.stash[_LEFT] = left_out
    else:
        output[_COUNTED] = dict(left_out)


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """End a module's fixtures if a worker goes back in it, since a test may leave them unfit for earlier ones."""
    if nextitem is not None and nextitem.path == item.path and nextitem.stash[_POSITION] < item.stash[_POSITION]:
        item.session._setupstate.teardown_exact(None)


def _distribute_tests(items: list[pytest.Item], workers: int) -> list[pytest.Item]:
    """Order the tests so that each xdist worker starts with a share of those that mostly wait.

    Waiting then overlaps with computation, and no long test comes last. xdist gives each worker an equal, contiguous
    part of the list.
    """
    waiting = [item for item in items if item.nodeid.startswith(_WAITING)]
    others = [item for item in items if not item.nodeid.startswith(_WAITING)]
    size = -(-len(others) // workers)
    parts = (waiting[at::workers] + others[at * size : (at + 1) * size] for at in range(workers))
    return [item for part in parts for item in part]


_LEFT = pytest.StashKey[Counter[str]]()


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any, error: object) -> None:
    """Take the deselection counts from a finished worker. All workers deselect the same tests."""
    counts = getattr(node, "workeroutput", {}).get(_COUNTED)
    if counts is not None:
        node.config.stash[_LEFT] = Counter(counts)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Print a row for each reason why tests did not run. A skip reason has the form `what is missing: remedy`."""
    rows: Counter[tuple[str, str]] = Counter()
    for report in terminalreporter.stats.get("skipped", []):
        text = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
        reason, _, remedy = text.removeprefix("Skipped: ").partition(": ")
        rows[reason, remedy] += 1
    for mark, count in config.stash.get(_LEFT, Counter()).items():
        rows[_LEFT_OUT[mark]] += count
    if config.option.quick:
        files = sum(map(_is_file_left_out, _TESTS.rglob("*.py")))
        rows["whole files, slow or with other programs", "script/test --all"] = files
    if not rows:
        return
    terminalreporter.section("not run")
    width = max(len(reason) for reason, _ in rows)
    for (reason, remedy), count in rows.most_common():
        terminalreporter.write_line(f"{count:5}  {reason:{width}}  {remedy}".rstrip())


@pytest.fixture(autouse=True)
def _forget_problems():
    """The registry belongs to the process, which all tests share."""
    problems._REGISTRY.clear()
