"""docs/guides/clustered-databases.md shows the files in examples/clustered/, which tests deploy."""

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
def test_the_page_shows_the_whole_file(path: Path) -> None:
    assert f"\n\n{textwrap.indent(path.read_text(), '    ')}\n" in f"{PAGE.read_text()}\n"


def test_every_stack_file_on_the_page_is_an_example() -> None:
    shown = {step.text.strip() for step in text.read(PAGE) if isinstance(step, text.StackFile)}
    assert shown == {path.read_text().strip() for path in FILES if path.name == "compose.yaml"}
