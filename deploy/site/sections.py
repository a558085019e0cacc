"""Extracts the sections of the built pages for the search index."""

from __future__ import annotations

import re
from collections.abc import Iterator
from html.parser import HTMLParser
from pathlib import Path

# Rank the guides above internals, references, and troubleshooting, which mentions every topic.
WEIGHTS = {
    "architecture": 0.3,
    "benchmarks": 0.3,
    "dependencies": 0.3,
    "simulator": 0.3,
    "testing": 0.3,
    "reference-client": 0.4,
    "reference-commands": 0.4,
    "reference-keys": 0.5,
    "troubleshooting": 0.4,
}
EXCLUDED_PAGES = ("genindex", "search")
_HEADINGS = ("h1", "h2", "h3", "h4")


class _SectionParser(HTMLParser):
    """Collects the title and the text of each section of a page."""

    def __init__(self) -> None:
        super().__init__()
        self.sections: list[dict[str, str]] = []
        self._depth = 0
        self._field = "text"
        self._in_permalink = False

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = dict(attrs)
        if tag == "section":
            self._depth += 1
            self.sections.append({"id": attributes.get("id") or "", "title": "", "text": ""})
        elif tag in _HEADINGS:
            self._field = "title"
        # Skip the permalink symbol that follows a heading.
        self._in_permalink = tag == "a" and attributes.get("class") == "headerlink"

    def handle_endtag(self, tag: str) -> None:
        if tag == "section":
            self._depth -= 1
        elif tag in _HEADINGS:
            self._field = "text"
        self._in_permalink = False

    def handle_data(self, data: str) -> None:
        if self._depth and not self._in_permalink:
            self.sections[-1][self._field] += data


def read_sections(site: Path) -> Iterator[dict[str, object]]:
    """Yield each section with its URL, page title and ranking weight."""
    for path in sorted(site.glob("*.html")):
        if path.stem in EXCLUDED_PAGES:
            continue
        parser = _SectionParser()
        parser.feed(path.read_text())
        for section in parser.sections:
            yield {
                "id": f"{path.stem}#{section['id']}",
                "url": f"{path.name}#{section['id']}",
                "page": parser.sections[0]["title"],
                "title": section["title"],
                "text": re.sub(r"\s+", " ", section["text"]).strip(),
                "weight": WEIGHTS.get(path.stem, 1.0),
            }
