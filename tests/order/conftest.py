"""Fixtures for `make test SUITE=order`: one local cluster for all cases."""

from __future__ import annotations

import io
import tarfile
from collections.abc import Iterator

import pytest

from skep.domain.spec.service import DOCKER
from tests.order.processes import SERVE
from tests.support.dockerd import Dockerd, busybox_files, dockerd, unavailable_reason
from tests.support.local_cluster import LocalCluster, local_cluster


@pytest.fixture(scope="package", params=["process", DOCKER])
def engine(request: pytest.FixtureRequest) -> str:
    """The engine that runs the tasks."""
    return str(request.param)


@pytest.fixture(scope="package")
def cluster(engine: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """One manager and two workers that run processes or containers."""
    home, size = tmp_path_factory.mktemp("skep"), ("--managers", "1", "--workers", "2")
    if engine != DOCKER:
        with local_cluster(home, *size, stack=None) as cluster:
            yield cluster
        return
    if reason := unavailable_reason():
        pytest.fail(reason)
    with dockerd() as docker:
        _make_images(docker)
        flags = ("--engine", "docker", "--docker-host", docker.url, "--plane", "kernel")
        with local_cluster(home, *size, *flags, stack=None) as cluster:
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
