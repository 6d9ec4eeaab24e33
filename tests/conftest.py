"""Isolates the run from the machine, and distributes the tests among its workers."""

import gc
import os
from collections.abc import Generator

import hypothesis
import pytest

from lab.environment import reset_environment
from tests.effort import THOROUGH
from tests.sandbox import enter_sandbox, list_router_files
from tests.unprivileged import NEEDS_ROOT, skip_tests_that_need_root
from weave_py.shared.runtime import problems

# Let child processes cache bytecode. Otherwise each router compiles 200 modules, which takes longer than its start-up.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

pytest_plugins = ["tests.tiers.selection", "tests.tiers.report"]

_POSITION = pytest.StashKey[int]()
# Tests that spend most of their time waiting for routers, container engines or browsers.
_WAITING = (
    "tests/e2e/",
    "tests/weave_py/hosts/docker/",
    "tests/cri/",
    "tests/weave_py/router/monitor/",
    "tests/weave_py/policy/test_daemon",
    "tests/weave_py/policy/test_faults",
)


def pytest_configure(config: pytest.Config) -> None:
    """Configure Hypothesis: fixed examples (random with --long), and no deadlines, since the machine may be slow."""
    slow = [hypothesis.HealthCheck.too_slow]
    seeded = not config.option.long
    hypothesis.settings.register_profile("weave", deadline=None, derandomize=seeded, suppress_health_check=slow)
    hypothesis.settings.load_profile("weave")
    if config.option.release or config.option.long:
        os.environ[THOROUGH] = "1"
    if os.geteuid() != 0:
        skip_tests_that_need_root()


def pytest_runtest_setup(item: pytest.Item) -> None:
    if os.geteuid() != 0 and item.get_closest_marker("root"):
        pytest.skip(NEEDS_ROOT)


@pytest.fixture(autouse=True)
def _forbid_default_paths() -> Generator[None]:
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
    else:
        # Legacy iptables has one lock for all network namespaces, and without -w it may fail if that is taken.
        os.environ["XTABLES_LOCKFILE"] = f"/run/xtables-{session.config.workerinput['workerid']}.lock"


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from scanning the modules and test items, which live until the end of the run."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for position, item in enumerate(items):
        item.stash[_POSITION] = position
        # Tracing doubles the cost of these tests, which repeat the lines that others cover.
        if hypothesis.is_hypothesis_test(getattr(item, "obj", None)):
            item.add_marker("no_cover")
    items[:] = _distribute_tests(items, int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")))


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


@pytest.fixture(autouse=True)
def _forget_problems():
    """The registry belongs to the process, which all tests share."""
    problems._REGISTRY.clear()
