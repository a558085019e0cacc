"""Fixtures that build releases for `make test SUITE=package/release`."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest

from deploy.package.check import repackage
from skep import __version__
from tests.support.local_cluster import ROOT

BUILT_S = 3600.0
NEXT_VERSION = f"{__version__}.1"


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option that enables these tests, which require root, machines and 30 minutes."""
    parser.addoption("--releases", action="store_true", help="build and test a release")


def pytest_ignore_collect(config: pytest.Config) -> bool | None:
    """Only collect these tests when their suite is selected."""
    return not config.getoption("releases", None) or None


@pytest.fixture(scope="session")
def release_of(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Path]:
    """A function that builds a release once, in a separate clone, and returns its directory.

    Every release is built from the current commit. Set $SKEP_TEST_RELEASES to a directory to reuse
    the builds between runs.
    """
    cache_dir = os.environ.get("SKEP_TEST_RELEASES")
    directory = Path(cache_dir) if cache_dir else tmp_path_factory.mktemp("releases")

    @cache
    def build_release(clone: str = "clone") -> Path:
        output_dir, source = directory / f"release-of-{clone}", directory / clone
        if output_dir.exists():
            return output_dir
        subprocess.run(("git", "clone", "--quiet", ROOT, source), check=True)
        options = f"ARGS=--trial --arch amd64 --folder {output_dir}"
        make = ("make", "--no-print-directory", "-C", source, "release", f"VERSION={__version__}")
        subprocess.run((*make, options), check=True, timeout=BUILT_S)
        return output_dir

    return build_release


@pytest.fixture(scope="session")
def next_package(release_of: Callable[..., Path], tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A second build of the current source, which has the version `NEXT_VERSION`."""
    [package] = release_of().glob("*.deb")
    return repackage(package, NEXT_VERSION, tmp_path_factory.mktemp("next"))
