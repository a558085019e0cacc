"""Directories that a restore has left empty are not seeded."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

from skep.domain.bundles import Entry
from skep.worker.engine.docker.adapters import trees

SEED = (
    Entry(path=b".", mode=stat.S_IFDIR | 0o755),
    Entry(path=b"seed", mode=stat.S_IFREG | 0o644),
)


@pytest.mark.parametrize("is_reverted", [False, True])
def test_restored_paths_stay_empty(tmp_path: Path, is_reverted: bool) -> None:
    (data := tmp_path / "_data").mkdir()
    trees.record_restored(data, ("", "deleted"))
    if is_reverted:
        trees.record_restored(data, ())
    trees.seed(data, SEED)
    for subpath in ("deleted", "added"):
        trees.seed_subpath(data, subpath, lambda: SEED)
    assert set(os.listdir(data)) == ({"seed", "deleted", "added"} if is_reverted else {"added"})
