"""The ports that a query may have, and what a denial names as its reason and its remedy."""

import pytest

from tests.weave_py.npc.test_explain import app, explain, explain_lines, ingress, shop
from weave_py.npc.explain.query import QueryError


@pytest.mark.parametrize(("valid", "invalid"), [("1", "0"), ("65535", "65536")])
def test_query_takes_ports_from_1_to_65535(valid: str, invalid: str) -> None:
    assert explain_lines(shop(), "shop/cart", "shop/db", valid)[0].endswith(f" {valid}/TCP")
    with pytest.raises(QueryError, match="not a valid port"):
        explain(shop(), "shop/cart", "shop/db", invalid)


def test_denial_does_not_blame_a_port_that_matches() -> None:
    model = shop(ingress("p", app("db"), {"from": [{"podSelector": app("ops")}], "ports": [{"port": 80}]}))
    lines = explain_lines(model, "shop/cart", "shop/db", "80")
    assert lines[0].startswith("deny") and not any("port:" in line for line in lines)


def test_denial_by_invalid_policies_only_has_no_proposal() -> None:
    model = shop(ingress("bad", app("db"), {"ports": [{"protocol": "GRE"}]}))
    query = model, "shop/cart", "shop/db", "80"
    assert explain_lines(*query, proposals=True) == explain_lines(*query)
