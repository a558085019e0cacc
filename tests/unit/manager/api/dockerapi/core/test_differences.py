"""Tests for the table of accepted differences in docs/contributing/docker-api-responses.md."""

from __future__ import annotations

from tests.swarm.accepted import accepted


def test_table_accepts_only_listed_differences() -> None:
    rows = accepted()

    def is_accepted(call: str, field: str) -> bool:
        return any(row.covers(call, field) for row in rows)

    assert is_accepted("DELETE /nodes/{}", "message")
    assert is_accepted("GET /nodes/{}", "Description.Engine.Labels")
    assert not is_accepted("GET /nodes/{}", "Description.EngineVersion")
    assert not is_accepted("POST /services/create", "status 201 400")
