"""Fixtures for `make test SUITE=backups`."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Callable, Iterator

import pytest

from tests.compose.cluster import Cluster, create_cluster
from tests.support import dockerd, netns
from tests.support.local_cluster import LocalCluster, local_cluster
from tests.support.s3 import S3Server, s3_server

MakeCluster = Callable[..., LocalCluster]


def pytest_exception_interact(node: pytest.Item, report: pytest.TestReport) -> None:
    """Add the cluster's state and logs to the report of a failed test."""
    cluster = (getattr(node, "funcargs", None) or {}).get("cluster")
    if isinstance(cluster, LocalCluster) and report.when == "call":
        with contextlib.suppress(subprocess.TimeoutExpired):
            report.sections.append(("the cluster", cluster.diagnostics()))


@pytest.fixture
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    """An S3 server with an empty bucket and one key pair."""
    with s3_server(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture(scope="module")
def s3_with_policies(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    """An S3 server on which the worker credentials can delete only locks."""
    with s3_server(tmp_path_factory.mktemp("s3"), policies=True) as server:
        yield server


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """One manager and two workers that run processes, shared by the tests of a module."""
    flags = ("--managers=1", "--workers=2")
    with local_cluster(tmp_path_factory.mktemp("skep"), *flags, stack=None) as cluster:
        yield cluster


@pytest.fixture
def make_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MakeCluster]:
    """A function that starts a dedicated cluster. Its arguments are flags of `skep local up`."""
    with contextlib.ExitStack() as stack:

        def start(*flags: str, managers: int = 1, workers: int = 2) -> LocalCluster:
            flags = (f"--managers={managers}", f"--workers={workers}", *flags)
            home = tmp_path_factory.mktemp("skep")
            return stack.enter_context(local_cluster(home, *flags, stack=None))

        yield start


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three machines with separate Docker engines and file systems."""
    if reason := netns.unavailable_reason() or dockerd.unavailable_reason():
        pytest.fail(reason)
    directory = tmp_path_factory.mktemp("machines")
    print(f"the machines' logs are in {directory}")
    with create_cluster(directory) as cluster:
        yield cluster
