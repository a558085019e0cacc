"""Finds the pages of the documentation. File names are unique across the directories of docs/."""

from __future__ import annotations

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGE_PATHS = {
    "README.md": ROOT / "README.md",
    "index.md": ROOT / "deploy/site/index.md",
    **{path.name: path for path in sorted((ROOT / "docs").rglob("*.md"))},
}
"""The path of every page by file name, including the README and the site's home page."""
