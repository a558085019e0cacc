"""The shared cluster, for tests that leave it unchanged."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest

from skep.client import ClientError
from skep.domain.spec.service import ServiceSpec
from tests.support.local_cluster import LocalCluster, local_cluster
from tests.support.restoring import list_specs, restore_specs


@pytest.fixture(scope="package")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Three managers, three workers, and the example stack."""
    with local_cluster(tmp_path_factory.mktemp("skep")) as cluster:
        yield cluster


@pytest.fixture(scope="package")
def example_specs(shared_cluster: LocalCluster) -> dict[str, ServiceSpec]:
    """The service specs of the example stack, as created by `skep local up`."""
    return list_specs(shared_cluster)


@pytest.fixture
def cluster(shared_cluster: LocalCluster, example_specs: dict[str, ServiceSpec]) -> LocalCluster:
    """The shared cluster, reset before each test to the state after `skep local up`."""
    if not is_cluster_healthy(shared_cluster):
        shared_cluster.skep("local", "up", "examples/timecheck.yaml", within_s=120.0)
    restore_specs(shared_cluster, example_specs)
    return shared_cluster


def is_cluster_healthy(cluster: LocalCluster) -> bool:
    """Return whether all processes are running and all nodes are ready and active."""
    if not all(row["pid"] for row in cluster.processes()):
        return False
    with contextlib.suppress(ClientError):
        nodes = cluster.nodes()
        return all((node["status"], node["availability"]) == ("ready", "active") for node in nodes)
    return False
