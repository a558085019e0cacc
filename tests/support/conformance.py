"""The conformance cases in tests/data, and the location of the third-party stack files."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
STACKS_VARIABLE = "SKEP_TEST_STACKS"


def load_cases(name: str) -> list[dict[str, Any]]:
    """Return the cases in `tests/data/conformance/NAME.jsonl`."""
    lines = (ROOT / "tests/data/conformance" / f"{name}.jsonl").read_text("utf-8").splitlines()
    return [json.loads(line) for line in lines]


def _find_stacks() -> Path:
    if configured := os.environ.get(STACKS_VARIABLE):
        return Path(configured).absolute()
    # A Git worktree can be nested deeper than its clone.
    candidates = [parent / "shared/stacks" for parent in ROOT.parents]
    return next(filter(Path.is_dir, candidates), candidates[0])


STACKS = _find_stacks()
"""The directory with third-party stack files, which may not exist."""


def requires_stacks(*directories: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test unless these directories exist in `STACKS`.

    Parametrize such tests from a list in the repository, so that every skipped case is counted.
    """
    is_missing = not all((STACKS / name).is_dir() for name in directories)
    return pytest.mark.skipif(is_missing, reason=f"needs third-party files ({STACKS_VARIABLE})")
