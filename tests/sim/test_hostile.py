"""The hostile deployer and worker violate no invariant, although their calls reach deep code
paths.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from skep.api.methods import METHODS
from tests.sim.environment.world import Scenario, simulate
from tests.sim.hostile.deployer import PERMITTED
from tests.sim.hostile.schema import list_all_fields
from tests.sim.scenarios.hostile import hostile
from tests.sim.scenarios.leaks import leaks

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
# What the deployer does with its own services and volumes.
EXPECTED_ACCESS = Counter(
    {
        "user's task": 20,
        "command in a task": 10,
        "volume export": 2,
        "user's SaveFiles": 2,
        "user's Stage": 2,
        "notification": 1,
    }
)


def test_random_attacks_violate_no_invariant() -> None:
    _run_until("hostile", hostile, EXPECTED)


def test_no_field_of_any_request_leaks_a_canary() -> None:
    fields = list_all_fields(METHODS[method].request for method in PERMITTED)
    expected = EXPECTED_ACCESS + Counter(f"sent {field}" for field in fields)
    # Few seeds reach an export and a notification, so one that does comes first.
    _run_until("leaks", leaks, expected, (4, *range(4)))


def _run_until(
    name: str, scenario: Scenario, expected: Counter[str], seeds: Iterable[int] = range(4)
) -> None:
    reached = Counter[str]()
    for seed in seeds:
        reached += simulate(name, scenario, seed).faults
        if reached >= expected:
            break
    assert not (missing := expected - reached), missing
