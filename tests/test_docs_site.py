"""The documentation builds as a site: strictly, self-contained, and with the structure that a Git forge shows."""

import json
import re
import shutil
import subprocess
import sys
import threading
from collections import Counter
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

from tests.weave_py.router.monitor.browser import browser, needed

pytestmark = pytest.mark.release

ROOT = Path(__file__).parents[1]
PAGES = re.findall(r"(?m)[ -]([\w/-]+\.md)$", (ROOT / "mkdocs.yml").read_text())


def build_site(checkout: Path, site: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "mkdocs", "build", "--site-dir", str(site)]
    return subprocess.run(command, cwd=checkout, capture_output=True, text=True, check=False)


def count_blocks(html: str) -> Counter[str]:
    return Counter(re.findall(r"<(pre|table|td|ul|ol|li|h[1-4])\b", html))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("site")
    done = build_site(ROOT, directory)
    assert done.returncode == 0, done.stderr
    return directory


def test_site_builds_with_every_page_and_loads_nothing_from_elsewhere(site: Path) -> None:
    indexed = {entry["location"] for entry in json.loads((site / "search/search_index.json").read_text())["docs"]}
    for page in PAGES:
        location = page.replace("README.md", "index.md").replace(".md", ".html")
        assert (location in indexed) != page.startswith(("docs/protocol/", "CHANGELOG")), page
        html = (site / location).read_text()
        assert not re.findall(r'<(?:script|link|img|iframe)\b[^>]*="(?:https?:)?//[^"]*', html), page
        # Otherwise the theme fetches Mermaid from a CDN.
        assert 'class="mermaid"' not in html or "assets/mermaid.min.js" in html, page
        # Python-Markdown needs a blank line before a list, and four spaces to nest a block in one.
        on_forge = MarkdownIt("commonmark").enable("table").render((ROOT / page).read_text())
        assert count_blocks(html.partition("<article")[2].partition("</article>")[0]) == count_blocks(on_forge), page


def test_broken_link_broken_anchor_and_unlisted_page_fail_the_build(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "docs", tmp_path / "docs")
    for path in set(ROOT.iterdir()) - {ROOT / "docs", ROOT / "site"}:
        (tmp_path / path.name).symlink_to(path)
    (tmp_path / "docs/stray.md").write_text("# Stray\n\n[one](nowhere.md) [other](concepts.md#nothing)\n")
    done = build_site(tmp_path, tmp_path / "site")
    assert done.returncode == 1
    warnings = "".join(re.findall(r"WARNING +- .*\n(?: +- .*\n)*", done.stderr))
    for fault in ("'nowhere.md'", "anchor '#nothing'", "- docs/stray.md"):
        assert fault in warnings


@needed
def test_search_in_a_browser_finds_a_flag(tmp_path: Path) -> None:
    assert build_site(ROOT, tmp_path).returncode == 0
    server = ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    with server, browser() as page:
        page.driver.get(f"http://127.0.0.1:{server.server_port}/?q=--conn-limit")
        page.wait("the flag is found", lambda: "Configuration" in page.text(".md-search-result__list"))
        server.shutdown()
