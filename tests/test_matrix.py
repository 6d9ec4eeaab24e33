"""The rows of `script/test-matrix` name tests that exist. The matrix runs rarely, so a rename would go unnoticed."""

import ast
from pathlib import Path

import pytest

from tests.matrix.__main__ import ROWS

ROOT = Path(__file__).parents[1]
TARGETS = sorted({word for row in ROWS for word in (*row.tests, *row.script) if "/" in word})


def list_test_functions(path: Path) -> set[str]:
    """Return the names of the test functions in a file, or in the test files below a directory."""
    files = path.rglob("test_*.py") if path.is_dir() else [path]
    nodes = (node for file in files for node in ast.parse(file.read_text()).body)
    functions = (node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))
    return {name for name in functions if name.startswith("test_")}


@pytest.mark.parametrize("target", TARGETS)
def test_matrix_row_names_an_existing_file_and_function(target: str) -> None:
    name, _, function = target.partition("::")
    assert (ROOT / name).exists(), f"update {name} in tests/matrix/__main__.py"
    if name.startswith("tests/"):
        functions = list_test_functions(ROOT / name)
        assert function in functions if function else functions, f"update {target} in tests/matrix/__main__.py"
