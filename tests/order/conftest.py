"""Fixtures for `make test SUITE=rollouts/order`: one local cluster for all cases."""

from __future__ import annotations

import io
import os
import tarfile
from collections.abc import Iterator

import pytest

from skep.domain.spec.service import DOCKER
from tests.order.processes import SERVE
from tests.support.dockerd import Dockerd, busybox_files, dockerd, unavailable_reason
from tests.support.local_cluster import LocalCluster, local_cluster

ENGINE = os.environ.get("SKEP_TEST_ORDER", "")


def pytest_ignore_collect() -> bool | None:
    """Leave these tests out of `make test`, which runs the same cases in virtual time."""
    return None if ENGINE else True


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """One manager and two workers that run processes or containers, depending on ENGINE."""
    home, size = tmp_path_factory.mktemp("skep"), ("--managers", "1", "--workers", "2")
    if ENGINE != DOCKER:
        with local_cluster(home, *size, stack=None) as cluster:
            yield cluster
        return
    if reason := unavailable_reason():
        pytest.fail(reason)
    with dockerd() as docker:
        _make_images(docker)
        engine = ("--engine", "docker", "--docker-host", docker.url, "--plane", "kernel")
        with local_cluster(home, *size, *engine, stack=None) as cluster:
            yield cluster


def _make_images(docker: Dockerd) -> None:
    """Build the image that the cases use. Its default command is `serve`."""
    files = io.BytesIO(busybox_files())
    with tarfile.open(fileobj=files, mode="a") as tar:
        serve = tarfile.TarInfo("bin/serve")
        serve.size, serve.mode = len(SERVE), 0o755
        tar.addfile(serve, io.BytesIO(SERVE.encode()))
    for tag in ("latest", "1", "2", "bob"):
        docker.make_image(f"box:{tag}", files.getvalue(), 'CMD ["serve"]', "ENV PATH=/bin")
