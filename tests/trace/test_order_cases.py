"""Small stacks with dependencies between their services, in virtual time."""

from __future__ import annotations

import pytest

from tests.order.plays import CASES, PLAYS
from tests.trace.support.operator import Operator


@pytest.mark.parametrize("name", CASES)
def test_case(name: str) -> None:
    PLAYS[name](Operator(CASES[name]["files"]))
