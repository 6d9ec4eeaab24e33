"""MkDocs hooks that give the site the repository's layout, so that one relative link works there and on a Git forge."""

import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page
from mkdocs.utils import get_relative_url

ROOT = Path(__file__).parents[1]
# script/docs fetches it.
MERMAID = ROOT / ".venv/share/docs/mermaid.min.js"
_MERMAID_URI = "assets/mermaid.min.js"
_DIAGRAM = '<pre class="mermaid">'
_RELATIVE_LINK = re.compile(r"\]\(([^)\s#:]+)[)#]")
# Their terms would outrank the instructions that most readers search for.
_NOT_SEARCHED = ("docs/protocol/", "CHANGELOG.md")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Move the pages of docs/ below that name, and add the files that they link to."""
    pending = ["README.md", config.theme["logo"]]
    for file in [file for file in files if file.src_dir == config.docs_dir]:
        files.remove(file)
        if file.inclusion.is_included():
            pending.append(f"docs/{file.src_uri}")
    while pending:
        path = pending.pop()
        # MkDocs reports the links to missing files.
        if files.get_file_from_path(path) or path.startswith("../") or not (ROOT / path).is_file():
            continue
        files.append(File(path, str(ROOT), config.site_dir, config.use_directory_urls))
        if path.endswith(".md"):
            targets = _RELATIVE_LINK.findall((ROOT / path).read_text(encoding="utf-8"))
            pending += [posixpath.normpath(posixpath.join(posixpath.dirname(path), target)) for target in targets]
    if MERMAID.exists():
        files.append(File.generated(config, _MERMAID_URI, abs_src_path=str(MERMAID)))
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Keep some pages out of the search index. Front matter could do that too, but a Git forge would show it."""
    if page.file.src_uri.startswith(_NOT_SEARCHED):
        page.meta["search"] = {"exclude": True}
    return markdown


def on_page_content(html: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Draw diagrams with the site's own Mermaid, or else show their source. The theme would load Mermaid from a CDN."""
    if _DIAGRAM not in html:
        return html
    if not MERMAID.exists():
        return html.replace(_DIAGRAM, "<pre>")
    return f'{html}\n<script src="{get_relative_url(_MERMAID_URI, page.url)}"></script>'
