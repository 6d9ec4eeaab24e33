"""Fixed seeds of script/chaos end without a violation. Its time limits need the whole machine."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.test_chaos import RUNS, list_arguments, run_chaos

pytestmark = pytest.mark.root
COMMON_FAULTS = "kill,replace,reboot,cut-link,cut-vxlan,flush-rules,interface-down,isolate-host"


def assert_every_step_passed(done):
    steps = done.args[done.args.index("--steps") + 1]
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(rf"^{steps} steps, \d+ faults, 0 steps not run, 0 violations$", done.stdout, re.M), done.stdout


@pytest.mark.gate
def test_common_faults_end_without_a_violation():
    options = "--seed 5 --topology full --no-password --data-paths fastdp"
    assert_every_step_passed(run_chaos(*list_arguments(options, COMMON_FAULTS)))


def test_sparse_mesh_ends_without_a_violation():
    options = "--seed 2 --topology sparse --hosts 7 --password --data-paths mixed --steps 7 --longest 12"
    assert_every_step_passed(run_chaos(*options.split()))


@pytest.mark.timeout(1500)
def test_every_kind_of_fault_ends_without_a_violation():
    # The runs wait more than they compute, but all at once would starve on two cores.
    with ThreadPoolExecutor(2) as threads:
        runs = list(threads.map(lambda run: run_chaos(*list_arguments(*run)), RUNS.items()))
    for done in runs:
        assert_every_step_passed(done)
    assert re.search("^direct routing carried [1-9]", runs[1].stdout, re.MULTILINE), runs[1].stdout
