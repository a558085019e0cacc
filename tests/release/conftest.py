"""Releases to test, for `make test SUITE=release`."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest

from deploy.release.build import earlier_commits
from skep import __version__
from tests.support.local_cluster import ROOT

BUILT_S = 3600.0


def pytest_addoption(parser: pytest.Parser) -> None:
    """They need root, machines, and half an hour."""
    parser.addoption("--releases", action="store_true", help="make two releases, and test them")


def pytest_ignore_collect(config: pytest.Config) -> bool | None:
    """Only collect these tests when their suite is selected."""
    return not config.getoption("releases", None) or None


@pytest.fixture(scope="session")
def release_of(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str, str], Path]:
    """Makes the release of a version in a clone of its own, once, and returns its folder. Earlier
    ones are made of their commits. $SKEP_TEST_RELEASES is where they stay for tests that are
    repeated."""
    kept = os.environ.get("SKEP_TEST_RELEASES")
    folder = Path(kept) if kept else tmp_path_factory.mktemp("releases")

    @cache
    def made(version: str, clone: str = "clone") -> Path:
        found, source = folder / f"{version}-of-{clone}", folder / f"{clone}-{version}"
        if found.exists():
            return found
        subprocess.run(("git", "clone", "--quiet", ROOT, source), check=True)
        if version != __version__:
            commit = earlier_commits()[version]
            subprocess.run(("git", "-C", source, "checkout", "--quiet", commit), check=True)
        options = f"ARGS=--trial --arch amd64 --folder {found}"
        make = ("make", "--no-print-directory", "-C", source, "release", f"VERSION={version}")
        subprocess.run((*make, options), check=True, timeout=BUILT_S)
        return found

    return made
