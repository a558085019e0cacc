"""Lists the repository's Python files."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
OURS = ("skep", "manager", "worker", "netproxy")


@functools.cache
def sources(*directories: str) -> Sequence[Path]:
    """Return the Python files in these directories, relative to the root, without symlinks."""
    paths = []
    for directory in directories:
        for path in (ROOT / directory).rglob("*.py"):
            if not crosses_symlink(path):
                paths.append(path.relative_to(ROOT))
    return sorted(paths)


def crosses_symlink(path: Path) -> bool:
    return path.resolve() != path
