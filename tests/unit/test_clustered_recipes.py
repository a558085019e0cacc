"""The page on clustered databases shows or links to the examples that tests deploy."""

from __future__ import annotations

import textwrap
from pathlib import Path

import pytest

from tests.pages import text

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/guides/clustered-databases.md"
EXAMPLES = ROOT / "examples/clustered"
FILES = sorted(path for path in EXAMPLES.glob("*/*"))


@pytest.mark.parametrize("path", FILES, ids=lambda path: str(path.relative_to(EXAMPLES)))
def test_the_page_shows_the_whole_file_or_links_to_it(path: Path) -> None:
    page = PAGE.read_text()
    is_shown = f"\n\n{textwrap.indent(path.read_text(), '    ')}\n" in page
    assert is_shown or f"](../../{path.relative_to(ROOT)})" in page


def test_every_stack_file_on_the_page_is_an_example() -> None:
    shown = {step.text.strip() for step in text.read(PAGE) if isinstance(step, text.StackFile)}
    assert shown
    assert shown <= {path.read_text().strip() for path in FILES if path.name == "compose.yaml"}
