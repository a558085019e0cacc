"""Fixtures for `make test SUITE=pages`, which runs the documented commands on Debian machines."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from skep import __version__
from tests.support import testmachines
from tests.support.local_cluster import ROOT


@pytest.fixture(scope="session")
def machines() -> Iterator[None]:
    """The test machines, with the package that `make package` built."""
    package = ROOT / f"dist/skep_{__version__}_amd64.deb"
    assert package.exists(), "run `make package` first"
    with testmachines.machines(package):
        yield
