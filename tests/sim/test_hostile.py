"""The hostile deployer and worker violate no invariant, although their calls reach deep code
paths.
"""

from __future__ import annotations

from collections import Counter

import pytest

from tests.sim.environment.world import simulate
from tests.sim.scenarios.hostile import hostile

pytestmark = pytest.mark.sim

# Attacks that are rejected immediately would prove nothing, so seeds run until these counts are
# reached.
EXPECTED = Counter(
    {
        "deployer deploy": 10,
        "deployer rollback": 2,
        "deployer PERMISSION_DENIED": 50,
        "deferred/ContinueDeploy done": 3,
        "deferred/ContinueDeploy denied": 1,
        "deferred/AutomaticRollback done": 1,
        "deferred/ContinueRemoval done": 1,
        "deferred/ExpirePreview done": 2,
        "name taken": 1,
        "kill": 1,
        "worker session": 2,
        "worker statuses": 20,
        "worker digest": 3,
        "worker OK": 10,
    }
)


def test_random_attacks_violate_no_invariant() -> None:
    reached = Counter[str]()
    for seed in range(4):
        reached += simulate("hostile", hostile, seed).faults
        if reached >= EXPECTED:
            break
    assert not EXPECTED - reached
