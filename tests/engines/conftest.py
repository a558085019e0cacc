"""Fixtures for `make test SUITE=engines`: a cluster with a node for each kind of engine."""

from __future__ import annotations

import contextlib
import ctypes
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.conftest import pytest_runtest_makereport as pytest_runtest_makereport
from tests.engines.machines import MixedCluster
from tests.support.dockerd import Dockerd, dockerd
from tests.support.engines import KINDS, EngineKind
from tests.support.imageshop import cluster_on, remove_containers, use_engines
from tests.support.netcluster import unavailable_reason

CLONE_NEWNS = 0x20000


@pytest.fixture(scope="session", autouse=True)
def shared_mounts() -> None:
    """Let each engine, which has a separate mount namespace, see the mounts of its node."""
    if ctypes.CDLL(None).unshare(CLONE_NEWNS):
        pytest.fail("mount namespaces require root")
    subprocess.run(("mount", "--make-rshared", "/"), check=True)


@pytest.fixture(scope="session")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MixedCluster]:
    """A cluster with one node per kind of engine, plus a last node for the engine that builds."""
    if reason := unavailable_reason("containers"):
        pytest.fail(reason)
    directory: Path = tmp_path_factory.mktemp("skep")
    with contextlib.ExitStack() as stack:
        engines = {
            f"w{number}": stack.enter_context(dockerd(kind=kind))
            for number, kind in enumerate(KINDS, 1)
        }
        size = ("--managers", "1", "--workers", str(len(KINDS) + 1))
        cluster = stack.enter_context(cluster_on(engines, directory / "skep", *size))
        yield MixedCluster(cluster, engines, directory)


@pytest.fixture(scope="session", params=KINDS, ids=lambda kind: kind.name)
def source(request: pytest.FixtureRequest, machines: MixedCluster) -> Iterator[Dockerd]:
    """The engine that builds images and runs on the last node, parametrized by kind."""
    kind: EngineKind = request.param
    with dockerd(kind=kind) as engine:
        use_engines(machines.cluster, {machines.last: engine})
        yield engine
        remove_containers(machines.cluster, {machines.last: engine})
