"""The PostgreSQL commands that the documentation shows in `x-backup`."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

import yaml

_DOCS = Path(__file__).parents[2] / "docs"


def list_commands(page: str) -> list[dict[str, str]]:
    """Return each example on a page, from its `dump` key to the end of its `x-backup`."""
    blocks = re.finditer(r"^( +)dump: .*\n(?:\1.*\n)*", (_DOCS / page).read_text(), re.MULTILINE)
    return [yaml.safe_load(textwrap.dedent(block[0])) for block in blocks]


def read_commands(page: str) -> dict[str, str]:
    """Return the first example on a page."""
    return list_commands(page)[0]
