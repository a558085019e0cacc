"""Tests that the ingress router waits while netproxy reserves its ports for other processes."""

from __future__ import annotations

from skep.api import codec
from skep.domain.messages.attach import SetRouterPortsRequest, SetRouterPortsResponse
from skep.domain.rows.problems import Cause, ProblemCode
from skep.domain.spec.service import PROCESS
from skep.domain.tasktext import quote
from skep.netproxy.relay.adapters.reserved_ports import PORT_KEPT
from skep.runtime.env import Env, Service
from skep.worker.agent.engine_calls import EngineCalls
from skep.worker.core.events import Call, CallFailed, CallSucceeded, StartCall, TaskEvent
from skep.worker.engine.adapters.pacing import AgentTime
from skep.worker.engine.network import TaskNetwork
from tests.support.simulated import in_simulation
from tests.unit.worker.agent.router import FACTS, ROUTER, WEB
from tests.unit.worker.fakes import FakeEngine, FakeMachine, no_copies

ADDRESS = "unix:/run/attach.sock"


def test_a_router_starts_when_its_ports_are_free() -> None:
    async def body(env: Env) -> None:
        problems = [f"port 80: {PORT_KEPT}", ""]
        events: list[TaskEvent] = []

        async def handle_request(data: bytes) -> bytes:
            assert codec.decode(SetRouterPortsRequest, data).ports == (80, 443)
            return codec.encode(SetRouterPortsResponse(problem=problems.pop(0), held_ports=(80,)))

        async def report(event: TaskEvent) -> None:
            events.append(event)

        await env.transport.listen(
            ADDRESS, Service({"skep.v1.Netproxy/SetRouterPorts": handle_request})
        )
        machine = FakeMachine()
        engine = FakeEngine(machine, env)
        await engine.prepare(ROUTER, FACTS)
        calls = EngineCalls(
            env,
            {PROCESS: engine},
            TaskNetwork(env, ADDRESS),
            FACTS,
            report,
            no_copies(env),
            AgentTime(env),
        )
        for count in (1, 2):
            calls.start(StartCall(Call.START, ROUTER))
            while len(events) < count:
                await env.clock.sleep(0.1)
            assert sum(machine.starts.values()) == count - 1
        task_id = ROUTER.task.id
        cause = Cause(code=ProblemCode.PORT_HELD, details=(("ports", "80"),))
        reason = quote(f"port 80: {PORT_KEPT}", "a port is in use on the node")
        assert events[0] == CallFailed(task_id, Call.START, reason, True, cause)
        assert isinstance(events[1], CallSucceeded)
        # Ports are not checked for other services.
        await TaskNetwork(env, ADDRESS).check_ports(WEB.spec)
        assert not problems

    in_simulation(body)
