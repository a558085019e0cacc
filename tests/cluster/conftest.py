"""Fixtures for the cluster in docker-compose.test.yml."""

from __future__ import annotations

import fcntl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.containers import WORKERS, ContainerCluster, container_cluster, load_image
from tests.support.local_cluster import eventually

ENGINES_S = 60.0
SCRIPT = Path(__file__).parents[2] / "deploy/test-cluster"


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option that skips building and starting the cluster."""
    parser.addoption(
        "--reuse-cluster", action="store_true", help="use the cluster of `deploy/test-cluster up`"
    )


@pytest.fixture(scope="package")
def containers(request: pytest.FixtureRequest) -> Iterator[None]:
    """Build and start the containers, and remove them afterward."""
    if request.config.getoption("reuse_cluster", False):
        yield
        return
    # A second run would remove this run's cluster.
    with Path("/run/skep-test.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        try:
            # A run that was killed has left its cluster behind.
            subprocess.run((SCRIPT, "down"), check=True)
            subprocess.run((SCRIPT, "up"), check=True)
            yield
        finally:
            subprocess.run((SCRIPT, "down"), check=True)


def pytest_exception_interact(report: pytest.TestReport) -> None:
    """Add the nodes' logs to the report of a failed test."""
    logs = subprocess.run((SCRIPT, "logs"), capture_output=True, text=True, check=False)
    report.sections.append(("the nodes", logs.stdout))


@pytest.fixture(scope="package")
def shared_cluster(containers: None) -> Iterator[ContainerCluster]:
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
