"""Tests of real Docker API clients against Skep or Docker Swarm, and of a Node.js gRPC client.

`--against` selects the server, which is Skep by default.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.clients.dockercli import SYSTEM_DOCKER, Docker
from tests.clients.servers import SERVERS, Server


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option that selects the server."""
    parser.addoption(
        "--against", choices=SERVERS, default="skep", help="server to run the clients against"
    )


@pytest.fixture(scope="session")
def server(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Server]:
    """The server shared by all tests. Each test removes the objects that it creates."""
    serve = SERVERS[request.config.getoption("against", "skep")]
    with serve(tmp_path_factory.mktemp("server")) as server:
        yield server


@pytest.fixture(scope="session")
def docker_program() -> tuple[str, ...]:
    """The command line that runs the `docker` CLI."""
    return (SYSTEM_DOCKER,)


@pytest.fixture
def docker(docker_program: tuple[str, ...], server: Server, tmp_path: Path) -> Iterator[Docker]:
    """The `docker` CLI. Objects left by the test are removed afterward."""
    cli = Docker(docker_program, server, tmp_path)
    yield cli
    cli.clear()
