"""A Swarm of one node, and Skep on one machine, each with an engine of its own. The swarm suite
starts both."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from tests.clients import servers
from tests.support.dockerd import why_not
from tests.support.netns import why_not as no_namespaces
from tests.swarm.accepted import Accepted, accepted
from tests.swarm.answers import Both, Difference


def pytest_ignore_collect() -> bool | None:
    """Only collect these tests when their suite is selected."""
    return None if os.environ.get("SKEP_TEST_SWARM") else True


@pytest.fixture(scope="session")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[servers.Server, ...]]:
    """Both servers, for all tests together; each removes what it has made."""
    if reason := why_not() or no_namespaces():
        pytest.fail(reason)
    with servers.swarm() as swarm, servers.one_node(tmp_path_factory.mktemp("skep")) as skep:
        yield swarm, skep


@pytest.fixture(scope="session")
def rows() -> dict[Accepted, list[Difference]]:
    """The accepted differences, and where each was seen."""
    return {row: [] for row in accepted()}


@pytest.fixture
def both(
    pair: tuple[servers.Server, servers.Server], rows: dict[Accepted, list[Difference]]
) -> Iterator[Both]:
    """The servers. At the end, nothing but accepted differences may have been seen."""
    made = Both(*pair)
    yield made
    for side in made.sides:
        side.clear()
    new = []
    for difference in made.found.values():
        fitting = [row for row in rows if row.has(difference.call, difference.place)]
        for row in fitting:
            rows[row].append(difference)
        # An older engine has other fields, but takes no call that Skep may refuse.
        if not fitting and (difference.is_refusal or not made.is_older):
            new.append(str(difference))
    assert not new, "\n".join(("differences that docs/docker-api.md doesn't have:", *new))
