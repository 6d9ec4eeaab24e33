"""The manual's example policies pass the strict parser of `weave npc try`, and do what their pages say."""

import re
from pathlib import Path
from typing import Any

import pytest

from tests.weave_py.policy.test_explain import explain_lines, shop
from weave_py.policy.flows.policy_file import read_policy_file

PAGES = Path(__file__).parents[1] / "docs/policy"


def load_examples(page: str) -> list[dict[str, Any]]:
    documents = re.findall(r"(?s)```yaml\n(apiVersion:.*?)```", (PAGES / page).read_text())
    return read_policy_file("---\n".join(documents).encode(), page, "default").policies


@pytest.mark.parametrize(
    ("page", "names"),
    [
        ("network-policy.md", ["db"]),
        ("cluster-policy.md", ["guardrails"]),
        ("nodes.md", ["workers"]),
        ("egress-by-name.md", ["payments"]),
    ],
)
def test_example_policies_are_valid(page: str, names: list[str]) -> None:
    assert [policy["metadata"]["name"] for policy in load_examples(page)] == names


def test_default_deny_example_is_valid() -> None:
    example = (PAGES.parents[1] / "examples/default-deny.yaml").read_bytes()
    assert len(read_policy_file(example, "default-deny.yaml", "default").policies) == 1


@pytest.mark.parametrize(
    ("source", "destination", "port", "verdict"),
    [
        ("shop/front", "shop/db", "5432", "allow"),
        ("shop/front", "shop/db", "80", "deny"),
        ("blog/front", "shop/db", "5432", "deny"),
        ("shop/db", "shop/front", "80", "deny"),
    ],
)
def test_example_isolates_the_database(source: str, destination: str, port: str, verdict: str) -> None:
    model = shop(*load_examples("network-policy.md"))
    assert explain_lines(model, source, destination, port)[0].startswith(f"{verdict}:")


def test_denial_is_explained_as_shown() -> None:
    lines = explain_lines(shop(*load_examples("network-policy.md")), "shop/cart", "shop/db", "5432")
    assert "".join(f"    {line}\n" for line in lines) in (PAGES / "network-policy.md").read_text()
