"""Fixtures for `make test SUITE=compose`."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.compose.cluster import Cluster, create_cluster
from tests.support import dockerd, netns


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster that all tests share. Each test uses separate stack names and ports."""
    if reason := netns.unavailable_reason() or dockerd.unavailable_reason():
        pytest.fail(reason)
    directory = tmp_path_factory.mktemp("machines")
    print(f"the machines' logs are in {directory}")
    with create_cluster(directory) as cluster:
        yield cluster
