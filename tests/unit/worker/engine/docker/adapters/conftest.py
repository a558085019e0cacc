"""A Docker engine shared by all tests in this directory. Each test cleans up after itself."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.dockerd import Dockerd, dockerd, unavailable_reason


def pytest_itemcollected(item: pytest.Function) -> None:
    """Mark the tests that use the engine."""
    if "engine" in item.fixturenames:
        item.add_marker("host")


@pytest.fixture(scope="package")
def engine() -> Iterator[Dockerd]:
    if reason := unavailable_reason():
        pytest.skip(reason)
    with dockerd() as daemon:
        yield daemon
