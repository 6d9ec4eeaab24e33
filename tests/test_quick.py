"""The selection of the quick run."""

import fnmatch
import re
from pathlib import Path

from tests import quick

TESTS = Path(__file__).parent
FILES = [str(path.relative_to(TESTS)) for path in TESTS.rglob("test_*.py")]


def test_every_pattern_matches_a_test() -> None:
    tests = [f"{file}::{name}" for file in FILES for name in re.findall(r"def (test_\w+)", (TESTS / file).read_text())]
    assert [one for one in quick.LEFT_OUT + quick.KEPT if not fnmatch.filter(FILES + tests, one)] == []


def test_every_package_keeps_a_file_of_tests() -> None:
    packages = {Path(file).parent for file in FILES if (TESTS.parent / file).with_name("__init__.py").exists()}
    assert Path("weave_py/npc") in packages
    assert packages - {Path(file).parent for file in FILES if not quick.is_left_out(file)} == set()
