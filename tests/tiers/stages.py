"""The stages of a run. Each returns whether it has passed."""

import os
import subprocess
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from tests.tiers.parts import ROOT, Part

Stage = Callable[[], bool]
_BIN = ROOT / ".venv/bin"
_PYTHON = str(_BIN / "python")
# Many tests wait for the kernel or for a daemon.
_WORKERS = 3 * len(os.sched_getaffinity(0))
_CHECKS = ("ruff check --quiet .", "ruff format --quiet --check .", "mypy --no-error-summary", "lint-imports --no-logo")
# A cluster starves beside other tests, and chaos has fixed time limits.
CLUSTER_TESTS, _CHAOS_TESTS = "tests/kubernetes", "tests/e2e/test_chaos.py"
# These tests fail if a router takes too long to start. Each worker would also boot three hosts of its own.
_RESTART_TESTS = "tests/e2e/test_restart_hosts.py"
_GATE = ("--tier=gate", "--strict-skips")
_COLLECTION = "pytest --release --collect-only -qq"
_ESP_TEST = "tests/e2e/test_esp.py::test_encrypted_link_carries_traffic_in_the_kernel"


def _run(*command: str, variables: Mapping[str, str] | None = None) -> bool:
    return subprocess.run(command, env={**os.environ, **(variables or {})}, check=False).returncode == 0


def _run_pytest(*arguments: str, workers: int, variables: Mapping[str, str] | None = None) -> bool:
    options = ("-q", "--by-package", "-o", "console_output_style=classic", f"-n{workers}", "--dist=worksteal")
    return _run(_PYTHON, "-m", "pytest", *options, *arguments, variables=variables)


def _prepare_cluster(*options: str, variables: Mapping[str, str] | None = None) -> bool:
    """Download and build what a cluster needs. The tests cannot, since they run without the caller's proxy."""
    return _run(_PYTHON, "-m", "lab.kubernetes", "--prepare", *options, variables=variables)


def _prepare_system() -> bool:
    """The same for the Debian system with systemd."""
    return _run(_PYTHON, "-m", "tests.matrix.machine")


def _prepare_package() -> bool:
    """The same for the Debian package."""
    return _run(_PYTHON, "-m", "tests.matrix.package")


def _imports(arguments: Sequence[str], module: str) -> bool:
    """Whether one of the named test files imports from this module."""
    paths = (ROOT / argument.partition("::")[0] for argument in arguments)
    return any(os.path.isfile(path) and f"from {module} import" in path.read_text() for path in paths)


def install_packages(option: str) -> bool:
    """Run script/bootstrap."""
    return _run("script/bootstrap", option)


def run_tests(arguments: Sequence[str], variables: Mapping[str, str] | None = None) -> bool:
    """Run pytest with as many workers as suit the named tests."""
    if any(CLUSTER_TESTS in argument for argument in arguments):
        return _prepare_cluster(variables=variables) and _run_pytest(*arguments, workers=0, variables=variables)
    if any(_CHAOS_TESTS in argument for argument in arguments):
        return _run_pytest(*arguments, workers=0, variables=variables)
    if _imports(arguments, "tests.matrix.machine") and not _prepare_system():
        return False
    if _imports(arguments, "tests.matrix.package") and not _prepare_package():
        return False
    alone = (f"--ignore={CLUSTER_TESTS}", f"--ignore={_CHAOS_TESTS}")
    workers = 0 if any(_RESTART_TESTS in argument for argument in arguments) else _WORKERS
    return _run_pytest(*alone, *arguments, workers=workers, variables=variables)


def run_part(part: Part, option: str) -> bool:
    """Run a part of the release tier, with pytest's option --release or --long."""
    if part.script:
        return _run(part.script, *part.arguments, variables=part.variables)
    return run_tests([option, *part.arguments], part.variables)


def run_quick_stage(*options: str) -> bool:
    """Run the quick tests, and the linters and the type checker beside them."""
    with ThreadPoolExecutor(1) as pool:
        complaints = pool.map(_run_check, _CHECKS)
        has_passed = _run_pytest(*options, workers=_WORKERS)
        print(text := "".join(complaints), end="", flush=True)
    return has_passed and not text


def _run_check(command: str) -> str:
    """Return the output of a check that fails, and otherwise nothing."""
    program, *arguments = command.split()
    done = subprocess.run([_BIN / program, *arguments], capture_output=True, text=True, check=False)
    return f"FAILED {command}\n{done.stdout}{done.stderr}" if done.returncode else ""


def _run_quick_beside_downloads() -> bool:
    """The stage `images` repeats these preparations, and reports their failure.

    Collecting all tiers first finds release tests that a change has broken. It also compiles each test module once,
    which in a new clone every worker would do at the same time.
    """
    with ThreadPoolExecutor(3) as pool:
        pool.submit(_prepare_system)
        pool.submit(_prepare_package)
        pool.submit(_prepare_cluster, "--without-previous")
        print(complaint := _run_check(_COLLECTION), end="", flush=True)
        return not complaint and run_quick_stage("--strict-skips")


def _prepare_gate() -> bool:
    with ThreadPoolExecutor(2) as pool:
        system, package = pool.submit(_prepare_system), pool.submit(_prepare_package)
        return _prepare_cluster("--without-previous") and system.result() and package.result()


def _run_chaos_and_cluster_beside_guest() -> bool:
    """Chaos and the cluster mostly wait, so the guest is built and run in their idle time."""
    command = ("chrt", "--idle", "0", "script/test-guest", "--strict-skips", _ESP_TEST)
    with ThreadPoolExecutor(1) as pool:
        guest = pool.submit(_run, *command, variables={"WEAVE_GUEST_PACKAGE": "1"})
        chaos = run_tests([*_GATE, _CHAOS_TESTS])
        cluster = _run_pytest(*_GATE, "--exitfirst", "--durations=5", CLUSTER_TESTS, workers=0)
        return all((chaos, cluster, guest.result()))


GATE: dict[str, Stage] = {
    "quick": _run_quick_beside_downloads,
    "images": _prepare_gate,
    "hosts": lambda: run_tests(_GATE),
    "chaos-cluster-guest": _run_chaos_and_cluster_beside_guest,
}
