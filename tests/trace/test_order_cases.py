"""Small stacks with dependencies between their services, in virtual time."""

from __future__ import annotations

import pytest

from tests.order.plays import CASES, PATH, PLAYS
from tests.trace.support.operator import Operator

pytestmark = pytest.mark.skipif(not CASES, reason=f"{PATH} is missing")


@pytest.mark.parametrize("name", CASES or [""])
def test_case(name: str) -> None:
    PLAYS[name](Operator(CASES[name]["files"]))
