"""The declarations of problems, and their page."""

import re
from collections import Counter

from script.generate_reference import format_problem_reference, list_problem_types


def test_codes_are_unique_and_in_kebab_case():
    counts = Counter(problem.code for problem in list_problem_types())
    assert [code for code, count in counts.items() if count > 1] == []
    assert [code for code in counts if not re.fullmatch(r"[a-z0-9]+(-[a-z0-9]+)*", code)] == []


def test_page_lists_single_declarations_and_those_in_tables():
    page = format_problem_reference()
    assert "| `old-kernel` | error | the kernel is" in page
    assert "| `password-mismatch` | error | no connection to …: … | the passwords differ" in page
