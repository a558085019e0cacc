"""One account's jobs leave a node's slots and time to other accounts."""

from __future__ import annotations

import pytest

from skep.client import connect
from skep.client.errors import FailedPrecondition
from skep.domain import node_limits
from skep.domain.base import replace
from skep.domain.messages.execution import ExecSpec
from skep.domain.principal import CLUSTER_PRINCIPAL, Principal
from skep.domain.spec.service import HealthCheck
from skep.runtime.env import Env
from skep.worker.engine.adapters.pacing import AgentTime, charge_output
from skep.worker.requests import exec, logs
from tests.support.simulated import in_simulation
from tests.unit.manager.api.logs import streaming
from tests.unit.manager.cluster.nodeproxy.proxying import M1, Harness, run_scenario

DORA, EVE = Principal(user="dora"), Principal(user="eve")
PREVIEW = replace(DORA, is_preview=True)


@pytest.mark.parametrize(
    "shares",
    [
        ((DORA, 4), (EVE, 2), (CLUSTER_PRINCIPAL, 2)),
        ((PREVIEW, 2), (DORA, 3), (CLUSTER_PRINCIPAL, 3)),
    ],
)
def test_job_slots_are_shared(
    monkeypatch: pytest.MonkeyPatch, shares: tuple[tuple[Principal, int], ...]
) -> None:
    monkeypatch.setattr(exec, "JOB_SLOTS", 8)

    async def body(harness: Harness) -> None:
        start, principal = harness.runner.start, DORA
        monkeypatch.setattr(
            harness.runner, "start", lambda at, job: start(at, replace(job, principal=principal))
        )
        async with connect([M1], env=harness.env) as cluster:
            sessions = []
            for principal, share in shares:  # noqa: B007
                for _ in range(share):
                    spec = ExecSpec(argv=("echo",), has_input=True)
                    sessions.append(await cluster.tasks.start_exec("t1", spec))
                    await sessions[-1].send(b"here")
                    assert await sessions[-1].receive() is not None
                with pytest.raises(FailedPrecondition, match="job slots of the node"):
                    await cluster.tasks.exec("t1", ExecSpec(argv=("echo",)))
            for session in sessions:
                await session.close()

    run_scenario(body)


def test_checks_starts_and_output_are_paced_per_account() -> None:
    async def body(env: Env) -> None:
        time, started_at = AgentTime(env), env.now()
        for _ in range(51):
            await time.wait_to_check(DORA, None)
        # The first four seconds' worth does not wait.
        assert env.now() - started_at == pytest.approx(1.0, abs=0.1)
        for _ in range(400):
            await time.wait_to_check(EVE, HealthCheck(test=("TCP", "80")))
            await time.wait_to_check(CLUSTER_PRINCIPAL, None)
        assert env.now() - started_at == pytest.approx(1.0, abs=0.1)
        for _ in range(101):
            await time.wait_to_start(DORA)
        assert env.now() - started_at == pytest.approx(2.0, abs=0.2)
        for principal, pause_s in ((DORA, 1.0), (CLUSTER_PRINCIPAL, 0.0)):
            time.meter_output(principal)
            assert charge_output(5 * node_limits.OUTPUT_BYTES_PER_S) == 0
            assert charge_output(1) == pytest.approx(pause_s)

    in_simulation(body)


@pytest.mark.parametrize(("principal", "is_paced"), [(DORA, True), (CLUSTER_PRINCIPAL, False)])
def test_exec_bandwidth_is_limited(
    monkeypatch: pytest.MonkeyPatch, principal: Principal, is_paced: bool
) -> None:
    monkeypatch.setattr(exec, "STREAM_BYTES_PER_S", node_limits.MIN_READ_BYTES)

    async def body(harness: Harness) -> None:
        start = harness.runner.start
        monkeypatch.setattr(
            harness.runner, "start", lambda at, job: start(at, replace(job, principal=principal))
        )
        async with connect([M1], env=harness.env) as cluster:
            spec = ExecSpec(argv=("echo",), has_input=True)
            session = await cluster.tasks.start_exec("t1", spec)
            started_at = harness.env.now()
            for _ in range(6):
                await session.send(b"here")
                assert await session.receive() is not None
            assert (harness.env.now() - started_at > 6) == is_paced
            await session.close()

    run_scenario(body)


@pytest.mark.parametrize(("principal", "is_paced"), [(DORA, True), (CLUSTER_PRINCIPAL, False)])
def test_log_bandwidth_is_limited(
    monkeypatch: pytest.MonkeyPatch, principal: Principal, is_paced: bool
) -> None:
    monkeypatch.setattr(logs, "OUTPUT_BYTES_PER_S", node_limits.MIN_READ_BYTES)
    monkeypatch.setattr("skep.manager.api.logs.service.caller_principal", lambda _: principal)

    async def body(harness: streaming.Harness) -> None:
        started_at = harness.env.now()
        for _ in range(4):
            lines: list[str] = []
            await harness.read(lines)
            assert sorted(lines) == ["first of w1", "first of w2"]
        assert (harness.env.now() - started_at > 6) == is_paced

    streaming.run_scenario(body, range(1))
