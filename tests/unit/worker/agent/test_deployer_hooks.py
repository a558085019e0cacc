"""A deployer's `pre_stop` hooks do not run in a task that only admins may enter."""

from __future__ import annotations

from unittest import mock

import pytest

from skep.domain.base import replace
from skep.domain.principal import CLUSTER_PRINCIPAL, Principal
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import PROCESS
from skep.errors import Rejected
from skep.runtime.env import Env
from skep.worker.agent.engine_calls import EngineCalls
from skep.worker.core.events import Call, CallFailed, StartCall
from skep.worker.engine.adapters.pacing import AgentTime
from skep.worker.engine.protocol import NodeFacts
from tests.support.principals import DEPLOYER_PRINCIPAL
from tests.support.simulated import in_simulation
from tests.unit.worker.fakes import assignment, no_copies


@pytest.mark.parametrize("principal", [CLUSTER_PRINCIPAL, DEPLOYER_PRINCIPAL], ids=str)
def test_volumes_are_checked_before_a_deployers_hook(principal: Principal) -> None:
    spec = assignment().spec
    run = replace(spec.task.run, pre_stop=(Hook(command=("id",)),))
    spec = replace(spec, task=replace(spec.task, run=run))
    engine, report = mock.AsyncMock(), mock.AsyncMock()
    engine.run_hook.return_value = ""
    check = mock.AsyncMock(side_effect=Rejected("only admins"))

    async def body(env: Env) -> None:
        facts, time = NodeFacts(node_id="w1", hostname="w1"), AgentTime(env)
        calls = EngineCalls(
            env, {PROCESS: engine}, None, facts, report, no_copies(env), time, check
        )
        calls.start(StartCall(Call.PRE_STOP, replace(assignment(), spec=spec, principal=principal)))
        while not report.called:
            await env.clock.sleep(0.1)

    in_simulation(body)
    assert engine.run_hook.called is principal.is_admin
    assert isinstance(report.call_args.args[0], CallFailed) is not principal.is_admin
