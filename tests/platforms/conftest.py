"""Fixtures for `make test SUITE=platforms`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest

from tests.platforms.laptops import SKEP, Laptop, run_windows, simulate_macos
from tests.support.dockerd import Dockerd, dockerd, unavailable_reason
from tests.support.local_cluster import LocalCluster, local_cluster


@pytest.fixture(scope="package")
def docker() -> Iterator[Dockerd]:
    """The engine of the nodes, which also builds the laptops' images."""
    if reason := unavailable_reason():
        pytest.fail(reason)
    with dockerd() as engine:
        yield engine


@pytest.fixture(scope="package")
def cluster(docker: Dockerd, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """A manager and a worker that runs containers."""
    flags = ("--managers", "1", "--workers", "1", "--plane", "kernel", "--engine", "docker")
    home = tmp_path_factory.mktemp("skep")
    with local_cluster(home, *flags, "--docker-host", docker.url, stack=None) as started:
        yield started


@pytest.fixture(scope="package", params=["macos", "windows"])
def laptop(
    request: pytest.FixtureRequest,
    cluster: LocalCluster,
    docker: Dockerd,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Laptop]:
    """A laptop that has imported an admin's credentials."""
    name, home = request.param, tmp_path_factory.mktemp(request.param)
    with contextlib.ExitStack() as stack:
        if name == "windows":
            laptop = stack.enter_context(run_windows(home, docker.environ))
        else:
            laptop = simulate_macos(home, docker.environ)
        cluster.skep("user", "create", name, "--role", "admin", "--file", str(home / "me.skep"))
        laptop.run(*SKEP, "context", "import", "me.skep", "work")
        laptop.run(*SKEP, "context", "use", "work")
        yield laptop
