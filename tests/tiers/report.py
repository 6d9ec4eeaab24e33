"""A pytest plugin for the output of a run: one line for each package, the slowest files, and what was skipped.

The reason of a skip has the form `what is missing: remedy`.
"""

from collections import Counter, defaultdict
from collections.abc import Generator, Iterable
from pathlib import PurePath

import pytest

# The beginnings of the reasons that the gate accepts.
ALLOWED_SKIPS = (
    # No package changes the kernel or the processor. The gate tests ESP in a guest.
    "this kernel has no ESP",
    "this kernel has ESP",
    "needs Linux",
    "no legacy ebtables",
    "no AES instructions",
    # Only Debian 12's compiler reproduces the committed eBPF objects.
    "no clang 14",
    # A version of podman calls either CNI plugins or netavark's, so one of two tests runs.
    "this podman knows no",
)
_SLOWEST_FILES = 5


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("weave")
    group.addoption("--by-package", action="store_true", help="print a line for each package, and the slowest files")
    group.addoption("--strict-skips", action="store_true", help="fail if a skip's reason is not in ALLOWED_SKIPS")


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Skips(is_strict=config.option.strict_skips))
        if config.option.by_package and config.option.verbose <= 0:
            config.pluginmanager.register(PackageLines(config))


class Skips:
    """Lists the reasons of skips. A strict run fails for one that is not allowed.

    Neither a strict run nor one of the release tier passes if all its tests skip.
    """

    def __init__(self, *, is_strict: bool) -> None:
        self._is_strict = is_strict
        self._reasons: Counter[str] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.skipped and isinstance(report.longrepr, tuple):
            self._reasons[report.longrepr[2].removeprefix("Skipped: ")] += 1

    pytest_collectreport = pytest_runtest_logreport

    def _is_refused(self, reason: str) -> bool:
        return self._is_strict and not reason.startswith(ALLOWED_SKIPS)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        must_test = self._is_strict or session.config.option.release
        has_tested_nothing = must_test and self._reasons.total() >= session.testscollected > 0
        if has_tested_nothing or any(map(self._is_refused, self._reasons)):
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        for reason, count in self._reasons.most_common():
            verdict = "FAILED, since this run must not skip" if self._is_refused(reason) else "skipped"
            terminalreporter.write_line(f"{verdict} {count} {'test' if count == 1 else 'tests'}: {reason}")


class PackageLines:
    """Prints the results of a package when its last test has ended, in place of a dot for each test."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._expected: Counter[str] = Counter()
        self._outcomes: defaultdict[str, dict[str, str]] = defaultdict(dict)
        self._ended: Counter[str] = Counter()
        self._seconds: Counter[str] = Counter()

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self.pytest_xdist_node_collection_finished(item.nodeid for item in session.items)

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: Iterable[str]) -> None:
        self._expected = Counter(map(_find_package, ids))

    @pytest.hookimpl(wrapper=True)
    def pytest_report_teststatus(self, report: pytest.TestReport) -> Generator[None, tuple, tuple]:
        category, _, word = yield
        return category, "", word if report.failed else ""

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.nodeid.partition("::")[0]] += report.duration
        if report.when == "call" or not report.passed:
            self._outcomes[_find_package(report.nodeid)][report.nodeid] = report.outcome

    def pytest_runtest_logfinish(self, nodeid: str) -> None:
        package = _find_package(nodeid)
        self._ended[package] += 1
        if self._ended[package] == self._expected[package]:
            outcomes = Counter(self._outcomes[package].values()).most_common()
            counts = ", ".join(f"{count:4} {outcome}" for outcome, count in outcomes)
            progress = self._ended.total() / self._expected.total()
            writer = self._config.get_terminal_writer()
            writer.write(f"{progress:4.0%}  {package:28}{counts}\n", flush=True)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.write_line("slowest files:")
        for file, seconds in self._seconds.most_common(_SLOWEST_FILES):
            terminalreporter.write_line(f"{seconds:6.0f} s  {file}")


def _find_package(nodeid: str) -> str:
    folders = PurePath(nodeid.partition("::")[0]).parent.parts
    return "/".join(folders[: 4 if "weave_py" in folders else 2])
