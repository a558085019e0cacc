"""Short simulations of a whole cluster. `tests/sim` has many more."""

from __future__ import annotations

import logging

import pytest

from tests.sim.environment.world import simulate
from tests.sim.long import scenario


@pytest.mark.parametrize("name", ["calm", "cluster", "stacks"])
def test_scenario_has_no_violations(name: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)
    simulate(name, scenario(name), 0)
