"""Finds and copies the documentation. File names are unique across the directories of docs/."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGE_PATHS = {
    "README.md": ROOT / "README.md",
    "index.md": ROOT / "deploy/site/index.md",
    **{path.name: path for path in sorted((ROOT / "docs").rglob("*.md"))},
}
"""The path of every page by file name, including the README and the site's home page."""
_OUTSIDE_LINK = re.compile(r"\[([^]]*)\]\(\.\./\.\./([^)]*)\)")


def copy_pages(directory: Path) -> None:
    """Copy docs/ for the site or the package, with the files outside docs/ that it links to."""
    shutil.copytree(ROOT / "docs", directory, dirs_exist_ok=True)
    for page in sorted(directory.glob("*/*.md")):
        text = _OUTSIDE_LINK.sub(lambda link: _copy_linked_file(link, directory), page.read_text())
        page.write_text(text)


def _copy_linked_file(link: re.Match[str], directory: Path) -> str:
    """Copy a linked file and return a link to the copy, or only the link text for a directory."""
    text, name = link.groups()
    if not (ROOT / name).is_file():
        return text
    target = directory / "files" / name
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy2(ROOT / name, target)
    return f"[{text}](../files/{name})"
