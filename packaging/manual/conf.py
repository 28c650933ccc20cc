"""Sphinx's settings for `make manual`.

The pages stay plain Markdown, so what only a site needs is added here while Sphinx reads them. docs/README.md gives
the sidebar. The pages beside the code are built too, because the manual links to them. Of the packages' pages, the
search covers only the sections on edge cases, and ranks them below the guides.
"""

import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from docutils import nodes
from pygments.lexers.special import TextLexer
from sphinx.application import Sphinx
from sphinx.builders.html import StandaloneHTMLBuilder

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "examples"
CONTENTS = (ROOT / "docs/README.md").read_text("utf-8")
CONTENTS_ROW = re.compile(r"^\| \[.+?\]\((\S+?)\.md\) \| (.+) \|$", re.MULTILINE)
LINK_TARGET = re.compile(r"(?<=\]\()[\w./-]+(?=\))")
NOT_SEARCHED = ("tests/", "CHANGELOG", "docs/README")
PACKAGES = "highway/"
EDGE_CASES = re.compile(r"Edge cases|Rare |Limits$|Limitations$")  # the start of a heading
# An example that has run leaves secrets and data in its folder, so only its sources are offered.
EXAMPLE_SOURCE = re.compile(r"(\.(cfg|conf|html|m?js|json|png|py|service|sh|tpl|yaml)|Dockerfile)$")
LEFT_BY_EXAMPLES = re.compile(r"(node_modules|-data)/")

project = "Highway"
(release,) = re.findall(r'^__version__ = "(.+)"', (ROOT / "highway/__init__.py").read_text("utf-8"), re.MULTILINE)
extensions = ["myst_parser"]
root_doc = "README"
include_patterns = ["*.md", "docs/*.md", "examples/**.md", "highway/**.md", "systemd/*.md", "tests/**.md"]
exclude_patterns = [".*", "**/.*", "build", "**/node_modules", "**/python_modules"]
myst_heading_anchors = 4
highlight_language = "text"
smartquotes = False  # it would turn the two hyphens of a flag into a dash

html_theme = "furo"
html_title = f"{project} {release}"
html_static_path = ["static"]
html_css_files = ["manual.css"]
html_copy_source = False
html_show_copyright = False
html_use_index = False
html_show_search_summary = False  # it fetches each page, which browsers refuse in a folder


def sidebar() -> Iterator[str]:
    """Yield the lines of a hidden table of contents for each section of docs/README.md."""
    yield from ("```{toctree}", ":hidden:", "Contents <docs/README>", "CHANGELOG", "```")
    for section in CONTENTS.split("\n## ")[1:]:
        yield from ("```{toctree}", ":hidden:", f":caption: {section.splitlines()[0]}")
        yield from (f"docs/{page}" for page, _ in CONTENTS_ROW.findall(section))
        yield "```"


def example_files() -> Iterator[str]:
    """Yield the lines of a section that lists the files of each example."""
    yield "## Files"
    for folder in sorted(EXAMPLES.glob("[a-z]*")):
        if folder.is_dir():
            yield f"### {folder.name}"
            for file in sorted(folder.rglob("*")):
                name = file.relative_to(folder).as_posix()
                if EXAMPLE_SOURCE.search(name) and not LEFT_BY_EXAMPLES.search(name):
                    yield f"- [`{name}`]({folder.name}/{name})"


def target_in_site(page: str, target: str) -> str:
    """Return a link's target. A site has no folders, so a link to one leads to its README or its list of files."""
    path = ((ROOT / page).parent / target).resolve()
    if (path / "README.md").exists():
        return f"{target}/README.md"
    if path.is_dir() and path.is_relative_to(EXAMPLES):
        return f"/examples/README.md#{path.relative_to(EXAMPLES).parts[0]}"
    return target


def adapt_page(_app: Sphinx, page: str, source: list[str]) -> None:
    """Replace the Markdown in `source` with that for the site."""
    lines = ["---", "orphan: true"]  # a page needs no place in the sidebar
    if page.startswith(NOT_SEARCHED):
        lines.append("no-search: true")
    lines += ["---", LINK_TARGET.sub(lambda link: target_in_site(page, link[0]), source[0])]
    if page == root_doc:
        lines += sidebar()
    if page == "examples/README":
        lines += example_files()
    source[0] = "\n".join(lines)


def sections_of(document: nodes.document) -> Iterator[dict[str, str]]:
    """Yield each section of a page, without the text of its subsections."""
    for section in document.findall(nodes.section):
        heading, *body = (part.astext() for part in section if not isinstance(part, nodes.section | nodes.raw))
        yield {"anchor": section["ids"][0], "heading": heading, "text": " ".join(" ".join(body).split())}


def searched_part(page: str, document: nodes.document) -> nodes.document:
    """Return a whole guide, or a copy of a package's page with only its title and its sections on edge cases."""
    if not page.startswith(PACKAGES):
        return document
    part = document.deepcopy()
    top = next(part.findall(nodes.section))
    top[1:] = list(edge_cases(top))
    return part


def edge_cases(parent: nodes.section) -> Iterator[nodes.section]:
    """Yield the outermost sections on edge cases below a section."""
    for section in parent.children:
        if isinstance(section, nodes.section):
            yield from [section] if EDGE_CASES.match(section[0].astext()) else edge_cases(section)


class ManualBuilder(StandaloneHTMLBuilder):
    """Sphinx's HTML builder, with an index of only the searched part of each page."""

    def index_page(self, pagename: str, doctree: nodes.document, title: str) -> None:
        """Add a page to the search index."""
        super().index_page(pagename, searched_part(pagename, doctree), title)


def add_ranking(app: Sphinx, page: str, *_: object) -> None:
    """Give the search page its ranking, and the texts that the ranking needs."""
    if page != "search":
        return
    questions = {f"docs/{name}": question for name, question in CONTENTS_ROW.findall(CONTENTS)}
    pages = {
        name: {
            "question": questions.get(name, ""),
            "isPackage": name.startswith(PACKAGES),
            "sections": list(sections_of(searched_part(name, app.env.get_doctree(name)))),
        }
        for name in sorted(app.env.found_docs)
        if not name.startswith(NOT_SEARCHED)
    }
    (app.outdir / "_static/pages.js").write_text(f"const PAGES = {json.dumps(pages)};\n", "utf-8")
    app.add_js_file("pages.js")
    app.add_js_file("ranking.js", loading_method="defer")  # after Sphinx's script, but before the search starts


def add_index_page(app: Sphinx, error: Exception | None) -> None:
    """Copy the first page to the name that web servers look for."""
    if error is None:
        shutil.copy(app.outdir / f"{root_doc}.html", app.outdir / "index.html")


def setup(app: Sphinx) -> None:
    """Register the hooks; Sphinx calls this."""
    app.add_builder(ManualBuilder, override=True)
    app.add_lexer("sql", TextLexer)  # Pygments fails on the macros in Grafana's queries
    app.connect("source-read", adapt_page)
    app.connect("html-page-context", add_ranking)
    app.connect("build-finished", add_index_page)
