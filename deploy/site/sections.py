"""Splits the Markdown pages into the sections that the search ranks."""

from __future__ import annotations

import re
import tomllib
from dataclasses import dataclass, field
from pathlib import Path

from markdown_it import MarkdownIt

KEYWORDS = Path(__file__).with_name("keywords.toml")
# Rank the guides above internals and references, which mention every topic.
WEIGHTS = {
    "tour": 0.4,
    "internals": 0.4,
    "benchmarks": 0.5,
    "python-client": 0.6,
    "dependencies": 0.4,
    "releasing": 0.5,
    "simulator": 0.3,
    "testing": 0.3,
    "python-api": 0.4,
    "grpc-api": 0.2,
    "all-commands": 0.6,
    "all-keys": 0.6,
    "prometheus-metrics": 0.6,
}


@dataclass
class Section:
    """A heading and the text up to the next heading.

    Attributes:
        page: The page's path in the site, without a suffix.
        title: The heading.
        parents: The enclosing headings, starting with the page's title.
        keywords: Words that readers search for, from `KEYWORDS`.
        weight: A factor for the section's score.
        url: The address in the built site, once `add_urls` has run.
    """

    page: str
    title: str
    parents: list[str]
    text: str = ""
    keywords: list[str] = field(default_factory=list)
    weight: float = 1.0
    url: str = ""


def read_sections(sources: Path) -> list[Section]:
    """Return the sections of all Markdown files in a directory.

    Raises:
        SystemExit: `KEYWORDS` names a section that does not exist.
    """
    paths = (sources / "index.md", *sorted(sources.glob("*/*.md")))
    pages = (path for path in paths if path.parent.name != "files")
    sections = [section for path in pages for section in _split(path, sources)]
    by_title = {(Path(section.page).name, section.title): section for section in reversed(sections)}
    for page, titles in tomllib.loads(KEYWORDS.read_text()).items():
        for title, phrases in titles.items():
            if (page, title) not in by_title:
                raise SystemExit(f"{KEYWORDS}: {page}.md has no heading {title!r}; update the key")
            by_title[page, title].keywords = phrases.split("; ")
    return sections


def add_urls(sections: list[Section], site: Path) -> None:
    """Give each section the anchor that Sphinx has generated for it."""
    for page in {section.page for section in sections}:
        anchors = re.findall(r'<section id="([^"]*)"', (site / f"{page}.html").read_text())
        on_page = [section for section in sections if section.page == page]
        if len(anchors) != len(on_page):
            raise SystemExit(f"{page}.md has {len(on_page)} headings, but {len(anchors)} anchors")
        for section, anchor in zip(on_page, anchors, strict=True):
            section.url = f"{page}.html#{anchor}"


def _split(path: Path, sources: Path) -> list[Section]:
    page = str(path.relative_to(sources).with_suffix(""))
    headings: list[str] = []
    sections: list[Section] = []
    level = 0
    for token in MarkdownIt().enable("table").parse(path.read_text()):
        parts = (child.content or " " * ("break" in child.type) for child in token.children or ())
        text = "".join(parts) or token.content
        if token.type == "heading_open":
            level = int(token.tag[1:])
        elif level:
            headings[level - 1 :] = [text]
            weight = WEIGHTS.get(path.stem, 1.0)
            sections.append(Section(page, text, headings[:-1], weight=weight))
            level = 0
        elif text and sections and token.info != "{toctree}":
            sections[-1].text += " ".join(text.split()) + "\n"
    return sections
