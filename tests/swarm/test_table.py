"""Runs last, and checks that every accepted difference still occurs."""

from __future__ import annotations

import pytest

from tests.clients.servers import Server
from tests.swarm.accepted import Accepted
from tests.swarm.comparison import Difference, ServerPair


def test_accepted_differences_still_occur(
    rows: dict[Accepted, list[Difference]],
    pair: tuple[Server, Server],
    request: pytest.FixtureRequest,
) -> None:
    if request.session.testsfailed or request.config.option.keyword or ServerPair(*pair).is_older:
        pytest.skip("requires a full, passing run against a current engine")
    obsolete = [row.line for row, seen in rows.items() if not seen]
    assert not obsolete, "\n".join(
        ("remove from docs/contributing/docker-api-responses.md:", *obsolete)
    )
