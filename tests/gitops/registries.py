"""Fixtures for a cluster that checks a real registry for newer images, and reports them."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from tests.support.distribution import Distribution, distribution
from tests.support.dockerd import dockerd
from tests.support.images import make_image
from tests.support.local_cluster import LocalCluster, local_cluster

WITHIN_S = 120.0


def push_version(
    registry: Distribution, repository: str, tag: str, amd64: str, s390x: str = "1"
) -> None:
    """Push an index. The images of its platforms contain the given text."""
    images = {
        f"linux/{name}": make_image({"version": content.encode()}, architecture=name)
        for name, content in (("amd64", amd64), ("s390x", s390x))
    }
    registry.push_index(repository, tag, images)


@pytest.fixture
def registry(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Distribution]:
    with distribution(tmp_path, is_private=getattr(request, "param", "") == "private") as started:
        yield started


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with dockerd() as engine:
        flags = ("--managers", "1", "--workers", "1", "--docker-host", engine.url)
        home = tmp_path_factory.mktemp("checks")
        with local_cluster(home, *flags, "--engine", "docker", stack=None) as started:
            yield started


@pytest.fixture
def messages(cluster: LocalCluster) -> Iterator[list[dict[str, str]]]:
    """Add a webhook channel, and yield what it receives."""
    received: list[dict[str, str]] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            received.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            cluster.skep("notify", "add", f"http://127.0.0.1:{server.server_port}/")
            yield received
        finally:
            server.shutdown()
        cluster.skep("notify", "rm", "webhook")


def check(cluster: LocalCluster, stack: str) -> tuple[int, dict[str, Any]]:
    """Return the exit code of `skep image outdated`, and its row for the service "web"."""
    result = cluster.run("image", "outdated", stack, "--format", "json", within_s=WITHIN_S)
    (row,) = (row for row in json.loads(result.stdout) if row["service"] == f"{stack}_web")
    return result.returncode, row
