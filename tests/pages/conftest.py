"""The documentation, followed by a reader on machines with Debian, for `make test SUITE=docs`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import testmachines
from tests.support.local_cluster import ROOT


def pytest_addoption(parser: pytest.Parser) -> None:
    """They need root, and machines."""
    parser.addoption("--pages", action="store_true", help="follow the documentation's pages")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Following the pages is no part of `make test`; looking at them is."""
    is_long = collection_path.name in ("test_follow.py", "test_tutorial.py")
    return (is_long and not config.getoption("pages", None)) or None


@pytest.fixture(scope="session")
def machines() -> Iterator[None]:
    """The machines, with the package that `make package` has built."""
    [package] = (ROOT / "dist").glob("skep_*_amd64.deb")
    with testmachines.machines(package):
        yield
