"""The page in a real browser: the picture, what breaks, search, slider, keyboard, colours, accessibility."""

import asyncio
import socket
import threading
import zlib
from collections.abc import Iterator
from typing import Any

import pytest
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from tests.clusters import cluster, mesh_links
from tests.weave_py.monitor.browser import AXE, Page, browser, forwarded, needed
from tests.weave_py.monitor.made_up import MadeUp, serve

pytestmark = needed


class Served:
    """A made-up mesh whose server runs in a thread. `do` changes it there, and tells the page."""

    def __init__(self, count: int, **troubles: int) -> None:
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        self.mesh: MadeUp
        self.address = str(self._in_loop(self._start(count, troubles)))

    def _in_loop(self, work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(60)

    async def _start(self, count: int, troubles: dict[str, int]) -> str:
        self.mesh = MadeUp(count, **troubles)
        self._server = await serve(self.mesh, "127.0.0.1:0")
        port = self._server._listeners[0].sockets[0].getsockname()[1]
        return f"http://127.0.0.1:{port}/ui"

    def do(self, change: Any, *arguments: Any) -> None:
        async def work() -> None:
            change(*arguments)
            self.mesh.notify()

        self._in_loop(work())

    def stop(self) -> None:
        self._in_loop(self._server.cleanup())
        self.loop.call_soon_threadsafe(self.loop.stop)


@pytest.fixture(scope="module")
def page() -> Iterator[Page]:
    with browser() as made:
        yield made


@pytest.fixture
def served() -> Iterator[Served]:
    made = Served(12, poor=2, ill=1)
    yield made
    made.stop()


def test_a_link_breaks(page: Page, served: Served) -> None:
    page.open(served.address)
    assert page.text("#verdict") == "2 links poor, 1 node with findings"
    assert page.text("#facts") == "12 nodes, 66 links, as node1 sees them"
    one, other = served.mesh.peers[3], served.mesh.peers[8]
    served.do(served.mesh.break_link, one, other)
    page.wait("the page sees it", lambda: "1 link broken" in page.text("#verdict"))
    page.press("node4 \u2013 node9")
    assert "no connection: i/o timeout" in page.text("#side")
    served.do(served.mesh.mend_link, one, other)
    page.wait("the page sees that it is mended", lambda: "broken" not in page.text("#verdict"))
    assert page.complaints() == []


def test_the_picture_by_mouse_and_keys(page: Page, served: Served) -> None:
    page.open(served.address)
    canvas = page.driver.find_element(By.CSS_SELECTOR, ".picture canvas")
    assert "12 nodes on a circle and 66 links" in str(canvas.get_attribute("aria-label"))
    # node1 is at the top.
    page.run("arguments[0].focus()", canvas)
    canvas.send_keys(Keys.ARROW_RIGHT)
    page.wait("the first node is chosen", lambda: page.text("#side h2") == "node1")
    canvas.send_keys(Keys.ARROW_RIGHT)
    page.wait("the next one", lambda: page.text("#side h2") == "node2")
    page.wait("its pods are there", lambda: "10.32.1.1" in page.text("#side"))
    canvas.send_keys(Keys.ENTER)
    assert page.run("return document.activeElement.closest('#side') !== null")
    canvas.send_keys(Keys.ESCAPE)
    page.wait("none any more", lambda: page.text("#side h2") == "Needs a look")
    # Offsets are from the middle; the circle ends 36 pixels below the edge.
    up = 36 - int(str(canvas.get_attribute("clientHeight"))) // 2
    ActionChains(page.driver).move_to_element_with_offset(canvas, 0, up).click().perform()
    page.wait("a click on the top chooses node1", lambda: page.text("#side h2") == "node1")


def test_search(page: Page, served: Served) -> None:
    page.open(served.address)
    query = page.driver.find_element(By.ID, "query")
    query.send_keys("10.32.5.3")
    page.wait("the pod is found", lambda: "Pod on node6" in page.text("#side"))
    assert "Packets from here: node1 → node6" in page.text("#side")
    query.clear()
    query.send_keys("web")
    page.wait("names are found", lambda: "3 found" in page.text("#side"))
    query.clear()
    query.send_keys("nobody")
    page.wait("nothing", lambda: "Nothing found" in page.text("#side"))


def test_the_slider_shows_the_mesh_as_it_was(page: Page, served: Served) -> None:
    page.open(served.address)
    assert "2 links poor" in page.text("#verdict")
    page.wait("events are there", lambda: page.run("return document.querySelector('.track canvas').width > 0"))
    page.run("document.getElementById('when').focus()")
    ActionChains(page.driver).send_keys(Keys.HOME).perform()
    page.wait("a day ago no link was poor", lambda: "poor" not in page.text("#verdict"))
    assert "as it was on" in page.text("#past")
    page.press("Back to now")
    page.wait("now", lambda: "2 links poor" in page.text("#verdict"))
    assert page.run("return document.getElementById('past').hidden")


def test_tables_and_colours(page: Page, served: Served) -> None:
    page.open(served.address)
    for view, words in {
        "Nodes": ("12 nodes", "6.1.0-28-amd64"),
        "Links": ("66 links", "no fastdp"),
        "Addresses": ("Owners of 10.32.0.0/12", "node12"),
        "Events": ("What happened", "path changed: in user space"),
        "Refused": ("No network policy is in force",),
    }.items():
        page.press(view)
        page.wait(f"{view} are shown", lambda words=words: all(word in page.text("#stage") for word in words))
    grounds = []
    for scheme in ("light", "dark"):
        page.colours(scheme)
        grounds.append(page.run("return getComputedStyle(document.body).backgroundColor"))
    page.colours("light")
    assert grounds == ["rgb(255, 255, 255)", "rgb(18, 22, 29)"]
    assert page.complaints() == []


def test_what_network_policy_refused(page: Page, served: Served) -> None:
    ends = {"sourceName": "blog/front", "source": "10.32.2.1", "destinationName": "shop/db", "destination": "10.32.1.3"}
    why = {"protocol": "TCP 5432", "direction": "ingress", "policies": "shop/only-shop"}
    served.mesh.refused = [{"time": "2026-12-22T10:00:00Z", **ends, **why}]
    served.do(lambda: served.mesh.parts[served.mesh.ourself].update(policy=("ready", "", 0)))
    page.open(served.address)
    page.press("Refused")
    for words in ("blog/front (10.32.2.1)", "shop/db (10.32.1.3)", "TCP 5432", "shop/only-shop"):
        page.wait(words, lambda words=words: words in page.text("#stage"))


def test_text_of_users_stays_text(page: Page, served: Served) -> None:
    mean = "<img src=x onerror=document.title='taken'>"

    def rename() -> None:
        served.mesh.nicknames[served.mesh.peers[2]] = mean
        served.mesh.parts[served.mesh.peers[2]]["finding:2"] = ("error", mean, mean, mean, mean)

    page.open(served.address)
    served.do(rename)
    page.wait("the name is shown as it is", lambda: mean in page.text("#side"))
    for view in ("Nodes", "Links", "Addresses", "Events"):
        page.press(view)
        page.wait("it is shown", lambda: page.text("#stage"))
    assert page.run("return document.querySelectorAll('img').length") == 0
    assert page.complaints() == []


@pytest.mark.skipif(not AXE.exists(), reason="needs axe-core: script/bootstrap --dev fetches it where there is npm")
@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_accessibility(page: Page, served: Served, scheme: str) -> None:
    page.colours(scheme)
    page.open(served.address)
    found = {}
    for view in ("Map", "Nodes", "Links", "Addresses", "Events", "Refused"):
        page.press(view)
        found[view] = page.violations()
    page.press("Map")
    page.driver.find_element(By.ID, "query").send_keys("node3")
    page.wait("it is found", lambda: "Packets" in page.text("#side"))
    found["search"] = page.violations()
    page.colours("light")
    assert not any(found.values()), found


def first_message(address: str, nodes: int = 300) -> int:
    """Bytes on the wire until the whole mesh is there: the browser counts none of a stream that goes on."""
    host, _, port = address.removeprefix("http://").partition("/")[0].partition(":")
    with socket.create_connection((host, int(port)), 60) as client:
        client.sendall(f"GET /ui/live HTTP/1.1\r\nHost: {host}\r\nAccept-Encoding: gzip\r\n\r\n".encode())
        received = b""
        while b"\r\n\r\n" not in received:
            received += client.recv(1 << 16)
        unpacked, text, count = zlib.decompressobj(wbits=31), b"", len(received)
        text += unpacked.decompress(received.partition(b"\r\n\r\n")[2])
        while not text.endswith(b"\n\n"):
            part = client.recv(1 << 16)
            text, count = text + unpacked.decompress(part), count + len(part)
    assert text.count(b'"ways":"') == nodes
    return count


def test_a_large_mesh_is_small_on_the_wire(page: Page) -> None:
    served = Served(300, poor=30, broken=5)
    try:
        page.received()
        page.open(served.address)
        assert page.text("#facts") == "300 nodes, 44,850 links, as node1 sees them"
        files, mesh = page.received(), first_message(served.address)
        assert files > 10_000
        assert mesh > 30_000
        assert files + mesh < 300_000
    finally:
        served.stop()


def test_a_running_router_serves_it(page: Page) -> None:
    """Through a forwarded port, as from another machine; by the HTTP API, and by the address that only reads."""
    with cluster(ipam="10.32.0.0/12") as made:
        made.start(1, [2], "--status-addr", "127.0.0.1:6782")
        made.start(2, [1])
        made.await_links(mesh_links(2))
        for port in (6784, 6782):
            with forwarded(made.underlay.host(1).namespace, port) as here:
                page.open(f"http://127.0.0.1:{here}/ui")
                page.wait("both are there", lambda: page.text("#facts").startswith("2 nodes, 1 link"))
                if port == 6782:
                    made.routers[2].stop()
                    page.wait("host 2 went", lambda: page.text("#facts").startswith("1 node,"))
                # The page that was open before misses its router.
                assert [line for line in page.complaints() if f":{here}/" in line] == []
