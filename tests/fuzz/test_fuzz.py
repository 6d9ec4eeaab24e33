"""The coverage-guided fuzzers, for seconds and for five minutes."""

import importlib.util
import os
import shutil
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from tests.fuzz.target import Target
from tests.sleeve.nodes import NO_CORE
from tests.steps import TooManyStepsError

ROOT = Path(__file__).parents[2]
NO_ATHERIS = pytest.mark.skipif(
    importlib.util.find_spec("atheris") is None, reason="no atheris for this Python: Python 3.14, x86-64"
)


@pytest.mark.release
@NO_ATHERIS
@pytest.mark.parametrize(
    "flag",
    [
        "-runs=200",
        pytest.param("-max_total_time=300", marks=[pytest.mark.release, pytest.mark.timeout(600)]),
    ],
)
def test_c_extension_and_python_agree_on_fuzzed_input(flag: str, tmp_path: Path) -> None:
    pytest.importorskip("sleeve._sleeve", reason=NO_CORE)
    corpus = tmp_path / "seeds"
    corpus.mkdir()
    for number in range(8):
        (corpus / str(number)).write_bytes(Random(number).randbytes(3000))
    command = [sys.executable, "-m", "tests.fuzz.fuzz_core", flag, "-max_len=8192", "-rss_limit_mb=2048"]
    command += [f"-artifact_prefix={tmp_path}/", str(corpus)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=500, check=False, cwd=ROOT)
    assert done.returncode == 0, done.stderr[-3000:]


@pytest.mark.release
@NO_ATHERIS
@pytest.mark.timeout(1500)
@pytest.mark.parametrize("flag", ["-runs=5000", "-max_total_time=300"])
def test_parsers_raise_only_their_own_errors_and_have_linear_cost(flag: str, tmp_path: Path) -> None:
    """libFuzzer limits the time of each input. Instrumenting the modules beforehand takes minutes on a busy machine."""
    command = [sys.executable, "-m", "tests.fuzz.fuzz_bytes", flag, "-timeout=60", f"-artifact_prefix={tmp_path}/"]
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT, env=environment)
    assert done.returncode == 0, done.stderr[-3000:]


def test_target_with_quadratic_cost_is_a_finding() -> None:
    assert Target(lambda data: [byte + 1 for byte in data]).run(bytes(4000)) < 1
    with pytest.raises(TooManyStepsError):
        Target(lambda data: [one + other for one in data for other in data]).run(bytes(4000))


@pytest.fixture(scope="module")
def core_target(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build sleeve's C code with libFuzzer and the sanitizers."""
    if shutil.which("clang") is None:
        pytest.skip("no libFuzzer: apt-get install clang libclang-rt-14-dev")
    executable = tmp_path_factory.mktemp("target") / "core_fuzz"
    sources = sorted(str(path) for path in (ROOT / "sleeve" / "core").glob("*.c"))
    command = ["clang", "-g", "-O1", "-D_GNU_SOURCE", "-fsanitize=fuzzer,address,undefined"]
    command += ["-fno-sanitize-recover=undefined", *sources, str(ROOT / "tests" / "fuzz" / "core_fuzz.c")]
    done = subprocess.run(
        [*command, "-lsodium", "-pthread", "-o", str(executable)],
        capture_output=True, text=True, timeout=300, check=False,
    )  # fmt: skip
    if done.returncode and "cannot find" in done.stderr:
        pytest.skip("no libFuzzer: apt-get install clang libclang-rt-14-dev")
    assert done.returncode == 0, done.stderr[-2000:]
    return executable


@pytest.mark.release
@pytest.mark.parametrize("variables", [(), ("FUZZ_AEGIS=1",)], ids=["secretbox", "aegis"])
@pytest.mark.parametrize(
    "flag",
    [
        "-runs=1500",
        pytest.param("-max_total_time=300", marks=[pytest.mark.release, pytest.mark.timeout(600)]),
    ],
)
def test_c_extension_loses_and_changes_no_frame(core_target: Path, flag: str, variables, tmp_path: Path) -> None:
    corpus = tmp_path / "seeds"
    corpus.mkdir()
    for number in range(20):
        (corpus / str(number)).write_bytes(Random(number).randbytes(300))
    command = ["env", *variables, str(core_target), flag, "-max_len=4000", "-len_control=0", "-rss_limit_mb=2048"]
    command += [f"-artifact_prefix={tmp_path}/", str(corpus)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=500, check=False, cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
