"""Tests that the agent replaces the ingress router's health check with the built-in probe."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.ingress import PING_PROBE, has_default_check
from skep.domain.spec.service import PROCESS, HealthCheck, ServiceSpec
from skep.errors import Retryable
from skep.runtime.env import Env
from skep.worker.agent.engine_calls import EngineCalls
from skep.worker.core.events import Call, CallSucceeded, StartCall, TaskEvent
from skep.worker.engine.adapters.pacing import AgentTime
from tests.support.simulated import in_simulation
from tests.unit.worker.agent.router import FACTS, ROUTER
from tests.unit.worker.fakes import FakeEngine, FakeMachine, no_copies

# Agents recognize this check by its value, so it must not change.
CHECK = HealthCheck(
    test=(
        *("CMD", "traefik", "healthcheck", "--ping.entryPoint=ping"),
        "--entryPoints.ping.address=127.0.0.1:7419",
    ),
    interval_ns=10 * SECOND_NS,
    timeout_ns=5 * SECOND_NS,
    start_period_ns=30 * SECOND_NS,
    start_interval_ns=SECOND_NS,
)


def with_check(check: HealthCheck | None) -> ServiceSpec:
    task = ROUTER.spec.task
    return replace(ROUTER.spec, task=replace(task, run=replace(task.run, health=check)))


def test_only_the_default_check_of_a_router_is_replaced() -> None:
    assert has_default_check(ROUTER.spec)
    assert has_default_check(with_check(CHECK))
    assert not has_default_check(replace(ROUTER.spec, labels=()))
    for check in (None, HealthCheck(test=("NONE",)), replace(CHECK, retries=1)):
        assert not has_default_check(with_check(check))


@pytest.mark.parametrize("can_probe", [True, False])
def test_command_runs_only_if_the_probe_cannot(can_probe: bool) -> None:
    tests: list[tuple[str, ...]] = []
    events: list[TaskEvent] = []

    class Engine(FakeEngine):
        async def probe(self, task_id: TaskId, health: HealthCheck) -> str | None:
            if health.is_builtin and not can_probe:
                raise Retryable("not permitted")
            tests.append(health.test)
            return "failed"

    async def report(event: TaskEvent) -> None:
        events.append(event)

    async def body(env: Env) -> None:
        tests.clear()
        events.clear()
        calls = EngineCalls(
            env,
            {PROCESS: Engine(FakeMachine(), env)},
            None,
            FACTS,
            report,
            no_copies(env),
            AgentTime(env),
        )
        calls.start(StartCall(Call.PROBE, ROUTER, health=CHECK))
        while not events:
            await env.clock.sleep(0.1)
        assert isinstance(events[0], CallSucceeded)
        assert tests == [PING_PROBE.test if can_probe else CHECK.test]

    in_simulation(body)
