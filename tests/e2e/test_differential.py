"""Real routers do the same with and without their fast paths, on fixed seeds of `script/differential`."""

import re

import pytest

from tests.test_differential import FIXED_SEEDS, run_differential


@pytest.mark.root
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seeds", [FIXED_SEEDS[:10], FIXED_SEEDS[10:]], ids=["first ten", "others"])
def test_fixed_seeds_show_no_difference(seeds):
    done = run_differential(*map(str, seeds))
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.endswith(f"{len(seeds)} scenarios, 0 with differences\n")
    counts = re.findall(r"^(\w+): 0 differ, (\d+) proven to be cached, (\d+) routed directly", done.stdout, re.M)
    assert [name for name, cached, _ in counts if int(cached)] == ["defaults", "chart", "everything"]
    assert [name for name, _, direct in counts if int(direct)] == ["everything"]
