"""A Docker engine shared by all tests in this directory. Each test cleans up after itself."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.dockerd import Dockerd, dockerd, unavailable_reason


@pytest.fixture(scope="session")
def engine() -> Iterator[Dockerd]:
    if reason := unavailable_reason():
        pytest.skip(reason)
    with dockerd() as daemon:
        yield daemon
