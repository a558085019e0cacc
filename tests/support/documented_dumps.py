"""The PostgreSQL commands that the documentation shows in `x-backup`."""

from __future__ import annotations

import re
import textwrap

import yaml

from tests.support.docs import PAGE_PATHS


def list_commands(page: str) -> list[dict[str, str]]:
    """Return each example on a page, from its `dump` key to the end of its `x-backup`."""
    blocks = re.finditer(r"^( +)dump: .*\n(?:\1.*\n)*", PAGE_PATHS[page].read_text(), re.MULTILINE)
    return [yaml.safe_load(textwrap.dedent(block[0])) for block in blocks]


def read_commands(page: str) -> dict[str, str]:
    """Return the first example on a page."""
    return list_commands(page)[0]
