"""Reading the Git commit of a project directory."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from skep.client.adapters.git import Checkout, read_checkout
from tests.support.git import git


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """Return a committed stack file in a subdirectory of a repository."""
    path = tmp_path / "shop" / "compose.yaml"
    path.parent.mkdir()
    path.write_text("services: {}\n")
    git(tmp_path, "init")
    assert read_checkout(str(path)) == Checkout()
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "-m", "Add the shop\n\nIt has one service.")
    return path


def test_only_changes_in_the_project_directory_make_it_dirty(tmp_path: Path, file: Path) -> None:
    commit = git(tmp_path, "rev-parse", "HEAD")
    (tmp_path / "notes.txt").touch()
    assert read_checkout(str(file)) == Checkout(commit, False, "Add the shop")
    file.with_name("app.py").touch()
    assert read_checkout(str(file)) == Checkout(commit, True, "Add the shop")


def test_commit_is_unknown_without_git(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(file.parent))
    assert read_checkout(str(file)) == Checkout()


@pytest.mark.slow
@pytest.mark.parametrize("key", ["core.fsmonitor", "filter.mark.clean"])
def test_configured_commands_are_not_run(tmp_path: Path, file: Path, key: str) -> None:
    marker = tmp_path / "marker"
    (tmp_path / ".gitattributes").write_text("*.yaml filter=mark\n")
    git(tmp_path, "config", key, f"touch {marker}; cat </dev/null")
    git(tmp_path, "config", "filter.mark.required", "true")
    os.utime(file, (0, 0))
    commit = git(tmp_path, "rev-parse", "HEAD")
    assert read_checkout(str(file)) == Checkout(commit, False, "Add the shop")
    assert not marker.exists()
