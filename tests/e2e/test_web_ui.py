"""The web UI in a real browser, against real routers: outages, the past, the search, and the habits of the web."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from typing import NamedTuple

import pytest
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from lab import forward
from lab.net import inside, load_factor, run
from lab.router import RANGE, peer_name, wait_until
from tests.clusters import Attached, Cluster, cluster, mesh_links
from tests.rings import await_one_ring
from tests.weave_py.router.monitor.browser import AXE, browser, forwarded, needed

pytestmark = needed

DNS = ("--dns-listen-address", "127.0.0.1:5353")
HEALTHY = "3 hosts, 3 links, as seen by host1"
# Sends UDP at a rate that is exact on average, however busy the machine is. A frame has 1,000 bytes.
SENDER = """
import itertools, socket, sys, time
sock, begun = socket.socket(type=socket.SOCK_DGRAM), time.monotonic()
for count in itertools.count():
    time.sleep(max(0, begun + count / float(sys.argv[2]) - time.monotonic()))
    sock.sendto(bytes(958), (sys.argv[1], 9))
"""


class Site(NamedTuple):
    """Three hosts, each with a container, and the address of the first one's page."""

    testbed: Cluster
    containers: dict[int, Attached]
    url: str


@contextlib.contextmanager
def running(namespace, *command):
    with subprocess.Popen(inside(namespace, *command), stdout=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.kill()


@contextlib.contextmanager
def start_site():
    """The links of host2 carry traffic, and the one between host1 and host3 is idle."""
    with cluster(ipam=RANGE, dns=True, fastdp=True) as testbed, contextlib.ExitStack() as stack:
        testbed.start_all(3, *DNS)
        testbed.await_links(mesh_links(3))
        containers = {number: testbed.attach(number) for number in (1, 2, 3)}
        await_one_ring(testbed)
        for number, container in containers.items():
            testbed.routers[number].add_name(f"c{number}.weave.local", container.namespace, container.address)
        for number in (1, 3):
            ping = ("ping", "-q", "-i", "0.1", "-s", "1000", containers[2].address)
            stack.enter_context(running(containers[number].namespace, *ping))
        port = stack.enter_context(forwarded(testbed.underlay.host(1).namespace))
        yield Site(testbed, containers, f"http://127.0.0.1:{port}/ui")


@pytest.fixture(scope="module")
def site():
    with start_site() as started:
        yield started


@pytest.fixture(scope="module")
def shared_page():
    with browser() as page:
        yield page


@pytest.fixture
def page(shared_page):
    """A page that fails the test by an exception in a script."""
    shared_page.driver.get("about:blank")
    shared_page.size(1280, 800)
    shared_page.complaints()
    yield shared_page
    assert [line for line in shared_page.complaints() if "Failed to load resource" not in line] == []


def take_picture(page, name):
    """Save a screenshot, if WEAVE_TEST_SCREENSHOTS names a directory."""
    if directory := os.environ.get("WEAVE_TEST_SCREENSHOTS"):
        page.driver.save_screenshot(f"{directory}/{name}.png")


def expect(page, selector, *texts):
    page.wait(f"{selector} shows {texts}", lambda: all(text in page.text(selector) for text in texts))


def open_healthy(page, site, address=""):
    page.open(site.url + address)
    expect(page, "header", "Healthy", HEALTHY)


def list_rows(page, selector="#stage"):
    script = "return [...document.querySelectorAll(arguments[0])].map((row) => row.innerText.split('\\t'))"
    return page.run(script, f"{selector} tbody tr")


def count_problems(page):
    return page.run("return document.querySelectorAll('#side .problems > li').length")


def press_keys(page, *keys):
    ActionChains(page.driver).send_keys(*keys).perform()


def describe_focus(page):
    return page.run("const one = document.activeElement; return one.id || `${one.localName} ${one.innerText}`")


def search(page, text):
    query = page.driver.find_element(By.ID, "query")
    query.send_keys(Keys.CONTROL, "a")
    query.send_keys(text)
    page.wait("the address has the text", lambda: read_address(page).get("q") == text)


def read_address(page):
    return page.run("return Object.fromEntries(new URLSearchParams(location.hash.slice(1)))")


def show_time(page, at, place="view=links"):
    page.run("location.hash = arguments[0]", f"#{place}&at={at}")
    page.wait("that time is shown", lambda: page.run("return document.body.dataset.at") == str(at))


@contextlib.contextmanager
def outage(site, page):
    site.testbed.underlay.cut(2)
    try:
        expect(page, "#side", "the host host2")
        yield
    finally:
        site.testbed.underlay.cut(2, down=False)


# --- outages and the past ---


def test_outage_is_one_problem_of_the_failed_host_and_ends_with_it(page, site):
    open_healthy(page, site)
    with outage(site, page):
        time.sleep(5)
        assert (page.text("#verdict"), count_problems(page)) == ("1 host gone", 1)
        assert "2 broken" in page.driver.find_element(By.CSS_SELECTOR, ".picture canvas").get_attribute("aria-label")
        take_picture(page, "outage")
        page.press("Hosts")
        expect(page, "#stage", "3 hosts")
        states = {row[0]: row[1] for row in list_rows(page)}
        assert states == {"host1": "✓ well", "host2": "✕ gone", "host3": "✓ well"}
        page.press("Links")
        expect(page, "#stage", "3 links")
        assert [row[1] for row in list_rows(page)] == ["✕ broken", "✕ broken", "✓ well"]
    seconds = wait_until("it is healthy", lambda: page.text("#side h2") == "No problems", 60)
    assert seconds < 10 * load_factor()
    for _ in range(12):
        time.sleep(1)
        assert page.text("#verdict") == "Healthy", page.text("#side")
    page.press("Events")
    expect(page, "#stage", "resolved: the host host2")


def test_past_is_what_the_router_recorded_and_otherwise_no_data(page, site):
    open_healthy(page, site, "#view=links")
    moments = []
    for _ in range(2):
        page.wait("traffic is shown", lambda: sum("kB/s" in row[-1] for row in list_rows(page)) == 2)
        # The router publishes its rates, and thereby records them, every few seconds.
        time.sleep(8)
        moments.append((int(time.time()), "Healthy", HEALTHY))
        time.sleep(1)
        with outage(site, page):
            time.sleep(3)
            moments.append((int(time.time()), "1 host gone", "2 hosts, 1 link, as seen by host1"))
            show_time(page, moments[0][0])
            assert page.text("#verdict") == "Healthy", "a current outage does not reach back"
            page.press("Back to live")
        expect(page, "#side", "No problems")
    for at, verdict, facts in moments:
        show_time(page, at)
        assert (page.text("#verdict"), page.text("#facts")) == (verdict, facts)
        rows = list_rows(page)
        assert len(rows) == 3 and sum("kB/s" in row[-1] for row in rows) == (2 if verdict == "Healthy" else 0)
    take_picture(page, "past")
    show_time(page, moments[0][0] - 7200)
    assert (page.text("#verdict"), page.text("#stage")) == ("No data", "")
    assert "has no record of this time" in page.text("#side")
    take_picture(page, "no-data")


def test_pods_of_the_past_are_fetched_once(page, site):
    def list_requests():
        names = page.run("return performance.getEntriesByType('resource').map((entry) => entry.name)")
        return [name for name in names if "ui/pods/" in name]

    def shows_pods():
        show_time(page, int(time.time()), "node=host2")
        return list_requests()

    open_healthy(page, site)
    page.run("performance.setResourceTimingBufferSize(10000)")
    page.wait("the record has a report of host2, which a new mesh lacks", shows_pods)
    time.sleep(8)
    requests = list_requests()
    assert requests and len(requests) == len(set(requests))


def test_marks_rows_and_buttons_jump_to_events_and_a_step_is_a_second(page, site):
    open_healthy(page, site, "#view=events")
    with outage(site, page):
        expect(page, "#stage", "✕ connections: the host host2")
        # A row leads to at most three seconds after its event, so the outage must last that long.
        time.sleep(3)
    expect(page, "#side", "No problems")
    row = "//tr[td[2] = '\u2013' and td[1] = 'host1' and contains(td[3], '✕ connections: the host host2')]//a"
    # A new event moves each row's contents to the next element, so one script must find the link and follow it.
    page.run("document.evaluate(arguments[0], document).iterateNext().click()", row)
    page.wait("the row shows the outage", lambda: page.text("#past") and "host2" in page.text("#side"))
    # The buttons stop only at times that have passed.
    page.wait("that time has passed", lambda: page.text(".slider output") not in ("0 s ago", "1 s ago", "2 s ago"))
    at = int(read_address(page)["at"])
    page.press("Previous event")
    assert int(read_address(page)["at"]) < at
    page.press("Next event")
    assert int(read_address(page)["at"]) == at
    page.run("document.getElementById('when').focus()")
    press_keys(page, Keys.ARROW_LEFT)
    page.wait("the slider moves by a second", lambda: int(read_address(page)["at"]) == at - 1)
    page.press("Back to live")
    marks = page.driver.find_element(By.CSS_SELECTOR, ".track canvas")
    span, width = -int(page.driver.find_element(By.ID, "when").get_attribute("min")), marks.size["width"] - 16
    offset = round(width * (0.5 - (time.time() - at) / span))
    ActionChains(page.driver).move_to_element_with_offset(marks, offset, 0).click().perform()
    page.wait("the mark leads there", lambda: abs(int(read_address(page).get("at", 0)) - at) < 6)


def test_open_page_gets_the_events_of_a_host_that_was_cut_off(page, site):
    def count_cut_offs(rows):
        return sum(row[1] == "host2" and row[3].startswith("✕ connections: all peers have stopped") for row in rows)

    open_healthy(page, site, "#view=events")
    expect(page, "#stage", "started")
    before = count_cut_offs(list_rows(page))
    with outage(site, page):
        # The page polls twice meanwhile, so that a request for only the latest events would miss these.
        time.sleep(40)
    page.wait("it has caught up", lambda: count_cut_offs(list_rows(page)) == before + 1)

    def has_all_events():
        return len(list_rows(page)) == len(json.loads(site.testbed.routers[1].get("/events"))["Events"])

    page.wait("it has each event once", has_all_events)


def test_rate_returns_to_the_real_one_after_a_burst(page, site):
    def read_rate():
        found = re.search(r"To host3\n([\d.]+)\skB/s", page.text("#side"))
        return float(found[1]) if found else 0

    def send(frames_per_second):
        command = sys.executable, "-c", SENDER, site.containers[3].address, str(frames_per_second)
        return running(site.containers[1].namespace, *command)

    open_healthy(page, site, "#link=host1,host3")
    with send(23):
        with send(8):
            page.wait("the burst is shown", lambda: read_rate() >= 29)
        page.wait("the real rate is shown", lambda: 21 <= read_rate() <= 25)
        take_picture(page, "link")


# --- a router that does not answer ---


@pytest.mark.parametrize("how", ["closed", "stalled"])
def test_lost_router_gets_a_steady_notice_with_the_age_of_the_data(page, site, how):
    enter = inside(site.testbed.underlay.host(1).namespace)
    tunnel, port = forward.start(enter, 6784)
    try:
        page.open(f"http://127.0.0.1:{port}/ui")
        tunnel.send_signal(signal.SIGKILL if how == "closed" else signal.SIGSTOP)
        expect(page, "#verdict", "The router does not answer")
        search(page, "c2")
        ages = []
        for _ in range(14):
            time.sleep(0.5)
            assert page.text("#verdict") == page.driver.title == "The router does not answer"
            ages.append(int(re.match(r"Its last data is (\d+) s old", page.text("#facts"))[1]))
        assert ages == sorted(ages) and ages[-1] - ages[0] >= 5
        assert page.text("#side h2") == "Cannot search"
        take_picture(page, how)
        if how == "closed":
            tunnel.wait()
            tunnel, _ = forward.start(enter, 6784, forward.open_listener(port))
        else:
            tunnel.send_signal(signal.SIGCONT)
        expect(page, "#facts", HEALTHY)
        expect(page, "#side", "c2.weave.local.")
        page.wait("the notice is gone", lambda: page.text("#verdict") == "Healthy")
    finally:
        tunnel.kill()
        tunnel.wait()


def test_page_outlives_a_restart_of_its_router(page):
    with start_site() as site:
        open_healthy(page, site, "#node=host3")
        before = int(time.time())
        time.sleep(1)
        site.testbed.routers[1].stop()
        expect(page, "#verdict", "The router does not answer")
        site.testbed.start(1, [2, 3], *DNS)
        expect(page, "header", "Healthy", HEALTHY)
        expect(page, "#side", peer_name(3), "c3.weave.local")
        show_time(page, before)
        assert page.text("#verdict") == "No data"


# --- the search ---


def test_search_finds_what_the_page_shows(page, site):
    run(*inside(site.testbed.underlay.host(3).namespace, "sysctl", "-w", "net.ipv4.ip_forward=1"))
    own = site.testbed.routers[3].weave("expose").split()[0]
    open_healthy(page, site, "#view=nodes")
    expect(page, "#stage", own)
    container = site.containers[2]
    for text, result in {
        own: f"host3 {own}\nHost host3",
        f"{own}/12": f"host3 {own}\nHost host3",
        site.testbed.address(2): f"host2 {site.testbed.address(2)}\nHost host2",
        f"{site.testbed.address(3)}:6783": f"host3 {site.testbed.address(3)}\nHost host3",
        "c2.weave.local.": f"c2.weave.local. {container.address}\nName on host2",
        container.namespace[:12]: "Container on",
        peer_name(3): "host3\nHost host3",
    }.items():
        search(page, text)
        page.wait(f"{text} is found", lambda result=result: result in page.text("#side li").replace("\n\n", "\n"))
    page.press("Close")
    with outage(site, page):
        search(page, container.address)
        expect(page, "#side", "Container on host2, which cannot be reached")
        search(page, "nobody")
        expect(page, "#side", "Nothing found", "It may be on a host that cannot be reached", "host2")


def test_container_that_comes_and_goes_is_shown_in_the_open_details(page, site):
    open_healthy(page, site, "#node=host3")
    expect(page, "#side", "c3.weave.local")
    container = site.testbed.attach(3, container=4)
    site.testbed.routers[3].add_name("new.weave.local", container.namespace, container.address)
    expect(page, "#side", f"{container.address}\tnew.weave.local")
    site.testbed.routers[3].weave("detach", container.namespace)
    page.wait("it is gone", lambda: "new.weave.local" not in page.text("#side"))


# --- the habits of the web ---


def test_address_holds_view_selection_and_time_and_back_works(page, site):
    open_healthy(page, site)
    # In a new mesh, the record of two seconds ago may not have host3 yet.
    time.sleep(4)
    page.press("Hosts")
    page.press("host3")
    page.wait("the details have taken the focus", lambda: describe_focus(page) == "h2 host3")
    page.run("document.getElementById('when').focus()")
    press_keys(page, Keys.ARROW_LEFT, Keys.ARROW_LEFT)
    expect(page, "#past", "as it was recorded")
    time.sleep(0.5)
    address = read_address(page)
    assert address.keys() == {"view", "node", "at"} and address["node"] == peer_name(3)
    page.driver.refresh()
    expect(page, "#side h2", "host3")
    assert page.text("[aria-current=page]") == "Hosts" and page.text("#past") and read_address(page) == address
    page.driver.back()
    page.wait("the present is shown", lambda: page.run("return document.getElementById('past').hidden"))
    assert page.text("#side h2") == "host3"
    page.driver.back()
    expect(page, "#side h2", "No problems")
    page.driver.back()
    expect(page, "[aria-current=page]", "Map")
    page.run("location.hash = '#node=nobody&view=toString&at=x'")
    expect(page, "#side", "Not in the mesh")


def test_eight_tabs_are_live_and_can_search(page, site):
    first = page.driver.current_window_handle
    try:
        open_healthy(page, site)
        for _ in range(7):
            page.driver.switch_to.new_window("window")
            open_healthy(page, site)
        for handle in (page.driver.current_window_handle, first):
            page.driver.switch_to.window(handle)
            search(page, "c3")
            expect(page, "#side", "Name on host3")
            assert page.text("#verdict") == "Healthy"
    finally:
        for handle in set(page.driver.window_handles) - {first}:
            page.driver.switch_to.window(handle)
            page.driver.close()
        page.driver.switch_to.window(first)


def test_keyboard_opens_and_closes_details_and_never_loses_the_focus(page, site):
    def await_focus(description):
        page.wait(f"the focus is on {description}", lambda: describe_focus(page) == description)

    open_healthy(page, site, "#view=nodes")
    page.run("document.querySelector('#stage tbody tr:nth-child(2) a').focus()")
    before = page.text("#stage")
    site.testbed.attach(2, container=5)
    page.wait("the table is updated", lambda: page.text("#stage") != before)
    await_focus("a host2")
    for closing in ([Keys.ESCAPE], [Keys.SHIFT + Keys.TAB, Keys.ENTER]):
        press_keys(page, Keys.ENTER)
        await_focus("h2 host2")
        for keys in closing:
            page.driver.switch_to.active_element.send_keys(keys)
        await_focus("a host2")
        assert page.text("#side h2") == "No problems"
    search(page, "c3")
    press_keys(page, Keys.ENTER)
    await_focus("h2 host3")
    page.press("Previous event")
    expect(page, "#past", "Back to live")
    page.driver.find_element(By.ID, "now").send_keys(Keys.ENTER)
    await_focus("when")
    assert not AXE.exists() or page.violations() == []


def test_phone_shows_results_details_and_the_banner_and_keeps_its_scroll_position(page, site):
    def is_on_screen(selector):
        script = """const box = document.querySelector(arguments[0])?.getBoundingClientRect();
            return Boolean(box) && Boolean(document.elementFromPoint(box.x + 5, box.y + 5)?.closest(arguments[0]))"""
        return page.run(script, selector)

    page.size(390, 720, mobile=True)
    open_healthy(page, site)
    take_picture(page, "phone-map")
    search(page, "c2")
    page.wait("the result is on the screen", lambda: is_on_screen("#side li"))
    take_picture(page, "phone-search")
    page.press("Close")
    page.press("Links")
    page.press("host1 \u2013 host3")
    page.wait("the details are on the screen", lambda: page.text("#side h2") == "Link" and is_on_screen("#side h2"))
    take_picture(page, "phone-link")
    page.press("Close")
    # Closing returns the focus to the first column, which scrolls there.
    page.wait("the details are closed", lambda: page.run("return document.body.dataset.details") == "no")
    page.run("document.querySelector('#stage .scroll').scrollLeft = 150")
    with outage(site, page):
        expect(page, "#stage", "broken")
        assert page.run("return document.querySelector('#stage .scroll').scrollLeft") == 150
        page.driver.find_element(By.ID, "when").send_keys(Keys.ARROW_LEFT)
        page.wait("the banner is beside the slider", lambda: is_on_screen("#past") and is_on_screen(".track"))
        take_picture(page, "phone-past")
    assert page.run("return document.documentElement.scrollWidth") == 390


# --- other meshes ---

# Records the circles and texts of the map's last drawing.
RECORD_DRAWING = """
const context = CanvasRenderingContext2D.prototype, { arc, fillText, clearRect } = context;
const isMap = (ctx) => ctx.canvas.role === "img";
context.clearRect = function (...values) { if (isMap(this)) window.drawn = { rings: [], labels: {} }; clearRect.apply(this, values); };
context.arc = function (x, y, radius, ...rest) { if (isMap(this) && x) drawn.rings.push([x, y, radius]); arc.call(this, x, y, radius, ...rest); };
context.fillText = function (text, x, y) { if (isMap(this)) drawn.labels[text] = [x, y, this.measureText(text).width]; fillText.call(this, text, x, y); };
"""  # noqa: E501


def test_every_kind_of_link_and_a_long_name_are_shown_among_twelve_hosts(page):
    long_name = "a-host-with-a-very-long-name.eu-central-1.compute.internal"
    with cluster(ipam=RANGE, fastdp=True) as testbed:
        testbed.underlay.block(1, 2)
        testbed.underlay.block_fastdp(3)
        for other in range(1, 12):
            testbed.underlay.block(12, other)
        testbed.start(1, [])
        for number in range(2, 13):
            testbed.start(number, [1], *(["--nickname", long_name] if number == 4 else []), wait=False)
        with forwarded(testbed.underlay.host(1).namespace) as port:
            page.open(f"http://127.0.0.1:{port}/ui#view=links")
            expect(page, "#facts", "12 hosts, 66 links")
            expect(page, "#stage", "\tfastdp", "\tsleeve", "over TCP", "relayed via", long_name)
            page.press("Map")
            expect(page, ".legend", "sleeve, in user space", "fastdp, in the kernel")
            list_places = "return [...document.querySelectorAll('#side .choices')].map((one) => one.innerText.trim())"
            places = ["host12", "host1 \u2013 host2"]
            page.wait("each cause is one problem", lambda: page.run(list_places)[:2] == places)
            take_picture(page, "twelve")
            page.run(RECORD_DRAWING)
            for width, height in ((1280, 800), (390, 720)):
                page.size(width, height, mobile=width < 600)
                for name in ("host1", "host5", "host8", "host11", long_name):
                    page.run("location.hash = arguments[0]", f"#node={name}")
                    expect(page, "#side h2", name)
                    drawn = page.run("return drawn")
                    x, y, radius = max(drawn["rings"], key=lambda ring: ring[2])
                    left, middle, length = drawn["labels"][name if len(name) < 24 else f"{name[:23]}…"]
                    across, down = max(left - x, 0, x - left - length), max(abs(middle - y) - 7, 0)
                    assert (across**2 + down**2) ** 0.5 > radius + 1.5, f"the ring of {name} covers its label"
                    assert left >= 0 and left + length <= width
                assert page.run("return document.documentElement.scrollWidth") == width
                page.run("document.querySelector('.picture').scrollIntoView()")
                take_picture(page, f"long-name-{width}")


def test_page_lists_each_route_with_its_state_and_reason(page):
    with start_site() as site:
        gateway = site.testbed.routers[2]
        run(*inside(gateway.host.namespace, "sysctl", "-w", "net.ipv4.ip_forward=1"))
        gateway.weave("expose")
        gateway.weave("route", "offer", "192.168.50.0/24")
        page.open(site.url)
        expect(page, "nav", "Routes")
        page.open(f"{site.url}#view=routes")
        expect(page, "#stage", "as host1 uses them")
        assert list_rows(page) == [["192.168.50.0/24", "host2", "not used", "it is not within --accept-routes"]]
