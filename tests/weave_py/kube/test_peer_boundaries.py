"""What remains of a Node after it is trimmed."""

import pytest

from weave_py.kubernetes.peers import runs_router, trim_node


@pytest.mark.parametrize(("system", "expected"), [("linux", True), ("windows", False)])
def test_trimmed_node_still_shows_whether_it_runs_a_router(system: str, expected: bool) -> None:
    assert runs_router(trim_node({"metadata": {"name": "n1", "labels": {"kubernetes.io/os": system}}})) == expected
