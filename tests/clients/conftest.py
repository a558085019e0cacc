"""Real clients of Docker's API, used as their users do, with Skep or with Docker's own Swarm; and
one of Skep's own API, which needs packages for Node.js.

These tests run only if `--against` names a server, as `make test SUITE=client` does.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.clients.dockercli import MACHINES_OWN, Docker
from tests.clients.servers import SERVERS, Server


def pytest_addoption(parser: pytest.Parser) -> None:
    """The server for all tests."""
    parser.addoption("--against", choices=SERVERS, help="what clients use")


def pytest_ignore_collect(config: pytest.Config) -> bool | None:
    """Only collect these tests when their suite is selected."""
    return config.getoption("against", None) is None or None


@pytest.fixture(scope="session")
def server(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Server]:
    """The server, for all tests together; each removes what it made."""
    serve = SERVERS[request.config.getoption("against")]
    with serve(tmp_path_factory.mktemp("server")) as made:
        yield made


@pytest.fixture(scope="session")
def docker_program() -> tuple[str, ...]:
    """The command line of the `docker` command."""
    return (MACHINES_OWN,)


@pytest.fixture
def docker(docker_program: tuple[str, ...], server: Server, tmp_path: Path) -> Iterator[Docker]:
    """The command; what a test leaves is removed."""
    made = Docker(docker_program, server, tmp_path)
    yield made
    made.clear()
