"""The web UI's service map in a real browser."""

import time
from collections.abc import Iterator
from typing import Any

import pytest
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.support.select import Select

from tests.weave_py.policy.flows.samples import UDP, make_page, make_record
from tests.weave_py.router.monitor.browser import AXE, Page, browser, needed
from tests.weave_py.router.monitor.served import Served
from weave_py.policy.flows.records import ALIAS, EndpointKind, FlowEndpoint
from weave_py.router.monitor import routes

# The router shows flows only to root.
pytestmark = [pytest.mark.release, needed, pytest.mark.root]
MARKUP = "<img src=x onerror=document.title='taken'>"


def make_flows() -> list[Any]:
    allowed = {"at": time.time() - 12, "count": 1234, "rule": "no policy"}
    denied = {**allowed, "count": 3, "denied": True, "rule": "ingress: isolated by shop/learned-db"}
    return [
        make_record("198.51.100.7", "shop/front", 443, **allowed),
        make_record("shop/front", "shop/api", 8080, **allowed),
        make_record("shop/front", "shop/search", 9200, **allowed),
        make_record("shop/api", "shop/db", 5432, **{**allowed, "rule": "ingress: shop/learned-db#0"}),
        make_record("shop/db", "shop/db", 5432, **allowed),
        make_record("shop/api", "203.0.113.9", 443, dns_names=("api.example.com",), **allowed),
        *(make_record(f"shop/{name}", "kube-system/coredns", 53, protocol=UDP, **allowed) for name in ("front", "api")),
        make_record("shop/search", "shop/front", 443, audit_rule="ingress: isolated by shop/learned-front", **allowed),
        make_record("ops/intruder", "shop/db", 5432, **denied),
        make_record(f"blog/{MARKUP}", "blog/db", **{**denied, "rule": MARKUP}),
    ]


def serve_flows(records: list[Any]) -> Served:
    """Serve the control API of a mesh in which node1 has these flows, and node2 runs an earlier release."""

    async def query(name: object, kind: str, arguments: object) -> tuple[object, float]:
        return make_page("node1", records) if kind == "flows" else [], 0.0

    def add_flows() -> None:
        served.mesh.query = query
        for name, policy in zip(served.mesh.peers, [("ready", "", 0, 1), ("ready", "", 0)], strict=True):
            served.mesh.parts[name]["policy"] = policy

    add_routes = routes.add_routes
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(routes, "add_routes", lambda table, mesh, read_only: add_routes(table, mesh, read_only=False))
        served = Served(2)
    served.do(add_flows)
    return served


@pytest.fixture(scope="module")
def page() -> Iterator[Page]:
    with browser() as made:
        yield made


def open_map(page: Page, served: Served, expected: str) -> None:
    page.open(served.address)
    page.press("Services")
    page.wait(expected, lambda: expected in page.text("main"))


def find_item(page: Page, label: str) -> Any:
    return page.driver.find_element(By.XPATH, f'//*[@role="button"][*[local-name()="title"]="{label}"]')


def test_map_marks_denied_flows_shows_rules_on_a_click_and_keeps_text_as_text(page: Page) -> None:
    served = serve_flows(make_flows())
    try:
        open_map(page, served, "11 flows between 10 endpoints")
        assert "Flows of node2 are missing: it runs an earlier release" in page.text("#side")
        assert page.run("return ['denied', 'audited'].map((c) => document.querySelectorAll(`g.${c}`).length)") == [2, 1]
        find_item(page, "ops/intruder → shop/db: denied").find_element(By.TAG_NAME, "text").click()
        page.wait("the rule", lambda: "Rule: ingress: isolated by shop/learned-db" in page.text("#side"))
        find_item(page, "shop/api").send_keys(Keys.ENTER)
        page.wait("its flows", lambda: "shop/api → api.example.com (203.0.113.9)" in page.text("#side"))
        assert not AXE.exists() or page.violations() == []
        Select(page.driver.find_element(By.ID, "namespace")).select_by_value("blog")
        page.wait("one namespace", lambda: "1 flow between 2 endpoints" in page.text("#side"))
        page.press(f"blog/{MARKUP} → blog/db")
        page.wait("the rule as text", lambda: f"Rule: {MARKUP}" in page.text("#side"))
        assert page.run("return document.querySelectorAll('img').length") == 0
        assert page.complaints() == []
    finally:
        served.stop()


def test_large_map_keeps_denied_flows_and_says_what_it_leaves_out(page: Page) -> None:
    records = [make_record(f"shop/w{n}", f"shop/w{(n * step + 1) % 300}") for n in range(300) for step in (1, 7, 11)]
    served = serve_flows([*records, make_record("zoo/intruder", "zoo/db", denied=True)])
    try:
        open_map(page, served, "242 further endpoints did not fit")
        assert find_item(page, "zoo/intruder → zoo/db: denied")
    finally:
        served.stop()


def test_status_port_explains_why_it_has_no_map(page: Page) -> None:
    served = Served(2)
    try:
        open_map(page, served, "This port shows no flows")
        page.complaints()
    finally:
        served.stop()


def test_joined_cluster_has_one_box_for_both_aliases(page: Page) -> None:
    aliases = ("248.16.0.0/12", "fd48::/108")
    ends = [FlowEndpoint(EndpointKind.CLUSTER, name="east", labels=((ALIAS, alias),)) for alias in aliases]
    served = serve_flows(
        [make_record(ends[0], "shop/db", at=time.time()), make_record("shop/api", ends[1], at=time.time())]
    )
    try:
        page.open(served.address)
        page.press("Services")
        page.wait("the flows are there", lambda: "2 flows between 3 endpoints" in page.text("#side"))
        texts = page.run("return [...document.querySelectorAll('.box.other text')].map((text) => text.textContent)")
        assert texts == ["east", "cluster"]
    finally:
        served.stop()
