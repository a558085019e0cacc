"""Optional reference material, in a `shared` directory above the repository."""

from __future__ import annotations

from pathlib import Path

ROOT = Path(__file__).parents[2]


def shared(path: str) -> Path:
    """Return the path of a shared file. Searches all parents, since worktrees are nested deeper."""
    candidates = [parent / "shared" / path for parent in ROOT.parents]
    return next((candidate for candidate in candidates if candidate.exists()), candidates[0])
