"""Takes screenshots of the web UI with synthetic meshes of several sizes, and measures its cost in the browser.

script/screenshots [DIRECTORY]
"""

import sys
import time
from pathlib import Path

from tests.weave_py.monitor.browser import Page, browser
from tests.weave_py.monitor.served import Served, first_message

SIZES = {3: {}, 30: {"poor": 3, "broken": 1, "ill": 1}, 300: {"poor": 30, "broken": 7, "ill": 12}}
VARIANTS = {
    "light": (1280, 800, "light", ("Map", "Nodes", "Links", "Addresses", "Events")),
    "dark": (1280, 800, "dark", ("Map", "Addresses")),
    "phone": (390, 844, "light", ("Map", "Links")),
}
_UPDATES = 10
_REST_S = 5


def busy(page: Page) -> float:
    """Milliseconds of the processor that the page's tasks took so far."""
    metrics = page.driver.execute_cdp_cmd("Performance.getMetrics", {})["metrics"]
    return 1000 * next(float(row["value"]) for row in metrics if row["name"] == "TaskDuration")


def measure(page: Page, served: Served, count: int) -> None:
    """What the first picture and an update cost, and the dots that show traffic."""
    page.received()
    page.colours("light", still=True)
    page.open(served.address)
    # The page has a process of its own, which begins with it.
    first, received_bytes = busy(page), page.received() + first_message(served.address, count)
    begun, ends = busy(page), served.mesh.peers[-2:]
    for turn in range(_UPDATES):
        before = page.text("#verdict")
        served.do(served.mesh.restore_link if turn % 2 else served.mesh.break_link, *ends)
        page.wait("the update is shown", lambda before=before: page.text("#verdict") != before)
    update = (busy(page) - begun) / _UPDATES
    page.colours("light")
    begun = busy(page)
    time.sleep(_REST_S)
    rest = (busy(page) - begun) / _REST_S / 10
    print(f"{count} nodes: {received_bytes / 1000:.0f} kB, first picture {first:.0f} ms, ", end="")
    print(f"an update {update:.1f} ms, at rest {rest:.1f} % of a core")


def take_screenshots(page: Page, served: Served, views: tuple[str, ...], stem: str) -> None:
    """Pictures of some views, and of a link and a node that were chosen."""
    page.open(served.address)

    def save(name: str) -> None:
        page.run("return new Promise((done) => setTimeout(done, 300))")
        page.driver.save_screenshot(f"{stem}-{name.lower()}.png")

    for view in views:
        page.press(view)
        page.wait("it is shown", lambda: page.text("#stage").strip())
        save(view)
    page.press("Nodes")
    page.press("node2")
    page.press("Map")
    save("node")
    page.wait("its links are shown", lambda: page.run("return document.querySelector('#side table button') !== null"))
    page.run("document.querySelector('#side table button').click()")
    page.wait("the link is shown", lambda: page.text("#side h2") == "Link")
    save("link")


def main() -> None:
    directory = Path(sys.argv[1] if len(sys.argv) > 1 else "screenshots")
    directory.mkdir(parents=True, exist_ok=True)
    with browser() as page:
        page.driver.execute_cdp_cmd("Performance.enable", {"timeDomain": "threadTicks"})
        for count, troubles in SIZES.items():
            served = Served(count, **troubles)
            measure(page, served, count)
            for name, (width, height, scheme, views) in VARIANTS.items():
                page.size(width, height, mobile=width < 600)
                page.colours(scheme)
                take_screenshots(page, served, views, f"{directory}/{count}-{name}")
            page.size(1280, 800)
            if count > 3:
                served.do(served.mesh.spread_over_sites)
                take_screenshots(page, served, ("Map", "Links"), f"{directory}/{count}-sites")
            served.stop()
    print(f"pictures are in {directory}")


if __name__ == "__main__":
    main()
