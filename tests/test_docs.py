"""The manual agrees with the code: links, routes, metrics, variables and flags."""

import inspect
import re
from annotationlib import Format
from importlib import import_module
from pathlib import Path

import pytest

from tests.weave_py.router.daemon.control import Captured
from weave_py.router.daemon.routes import StatusApi

ROOT = Path(__file__).parents[1]
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.md")])
API = (ROOT / "docs/reference/api.md").read_text()
CODE = ("dns", "fastdp", "linux", "mesh", "sleeve", "weave_py")
SOURCES = [path for folder in ("sleeve", "weave_py") for path in (ROOT / folder).rglob("*.py")]


# The pages that 0.4.0 names in its messages, manifests and examples. They keep their places.
RELEASED_LINKS = """
    backup.md clusters/operating.md clusters/tutorial.md encryption.md hosts/docker.md hosts/install.md hosts/podman.md
    hosts/routing.md internals/architecture.md internals/data-paths.md ipv6.md kubernetes/install.md#with-helm
    kubernetes/install.md#with-the-manifest kubernetes/operating.md kubernetes/pods.md kubernetes/reference.md limits.md
    migrate.md monitoring.md mtu.md policy/egress-by-name.md policy/flows.md policy/http.md policy/other-networks.md
    policy/tutorial.md reference/api.md reference/cni.md reference/configuration.md reference/npc-flags.md security.md
    troubleshooting.md upgrade.md#updates-that-overlap
"""


def anchor(heading: str) -> str:
    """A heading's name in links, as GitHub makes it."""
    return re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-")


def check_link(page: Path, target: str) -> None:
    path, _, heading = target.partition("#")
    file = page.parent / path if path else page
    assert file.exists(), target
    if heading:
        assert heading in map(anchor, re.findall(r"(?m)^#+ (.*)", file.read_text())), target


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_in_pages_resolve(page: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)):
        if "://" not in target:
            check_link(page, target)


def cited() -> set[tuple[str, str]]:
    """(page, heading) of every citation in the code; the heading may be empty."""
    found = set()
    for folder in CODE:
        for path in (path for kind in ("*.py", "*.c", "*.h") for path in (ROOT / folder).rglob(kind)):
            text = re.sub(r"\n\s*(?:\*|#|//)?\s*", " ", path.read_text())
            for page, headings in re.findall(r'(docs/[\w/-]+\.md)((?:,? (?:and )?"[^"\n]+")*)', text):
                found |= {(page, heading) for heading in re.findall(r'"([^"]+)"', headings) or [""]}
    return found


def test_citations_in_code_resolve() -> None:
    pages = {page for page, _ in cited()}
    assert len(pages) > 5
    headings = {page: re.findall(r"(?m)^#+ (.*)", (ROOT / page).read_text()) for page in pages}
    assert [(page, heading) for page, heading in sorted(cited()) if heading and heading not in headings[page]] == []


def list_routes() -> set[str]:
    """`METHOD /path` of every route: those of each module of the API, and any that the daemon adds with literals."""
    routes = StatusApi(Captured()).build_routes(read_only=False)
    files = (ROOT / "weave_py").glob("*/*/*routes.py")
    modules = [import_module(".".join(file.relative_to(ROOT).with_suffix("").parts)) for file in files]
    for add_routes in (module.add_routes for module in modules if hasattr(module, "add_routes")):
        parameters = inspect.signature(add_routes, annotation_format=Format.FORWARDREF).parameters
        add_routes(routes, **dict.fromkeys(list(parameters)[1:]))
    paths = (*ROOT.glob("weave_py/*/*/*.py"), *ROOT.glob("weave_py/hosts/membership/*/*.py"))
    daemon = "".join(path.read_text() for path in paths if path.parts[-3] != "policy")
    literals = {" ".join(route) for route in re.findall(r'\.add\(\s*"([A-Z]+)",\s*"(/[^"]*)"', daemon)}
    return literals | {f"{method} /{'/'.join(path)}" for path, methods in routes._paths.items() for method in methods}


def test_every_route_is_described() -> None:
    described = set()
    for cell in re.findall(r"(?m)^\| (`[A-Z]+ /.*?) \|", API):
        method = ""
        for words in re.findall(r"`([^`]+)`", cell):
            method, _, path = words.rpartition(" ") if " " in words else (method, "", words)
            described.add(f"{method} {path}")
    assert described == list_routes()


def test_every_metric_is_described() -> None:
    """Any module may define a metric, with `gauge` or `counter`; some also keep tables of metric names."""
    tables = [path.read_text() for path in SOURCES if path.name in ("metrics.py", "report.py")]
    made = {name for text in tables for name in re.findall(r'"(weave(?:npc)?_[a-z0-9_]+)"', text)}
    made |= {name for path in SOURCES for name in re.findall(r'\b(?:gauge|counter)\(\s*"(\w+)"', path.read_text())}
    described = {name.removesuffix("_total") for name in re.findall(r"`(weave(?:npc)?_[a-z0-9_]+)[`{]", API)}
    assert described == made


def test_every_variable_is_described() -> None:
    manual = "".join(page.read_text() for page in PAGES)
    for path in SOURCES:
        if path.name.startswith("build_"):
            continue
        for name in re.findall(r'"((?:WEAVE|IPALLOC|KUBE)_[A-Z_]+)"', path.read_text()):
            assert f"`{name}" in manual, f"{name} of {path.relative_to(ROOT)}"


def test_manifests_and_scripts_name_present_pages() -> None:
    files = [
        path for folder in ("deploy", "examples", "script") for path in (ROOT / folder).rglob("*") if path.is_file()
    ]
    named = {page for path in files for page in re.findall(r"docs/([\w/-]+\.md)", path.read_text(errors="replace"))}
    menu = (ROOT / "mkdocs.yml").read_text()
    assert "troubleshooting.md" in named
    assert [page for page in sorted(named) if f" docs/{page}\n" not in menu] == []


def test_links_of_the_last_release_resolve() -> None:
    for target in RELEASED_LINKS.split():
        check_link(ROOT / "docs/upgrade.md", target)
