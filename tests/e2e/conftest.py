"""Fixtures for the shared clusters, used by tests that leave them unchanged."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Generator, Iterator

import pytest

from skep.client import ClientError
from skep.domain.spec.service import ServiceSpec
from tests.support.course import Course
from tests.support.courseimages import make_images
from tests.support.local_cluster import LocalCluster, local_cluster
from tests.support.netcluster import (
    SHARED_PLANES,
    IdleConnections,
    Net,
    net_cluster,
    unavailable_reason,
)
from tests.support.restoring import list_specs, restore_specs


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Function, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Attach the cluster's state and logs to a failure report, before the cluster is removed."""
    report = yield
    if report.failed and call.when == "call":
        for value in item.funcargs.values():
            cluster = getattr(value, "cluster", value)
            if isinstance(cluster, LocalCluster):
                # An unresponsive cluster must not abort the remaining tests.
                with contextlib.suppress(subprocess.TimeoutExpired):
                    report.sections.append(("the cluster", cluster.diagnostics()))
                break
    return report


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


@pytest.fixture(scope="package", params=SHARED_PLANES)
def net_of_plane(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Net]:
    """One cluster per data plane, shared by all network tests."""
    plane = str(request.param)
    if reason := unavailable_reason(plane):
        pytest.skip(reason)
    with net_cluster(plane, tmp_path_factory.mktemp(plane)) as net:
        if net.docker is not None:
            make_images(net.docker)
        # Open the idle connections now, so that they age while other tests run.
        net.idle = IdleConnections(net)
        yield net
        net.idle.close()


@pytest.fixture
def net(net_of_plane: Net) -> Iterator[Net]:
    """The data plane's cluster. The test's services are removed afterward."""
    net_of_plane.wait_for_recovery()
    yield net_of_plane
    net_of_plane.clean_up()


@pytest.fixture
def course(net: Net) -> Iterator[Course]:
    """The container cluster. The services of a tutorial are removed afterward."""
    tutorial = Course(net)
    yield tutorial
    tutorial.clean_up()
