"""Comparisons of equal values in templates, and operands that are refused."""

import pytest

from weave_py.runtime.template_exec import ExecutionError, render_template


def test_comparisons_of_equal_numbers_match_go() -> None:
    assert render_template("{{lt 1 1}} {{le 1 1}} {{gt 1 1}} {{ge 1 1}}", {}) == "false true false true"


@pytest.mark.parametrize("template", ["{{lt 1 2 3}}", "{{index .List true}}", '{{index .List "0"}}'])
def test_surplus_operand_and_index_that_is_no_integer_are_refused(template: str) -> None:
    with pytest.raises(ExecutionError):
        render_template(template, {"List": [1, 2]})
