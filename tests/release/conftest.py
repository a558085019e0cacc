"""Fixtures that build releases for `make test SUITE=release`."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from tests.support import baseline


@pytest.fixture(scope="session")
def release_of(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Path]:
    """`baseline.build_release`, without its first argument.

    Set $SKEP_TEST_RELEASES to a directory to reuse the builds between runs.
    """
    cache_dir = os.environ.get("SKEP_TEST_RELEASES")
    directory = Path(cache_dir) if cache_dir else tmp_path_factory.mktemp("releases")
    return partial(baseline.build_release, directory)


@pytest.fixture(scope="session")
def upgrade(release_of: Callable[..., Path]) -> baseline.Upgrade:
    """The packages that the upgrade test starts from and ends with."""
    return baseline.build_upgrade(release_of)
