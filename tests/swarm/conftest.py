"""Fixtures for the swarm suite: single-node Swarm and Skep clusters with separate engines."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.clients import servers
from tests.support.dockerd import unavailable_reason
from tests.support.netns import unavailable_reason as no_namespaces
from tests.swarm.accepted import Accepted, accepted
from tests.swarm.comparison import Difference, ServerPair


@pytest.fixture(scope="session")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[servers.Server, ...]]:
    """Both servers, shared by all tests. Each test removes the objects that it creates."""
    if reason := unavailable_reason() or no_namespaces():
        pytest.fail(reason)
    with servers.swarm() as swarm, servers.one_node(tmp_path_factory.mktemp("skep")) as skep:
        yield swarm, skep


@pytest.fixture(scope="session")
def rows() -> dict[Accepted, list[Difference]]:
    """The accepted differences, with the observed differences that each one covers."""
    return {row: [] for row in accepted()}


@pytest.fixture
def both(
    pair: tuple[servers.Server, servers.Server], rows: dict[Accepted, list[Difference]]
) -> Iterator[ServerPair]:
    """Both servers. The test fails if it finds a difference that is not accepted."""
    comparison = ServerPair(*pair)
    yield comparison
    for side in comparison.sides:
        side.clear()
    unexpected = []
    for difference in comparison.differences.values():
        matching = [row for row in rows if row.covers(difference.call, difference.location)]
        for row in matching:
            rows[row].append(difference)
        # An older engine has different fields, but Skep must still accept every call that it does.
        if not matching and (difference.is_rejection or not comparison.is_older):
            unexpected.append(str(difference))
    assert not unexpected, "\n".join(
        ("differences not listed in docs/contributing/docker-api-responses.md:", *unexpected)
    )
