"""Fixtures for the containerized cluster that `make test SUITE=cluster/faults` starts."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from tests.support.containers import WORKERS, ContainerCluster, container_cluster, load_image
from tests.support.local_cluster import eventually

ENGINES_S = 60.0
collect_ignore_glob = [] if os.environ.get("SKEP_TEST_CLUSTER") else ["test_*.py"]


@pytest.fixture(scope="session")
def shared_cluster() -> Iterator[ContainerCluster]:
    """The cluster shared by all tests."""
    with container_cluster() as cluster:
        load_image(cluster)
        yield cluster


@pytest.fixture
def cluster(shared_cluster: ContainerCluster) -> Iterator[ContainerCluster]:
    """The shared cluster. After the test, its nodes are restored and its services removed."""
    yield shared_cluster
    shared_cluster.heal()
    shared_cluster.wait_ready()
    shared_cluster.remove_services()


@pytest.fixture(params=["process", "docker"])
def engine(request: pytest.FixtureRequest, cluster: ContainerCluster) -> str:
    """The engine that runs the test's tasks."""
    name = str(request.param)

    def all_workers_have_engine() -> bool:
        nodes = cluster.nodes()
        return all(name in nodes[node].description.engines for node in WORKERS)

    # An agent may have started before its node's dockerd.
    eventually(all_workers_have_engine, ENGINES_S, f"every worker has the engine '{name}'")
    return name
