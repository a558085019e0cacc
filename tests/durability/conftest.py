"""Fixtures for the durability suite: a cluster of the previous release, with databases."""

from __future__ import annotations

import compileall
import os
import secrets
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.durability.cluster import Cluster
from tests.durability.postgres import Client, build_images, find_installation
from tests.support import dockerd, netns
from tests.support.local_cluster import ROOT
from tests.support.servers import create_machines

# Release 0.2.0, the last one that did not track where data is stored.
PREVIOUS_RELEASE = "83ab651a"


def pytest_ignore_collect() -> bool | None:
    """Leave these tests out of `make test`, because they take too long."""
    return None if os.environ.get("SKEP_TEST_DURABILITY") else True


@pytest.fixture(scope="session")
def previous_release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The sources of the previous release, from this repository's history."""
    directory = tmp_path_factory.mktemp("release")
    command = ("git", "archive", PREVIOUS_RELEASE, "skep", "manager", "worker", "netproxy")
    archive = subprocess.check_output(command, cwd=ROOT)
    subprocess.run(("tar", "-x", "-C", directory), input=archive, check=True)
    compileall.compile_dir(directory, quiet=1)
    return directory


@pytest.fixture
def cluster(previous_release: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster of the previous release, with a client writing to its databases."""
    if reason := netns.unavailable_reason() or dockerd.unavailable_reason():
        pytest.fail(reason)
    if (installation := find_installation()) is None:
        pytest.fail("requires PostgreSQL: apt-get install postgresql")
    directory = tmp_path_factory.mktemp("machines")
    client = Client(installation, f"{secrets.token_hex(4)}-")
    with client.writing(), create_machines(directory, 3, previous_release) as machines:
        cluster = Cluster(machines, client, build_images(installation), directory)
        cluster.log(f"the machines' logs are in {directory}")
        cluster.create()
        yield cluster
