"""An ablation disables one safeguard and expects a simulation to fail."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import pytest

from tests.sim.environment.world import Scenario, SeedFailed, simulate
from tests.sim.long import scenario
from tests.sim.scenarios import storms

# With their safeguards, these scenarios converge within 15 s. Without them, some never converge,
# and simulating the default timeout would take longer than the rest of the run.
CONVERGED_WITHIN_S = 40.0

# The errors of a replacement that no longer matches the code that it replaces.
_BROKEN = re.compile("TypeError|AttributeError")


@dataclass(frozen=True)
class Ablation:
    """A disabled safeguard, and the simulation that must fail without it."""

    remove: Callable[[pytest.MonkeyPatch], None]
    """Patches the safeguard out."""
    scenario: str | Scenario
    """The scenario, or its name in `tests.sim.long.SCENARIOS`."""
    seeds: Sequence[int]
    """Seeds to try, in order. At least one must fail."""
    words: tuple[str, ...]
    """Expected error fragments. The failure must contain at least one of them."""

    def find_failing_seed(self) -> int | None:
        """Return the first seed that fails, or None if all pass."""
        name = self.scenario if isinstance(self.scenario, str) else "custom scenario"
        world = scenario(self.scenario) if isinstance(self.scenario, str) else self.scenario
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(storms, "CONVERGED_WITHIN_S", CONVERGED_WITHIN_S)
            self.remove(patch)
            for seed in self.seeds:
                try:
                    simulate(name, world, seed)
                except SeedFailed as failure:
                    text = str(failure)
                    if _BROKEN.search(text) or not any(word in text for word in self.words):
                        raise
                    return seed
        return None
