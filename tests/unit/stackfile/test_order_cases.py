"""Tests which reference cases for service ordering are rejected, and with which error."""

from __future__ import annotations

from typing import Any

import pytest

from skep.stackfile import ReadOptions, StackFileError, StackText, read
from tests.support.conformance import load_cases

CASES = {case["id"]: case for case in load_cases("start-order")}
REJECTED = {
    "g13": "a service that always restarts never completes",
    "g17": "service 'app' depends on undefined service 'db'",
    "g18": "none of its profiles is in COMPOSE_PROFILES: data",
    "g21": "circular dependency: a -> b -> a",
    "g101": "condition must be 'service_started' or 'service_healthy' or 'service_completed_succ",
    "g103": "service 'app' depends on undefined service 'db'",
}


def problems(case: dict[str, Any], **environ: str) -> list[str]:
    """Return the errors in a case's stack files."""
    texts = {f"/srv/{name}": text for name, text in case["files"].items()}
    files = [StackText(name, case["files"][name]) for name in case["args"]]
    options = ReadOptions(
        environ, name="s", directory="/srv", open=lambda path: texts[path].encode()
    )
    try:
        read(files, options)
    except StackFileError as error:
        return [str(error), *error.additional_errors]
    return []


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_reference_case(name: str) -> None:
    errors = problems(CASES[name])
    assert len(errors) == (name in REJECTED), errors
    assert REJECTED.get(name, "") in "".join(errors)


def test_reference_cases_with_other_profiles() -> None:
    assert problems(CASES["g18"], COMPOSE_PROFILES="data") == []
    [error] = problems(CASES["g112"], COMPOSE_PROFILES="x")
    assert "none of its profiles is in COMPOSE_PROFILES: y" in error
    assert problems(CASES["g112"], COMPOSE_PROFILES="x,y") == []
