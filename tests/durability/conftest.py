"""Fixtures for the durability tests: a cluster with databases."""

from __future__ import annotations

import secrets
import shutil
from collections.abc import Iterator

import pytest

from tests.durability.cluster import Cluster
from tests.durability.postgres import Client, build_images, find_installation
from tests.support import dockerd, netns
from tests.support.s3 import s3_server
from tests.support.servers import create_machines


@pytest.fixture
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with a client writing to its databases."""
    if reason := netns.unavailable_reason() or dockerd.unavailable_reason():
        pytest.fail(reason)
    if (installation := find_installation()) is None:
        pytest.fail("requires PostgreSQL: apt-get install postgresql")
    if shutil.which("docker-compose") is None or shutil.which("restic") is None:
        pytest.fail("requires Compose and restic: apt-get install docker-compose restic")
    directory = tmp_path_factory.mktemp("machines")
    client = Client(installation, f"{secrets.token_hex(4)}-")
    with (
        client.writing(),
        create_machines(directory, 3) as machines,
        s3_server(directory / "s3", machines[0].address, machines[0].enter_network) as bucket,
    ):
        cluster = Cluster(machines, client, build_images(installation), directory, bucket)
        cluster.log(f"the machines' logs are in {directory}")
        cluster.create()
        yield cluster
