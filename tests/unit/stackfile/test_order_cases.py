"""Tests which reference cases for service ordering are rejected, and with which error."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from skep.stackfile import ReadOptions, StackFileError, StackText, read
from tests.support.shared import shared

PATH = shared("reference") / "order-cases.jsonl"
LINES = PATH.read_text("utf-8").splitlines() if PATH.is_file() else []
CASES = {case["id"]: case for case in map(json.loads, LINES)}
REJECTED = {
    "g13": "a service that always restarts never completes",
    "g17": "service 'app' depends on undefined service 'db'",
    "g18": "none of its profiles is in COMPOSE_PROFILES: data",
    "g21": "circular dependency: a -> b -> a",
    "g101": "condition must be 'service_started' or 'service_healthy' or 'service_completed_succ",
    "g103": "service 'app' depends on undefined service 'db'",
}
pytestmark = pytest.mark.skipif(not CASES, reason=f"{PATH} is missing")


def problems(case: dict[str, Any], **environ: str) -> list[str]:
    """Return the errors in the files that a case's commands refer to."""
    texts = {f"/srv/{name}": text for name, text in case["files"].items()}
    names = re.findall(r"-f (\S+)", case["commands"][0]) or ["compose.yaml"]
    files = [StackText(name, case["files"][name]) for name in names]
    options = ReadOptions(
        environ, name="s", directory="/srv", open=lambda path: texts[path].encode()
    )
    try:
        read(files, options)
    except StackFileError as error:
        return [str(error), *error.additional_errors]
    return []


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
