"""A pytest plugin that assigns each test to a tier, and selects the tiers that a run asks for.

The marker `gate` or `release` that is nearest to a case decides: that of its parameter, then of its function, then of
its module. `gate("ID", ...)` takes only the cases with these IDs, and leaves the others to the release tier.

An unmarked test is quick, unless it is in a folder whose tests all start daemons. Elsewhere, an unmarked
test that starts a daemon fails. The gate therefore grows only by a decision.
"""

import os
import re
import sys
import tempfile
from collections.abc import Generator
from enum import StrEnum
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
_DAEMON_FOLDERS = tuple(TESTS / name for name in ("cri", "e2e", "interop", "kubernetes", "matrix"))
_DAEMON_COMMAND = re.compile(r"-m weave_py\.(programs\.(weaver|npc|kube)|cli launch)\b")
_STARTS_DAEMON = "a quick test starts a daemon: mark it with pytest.mark.release"
_MODULE_MARKER = re.compile(r"^pytestmark = \[?\s*pytest\.mark\.(gate|release)\b", re.MULTILINE)


class Tier(StrEnum):
    QUICK = "quick"
    GATE = "gate"
    RELEASE = "release"


def find_tier(item: pytest.Item) -> Tier:
    """Return the tier of a test case."""
    for node in reversed(item.listchain()):
        # A parameter's markers follow those of its function.
        for marker in reversed(node.own_markers):
            if marker.name in (Tier.GATE, Tier.RELEASE):
                is_other_case = marker.args and item.callspec.id not in marker.args
                return Tier.RELEASE if is_other_case else Tier(marker.name)
    return Tier.RELEASE if _is_in_daemon_folder(item.path) else Tier.QUICK


def _check_gate_ids(items: list[pytest.Item]) -> None:
    """Raise UsageError if a marker names a case that does not exist, which would leave the gate unnoticed."""
    named = {
        f"{item.nodeid.partition('[')[0]}[{case}]"
        for item in items
        for marker in item.iter_markers(Tier.GATE)
        for case in marker.args
    }
    if unknown := named - {item.nodeid for item in items}:
        raise pytest.UsageError(f"there is no case {', '.join(sorted(unknown))}: correct the ID in pytest.mark.gate")


def _is_in_daemon_folder(path: Path) -> bool:
    return f"{path}/".startswith(tuple(f"{folder}/" for folder in _DAEMON_FOLDERS))


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("weave")
    group.addoption("--tier", type=Tier, choices=list(Tier), help="run only the tests of this tier")
    group.addoption("--quick", action="store_const", dest="tier", const=Tier.QUICK, help="the same as --tier quick")
    group.addoption("--release", "--all", action="store_true", help="run all tiers, with all generated examples")
    group.addoption("--long", action="store_true", help="the same, and Hypothesis draws new examples")


def pytest_configure(config: pytest.Config) -> None:
    config.option.release |= config.option.long
    config.addinivalue_line("markers", "gate(*ids): runs before each merge, with script/test --gate")
    config.addinivalue_line("markers", "release: runs before a release, with script/test --release")
    config.pluginmanager.register(Selection(config))
    config.pluginmanager.register(DaemonGuard())


class Selection:
    """Without an option, a run has the quick tests, and all tests of a file or a daemons' folder that it names."""

    def __init__(self, config: pytest.Config) -> None:
        self._options = config.option
        paths = ((config.invocation_params.dir / argument.partition("::")[0]).resolve() for argument in config.args)
        self._named = [path for path in paths if path.is_file() or _is_in_daemon_folder(path)]

    def _choose_tier(self, path: Path) -> Tier | None:
        """Return the tier whose tests run in a file, or None if all do."""
        runs_whole = self._options.release or any(path.is_relative_to(named) for named in self._named)
        return self._options.tier or (None if runs_whole else Tier.QUICK)

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        """Leave out files that cannot have a selected test: each worker would import them and all they depend on."""
        if not collection_path.match("test_*.py"):
            return None
        match self._choose_tier(collection_path):
            case Tier.QUICK:
                ignored = _is_in_daemon_folder(collection_path) or _MODULE_MARKER.search(collection_path.read_text())
            case Tier.GATE:
                ignored = "pytest.mark.gate" not in collection_path.read_text()
            case _:
                ignored = False
        # False would overrule pytest's --ignore.
        return True if ignored else None

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        if self._options.tier is Tier.GATE:
            _check_gate_ids(items)
        tiers = {path: self._choose_tier(path) for path in {item.path for item in items}}
        is_selected = {item: tiers[item.path] in (None, find_tier(item)) for item in items}
        config.hook.pytest_deselected(items=[item for item in items if not is_selected[item]])
        items[:] = [item for item in items if is_selected[item]]


class DaemonGuard:
    """Fails a quick test that starts a router or weave-npc, which costs seconds of CPU time.

    A direct start is refused. A daemon that a shell or another program starts reports itself (`daemon_guard/`).
    """

    def __init__(self) -> None:
        self._is_quick = False
        descriptor, name = tempfile.mkstemp(prefix="weave-daemons-")
        os.close(descriptor)
        self._report = Path(name)
        sys.addaudithook(self._check_event)

    def pytest_unconfigure(self) -> None:
        self._report.unlink()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        self._is_quick = find_tier(item) is Tier.QUICK
        with pytest.MonkeyPatch.context() as patch:
            if self._is_quick:
                patch.setenv("PYTHONPATH", str(TESTS / "tiers/daemon_guard"), prepend=os.pathsep)
                patch.setenv("WEAVE_TEST_DAEMONS", str(self._report))
            return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self) -> Generator[None]:
        yield
        if commands := self._report.read_text().splitlines():
            self._report.write_text("")
            pytest.fail(f"{_STARTS_DAEMON} ({commands[0]})")

    def _check_event(self, event: str, arguments: tuple) -> None:
        if event != "subprocess.Popen" or not self._is_quick:
            return
        if _DAEMON_COMMAND.search(" ".join(map(os.fsdecode, arguments[1]))):
            pytest.fail(_STARTS_DAEMON)
