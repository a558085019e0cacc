"""Tests for the agent with a simulated leader, engine, and disk, including faults."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import pytest

from skep.api import codec
from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.messages.session import (
    LeaderMessage,
    LogMessage,
    LogsCanceled,
    LogStreamRequest,
    ManagerAddresses,
    TaskLogRequest,
)
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.nodes import NodeDescription
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.stopping import StopPolicy, with_stop_policy
from skep.domain.tasktext import reveal
from skep.errors import Rejected, Retryable
from skep.runtime.env import Env, Stream
from skep.worker.agent.agent import Agent
from skep.worker.core.stopping import DRAIN_DEADLINE_S
from skep.worker.engine.protocol import NodeFacts
from tests.sim.environment.world import SimNode, World, simulate
from tests.unit.worker.fakes import (
    HEALTH,
    FakeEngine,
    FakeLeader,
    FakeMachine,
    agent,
    assignment,
)

pytestmark = pytest.mark.slow


SEEDS = range(5)
M1, M2 = "127.0.0.1:7000", "127.0.0.2:7000"


@dataclass
class Harness:
    """A worker and its machine, with managers m1 (the leader) and m2."""

    world: World
    machine: FakeMachine
    worker: SimNode
    m1: FakeLeader
    m2: FakeLeader
    agents: list[Agent]

    async def until(
        self, description: str, condition: Callable[[], bool], within_s: float = 20.0
    ) -> float:
        return await self.world.eventually(description, condition, within_s=within_s)

    async def until_state(self, task_id: str, state: TaskState) -> float:
        return await self.until(
            f"{task_id} is {state.value}", lambda: self.m1.state(task_id) is state
        )


def run_scenario(body: Callable[[Harness], Awaitable[None]], seeds: range = SEEDS) -> None:
    async def scenario(world: World) -> None:
        machine = FakeMachine()
        agents: list[Agent] = []
        problems: list[str] = []

        async def main(env: Env) -> None:
            agents.append(agent(env, machine, (M1, M2), problems))
            agents[-1].start()
            await asyncio.Event().wait()

        leaders = []
        for name, address in (("m1", M1), ("m2", M2)):
            node = world.node(name)
            leader = FakeLeader(node.boot(), address)
            node.env.spawn("serve", leader.serve())
            leaders.append(leader)
        m1, m2 = leaders
        m2.is_leading, m2.leader_hint = False, M1
        worker = world.node("w1", main)
        worker.boot()
        await body(Harness(world, machine, worker, m1, m2, agents))
        for problem in [*m1.problems, *m2.problems, *problems]:
            world.problem(problem)

    for seed in seeds:
        simulate("worker", scenario, seed)


def test_task_runs_and_status_is_reported() -> None:
    async def body(harness: Harness) -> None:
        harness.m1.assignments[TaskId("t1")] = assignment()
        await harness.until_state("t1", TaskState.RUNNING)
        assert harness.machine.running == {"t1"}
        assert harness.m1.stored[TaskId("t1")].pid == 101

    run_scenario(body)


def test_prepare_progress_is_reported_to_leader() -> None:
    async def body(harness: Harness) -> None:
        harness.machine.reports["t1"] = ["pulling web"]
        harness.machine.call_duration_s = 1.0
        harness.m1.assignments[TaskId("t1")] = assignment()
        await harness.until(
            "progress is reported",
            lambda: (
                TaskId("t1") in harness.m1.stored
                and harness.m1.stored[TaskId("t1")].message == "pulling web"
            ),
        )
        await harness.until_state("t1", TaskState.RUNNING)

    run_scenario(body)


def test_burst_of_assignments_is_saved_and_reported_in_batches() -> None:
    async def body(harness: Harness) -> None:
        names = [f"t{number}" for number in range(50)]
        await harness.until("a session", lambda: harness.m1.has_session)
        await harness.m1.assign(*[assignment(name) for name in names])
        await harness.until(
            "all tasks are running",
            lambda: all(harness.m1.state(n) is TaskState.RUNNING for n in names),
        )
        assert harness.agents[0].view.saves <= 10
        assert harness.m1.batches <= 10

    run_scenario(body)


def test_full_disk_is_logged_once_and_tasks_resume_afterward(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def body(harness: Harness) -> None:
        await harness.until("a session", lambda: harness.m1.has_session)
        harness.worker.disk.behavior.is_full = True
        await harness.m1.assign(assignment("t1"))
        await harness.until("attempts", lambda: harness.agents[0].view.save_failures >= 5)
        assert len([record for record in caplog.records if "failed why=" in record.message]) == 1
        harness.worker.disk.behavior.is_full = False
        await harness.until_state("t1", TaskState.RUNNING)

    run_scenario(body, range(1))


def test_stopped_task_reports_shutdown_with_exit_code() -> None:
    async def body(harness: Harness) -> None:
        harness.m1.assignments[TaskId("t1")] = assignment()
        await harness.until_state("t1", TaskState.RUNNING)
        await harness.m1.set_desired_state("t1", DesiredState.SHUTDOWN)
        await harness.until_state("t1", TaskState.SHUTDOWN)
        assert harness.m1.stored[TaskId("t1")].exit_code == 143
        assert "t1" in harness.machine.tasks
        await harness.m1.set_desired_state("t1", DesiredState.REMOVE)
        await harness.until("removed", lambda: "t1" not in harness.machine.tasks)

    run_scenario(body)


def test_restarted_agent_uses_latest_stop_policy_without_leader() -> None:
    policy = StopPolicy(signal="SIGINT", grace_ns=20 * SECOND_NS)

    async def body(harness: Harness) -> None:
        assigned = assignment(health=HEALTH)
        harness.m1.assignments[TaskId("t1")] = assigned
        await harness.until_state("t1", TaskState.RUNNING)
        task = replace(assigned.spec.task, run=with_stop_policy(assigned.spec.task.run, policy))
        await harness.m1.assign(replace(assigned, spec=replace(assigned.spec, task=task)))
        await asyncio.sleep(1.0)
        for name in ("m1", "m2"):
            harness.world.nodes[name].crash()
        harness.worker.crash()
        harness.worker.boot()
        harness.machine.probe_failures["t1"] = "sick"
        await harness.until("the task is stopped", lambda: harness.machine.stops == {"t1": policy})

    run_scenario(body)


@pytest.mark.parametrize(
    ("code", "state", "error"),
    [(0, TaskState.COMPLETE, ""), (3, TaskState.FAILED, "task: non-zero exit (3): it broke")],
)
def test_task_that_exits_on_its_own_reports_final_state(
    code: int, state: TaskState, error: str
) -> None:
    async def body(harness: Harness) -> None:
        harness.m1.assignments[TaskId("t1")] = assignment()
        await harness.until_state("t1", TaskState.RUNNING)
        harness.machine.end("t1", code, "it broke")
        await harness.until_state("t1", state)
        assert harness.m1.stored[TaskId("t1")].exit_code == code
        assert reveal(harness.m1.stored[TaskId("t1")].error) == error

    run_scenario(body)


def test_ready_task_starts_only_when_desired_state_is_running() -> None:
    async def body(harness: Harness) -> None:
        harness.m1.assignments[TaskId("t1")] = assignment(desired=DesiredState.READY)
        await harness.until_state("t1", TaskState.READY)
        await asyncio.sleep(5.0)
        assert not harness.machine.running
        await harness.m1.set_desired_state("t1", DesiredState.RUNNING)
        await harness.until_state("t1", TaskState.RUNNING)

    run_scenario(body)


def test_permanent_errors_reject_a_task_and_temporary_ones_are_retried() -> None:
    async def body(harness: Harness) -> None:
        harness.machine.prepare_errors["t1"] = [Rejected("no such user")]
        harness.machine.prepare_errors["t2"] = [Retryable("busy"), Retryable("busy")]
        harness.machine.start_errors["t3"] = [Rejected("no such program")]
        for name in ("t1", "t2", "t3"):
            harness.m1.assignments[TaskId(name)] = assignment(name)
        await harness.until_state("t1", TaskState.REJECTED)
        await harness.until_state("t2", TaskState.RUNNING)
        await harness.until_state("t3", TaskState.FAILED)
        assert reveal(harness.m1.stored[TaskId("t1")].error) == "no such user"
        assert reveal(harness.m1.stored[TaskId("t3")].error) == "no such program"

    run_scenario(body)


def test_health_check_gates_running_and_fails_unhealthy_task() -> None:
    async def body(harness: Harness) -> None:
        harness.machine.probe_failures["t1"] = "not yet"
        harness.m1.assignments[TaskId("t1")] = assignment(health=HEALTH)
        await harness.until_state("t1", TaskState.STARTING)
        await asyncio.sleep(1.5)
        del harness.machine.probe_failures["t1"]
        await harness.until_state("t1", TaskState.RUNNING)
        harness.machine.probe_failures["t1"] = "connection refused"
        await harness.until_state("t1", TaskState.FAILED)
        assert reveal(harness.m1.stored[TaskId("t1")].error) == "unhealthy: connection refused"
        assert harness.m1.stored[TaskId("t1")].exit_code == 143
        assert not harness.machine.running

    run_scenario(body)


def test_published_task_keeps_running_until_drained() -> None:
    async def body(harness: Harness) -> None:
        harness.m1.assignments[TaskId("t1")] = assignment(is_published=True)
        harness.m1.assignments[TaskId("t2")] = assignment("t2", is_published=True)
        for name in ("t1", "t2"):
            await harness.until_state(name, TaskState.RUNNING)
            await harness.m1.set_desired_state(name, DesiredState.SHUTDOWN)
        await asyncio.sleep(1.0)
        assert harness.machine.running == {"t1", "t2"}
        await harness.m1.report_drained("t1")
        await harness.until_state("t1", TaskState.SHUTDOWN)
        assert harness.machine.running == {"t2"}
        waited_s = await harness.until_state("t2", TaskState.SHUTDOWN)
        assert DRAIN_DEADLINE_S - 2.0 < waited_s < DRAIN_DEADLINE_S

    run_scenario(body)


def test_worker_follows_leader_redirects() -> None:
    async def body(harness: Harness) -> None:
        harness.m1.is_leading = False
        harness.m2.is_leading, harness.m2.term = True, 2
        harness.m1.leader_hint = M2
        harness.m2.assignments[TaskId("t1")] = assignment()
        await harness.until("m2 is the leader", lambda: harness.m2.state("t1") is TaskState.RUNNING)
        harness.m1.is_leading, harness.m1.term = True, 3
        harness.m2.is_leading, harness.m2.leader_hint = False, M1
        harness.m1.assignments, harness.m1.stored = harness.m2.assignments, harness.m2.stored
        harness.world.network.reset("m2", "w1")
        await harness.until("m1 is the leader", lambda: harness.m1.has_session, within_s=30.0)
        await asyncio.sleep(1.0)
        assert harness.machine.starts == {"t1": 1}
        assert harness.m1.registrations[-1].highest_term == 2

    run_scenario(body)


def test_at_most_once_task_has_watchdog_when_running() -> None:
    """The agent could die or hang right after the start, leaving nothing to stop the task."""
    assigned = assignment()
    exclusive = replace(assigned.spec.task, stop_after_disconnect_ns=5 * SECOND_NS)

    async def body(harness: Harness) -> None:
        await harness.until("a session", lambda: harness.m1.has_session)
        await harness.m1.assign(replace(assigned, spec=replace(assigned.spec, task=exclusive)))
        await harness.until_state("t1", TaskState.RUNNING)
        assert harness.machine.wrap_handler == {"t1"}

    run_scenario(body)


def test_description_update_reaches_leader_without_restarting_tasks() -> None:
    description = NodeDescription(hostname="w1", attributes=(("network.encryption", "wireguard"),))

    async def body(harness: Harness) -> None:
        await harness.until("a session", lambda: harness.m1.has_session)
        await harness.m1.assign(assignment())
        await harness.until_state("t1", TaskState.RUNNING)
        harness.agents[-1].update_description(description)
        await harness.until("news", lambda: harness.m1.registrations[-1].description == description)
        await harness.until("a session", lambda: harness.m1.has_session)
        await asyncio.sleep(1.0)
        assert harness.machine.starts == {"t1": 1}
        assert harness.m1.is_in("t1", TaskState.RUNNING)

    run_scenario(body)


def test_stale_leader_is_rejected() -> None:
    async def body(harness: Harness) -> None:
        harness.m1.term = 5
        await harness.until("a session", lambda: harness.m1.has_session)
        await asyncio.sleep(1.0)
        harness.m1.is_leading, harness.m1.leader_hint = False, M2
        harness.m2.is_leading, harness.m2.term = True, 4
        harness.m2.assignments[TaskId("t1")] = assignment()
        harness.world.network.reset("m1", "w1")
        await asyncio.sleep(20.0)
        assert harness.m2.registrations
        assert harness.machine.calls == []

    run_scenario(body)


def test_worker_reconnects_after_three_missed_heartbeats() -> None:
    async def body(harness: Harness) -> None:
        await harness.until("a session", lambda: harness.m1.has_session)
        harness.m1.is_responding = False
        hellos = len(harness.m1.registrations)
        elapsed_s = await harness.until("again", lambda: len(harness.m1.registrations) > hellos)
        assert 4.0 < elapsed_s < 9.0

    run_scenario(body)


def test_without_managers_tasks_keep_running_and_are_not_restarted() -> None:
    async def body(harness: Harness) -> None:
        for name in ("t1", "t2"):
            harness.m1.assignments[TaskId(name)] = assignment(name)
        await harness.until_state("t2", TaskState.RUNNING)
        harness.world.nodes["m1"].crash()
        harness.world.nodes["m2"].crash()
        await asyncio.sleep(10.0)
        harness.machine.end("t1", 1)
        await asyncio.sleep(60.0)
        assert harness.machine.running == {"t2"}
        node = harness.world.nodes["m1"]
        harness.m1.env = node.boot()
        harness.m1.term = 2
        node.env.spawn("serve", harness.m1.serve())
        await harness.until_state("t1", TaskState.FAILED)
        assert harness.machine.starts == {"t1": 1, "t2": 1}

    run_scenario(body)


@pytest.mark.parametrize("is_power_lost", [False, True])
def test_restarted_agent_adopts_running_tasks_and_reports_exited_tasks(is_power_lost: bool) -> None:
    async def body(harness: Harness) -> None:
        for name in ("t1", "t2"):
            harness.m1.assignments[TaskId(name)] = assignment(name, health=HEALTH)
        await harness.until_state("t1", TaskState.RUNNING)
        await harness.until_state("t2", TaskState.RUNNING)
        pid = harness.m1.stored[TaskId("t1")].pid
        counter = harness.m1.stored[TaskId("t1")].counter
        harness.worker.crash(is_power_lost=is_power_lost)
        await asyncio.sleep(1.0)
        harness.machine.end("t2", 7)
        harness.worker.boot()
        await harness.until_state("t2", TaskState.FAILED)
        assert harness.m1.stored[TaskId("t2")].exit_code == 7
        await asyncio.sleep(5.0)
        assert harness.m1.stored[TaskId("t1")].pid == pid
        assert harness.m1.stored[TaskId("t1")].counter == counter
        assert harness.machine.starts == {"t1": 1, "t2": 1}
        harness.machine.end("t1", 8)
        await harness.until_state("t1", TaskState.FAILED)

    run_scenario(body)


def test_unassigned_tasks_are_stopped_and_forgotten() -> None:
    async def body(harness: Harness) -> None:
        for name in ("t1", "t2", "t3"):
            harness.m1.assignments[TaskId(name)] = assignment(name)
        await harness.until_state("t3", TaskState.RUNNING)
        await harness.m1.unassign("t1")
        await harness.until("t1 is gone", lambda: "t1" not in harness.machine.tasks)
        harness.worker.crash()
        del harness.m1.assignments[TaskId("t2")]
        await harness.until("noticed", lambda: not harness.m1.has_session)
        harness.worker.boot()
        await harness.until("t2 is gone", lambda: set(harness.machine.tasks) == {"t3"})
        assert harness.machine.running == {"t3"}
        # The task is not restored from disk either.
        await asyncio.sleep(1.0)
        harness.worker.crash(is_power_lost=True)
        harness.worker.boot()
        await asyncio.sleep(10.0)
        assert set(harness.machine.tasks) == {"t3"}

    run_scenario(body)


def test_orphaned_tasks_run_until_a_leader_is_known_and_are_then_removed() -> None:
    async def body(harness: Harness) -> None:
        harness.m1.is_leading = False
        harness.worker.crash()
        helper = harness.world.node("helper").boot()
        engine = FakeEngine(harness.machine, helper)
        for name in ("old", "new"):
            await engine.prepare(assignment(name), NodeFacts(node_id="w1", hostname="w1"))
            await engine.start(assignment(name).task.id)
        harness.worker.boot()
        await asyncio.sleep(30.0)
        assert harness.machine.running == {"old", "new"}
        harness.m1.assignments[TaskId("new")] = assignment("new")
        harness.m1.is_leading = True
        await harness.until("old is gone", lambda: set(harness.machine.tasks) == {"new"})
        await harness.until_state("new", TaskState.RUNNING)
        assert harness.machine.starts == {"old": 1, "new": 1}

    run_scenario(body)


def test_logs_use_separate_streams_until_canceled() -> None:
    async def body(harness: Harness) -> None:
        pages: list[str] = []

        async def publish(stream: Stream) -> None:
            while (frame := await stream.receive()) is not None:
                message = codec.decode(LogMessage, frame)
                if message.header is not None:
                    pages.append(f"{message.header.node_id} {message.header.stream_id}")
                if message.page is not None:
                    pages.extend(line.text.decode() for line in message.page.lines)

        harness.m1.extra_streams["skep.v1.Workers/PublishLogs"] = publish
        await harness.until("a session", lambda: harness.m1.has_session)
        harness.machine.write("t1", 1, "one")
        tasks = (TaskLogRequest(task_id=TaskId("t1")),)
        for stream_id in ("o1", "o2"):
            request = LogStreamRequest(
                stream_id=stream_id, tasks=tasks, follow=True, principal=CLUSTER_PRINCIPAL
            )
            await harness.m1.send(LeaderMessage(logs=request))
        await harness.until("both", lambda: pages.count("one") == 2)
        assert {"w1 o1", "w1 o2"} <= set(pages)
        await harness.m1.send(LeaderMessage(logs_canceled=LogsCanceled(stream_id="o1")))
        await harness.until("one reader remains", lambda: len(harness.machine.readers) == 1)
        harness.machine.write("t1", 2, "two")
        await harness.until("the second stream continues", lambda: pages.count("two") == 1)
        # Closing the session cancels its log requests.
        harness.m1.is_leading = False
        await harness.m1.hang_up()
        await harness.until("no readers remain", lambda: not harness.machine.readers)
        assert not harness.agents[0].logs.running

    run_scenario(body)


def test_worker_finds_managers_added_after_it_was_configured() -> None:
    address = "127.0.0.3:7000"

    async def body(harness: Harness) -> None:
        await harness.until("m1 has a session", lambda: harness.m1.has_session)
        new_leader = FakeLeader(harness.world.node("m3").boot(), address)
        await new_leader.serve()
        await harness.m1.send(LeaderMessage(managers=ManagerAddresses(addresses=(address,))))
        await asyncio.sleep(1.0)
        harness.worker.crash(is_power_lost=True)
        harness.world.nodes["m1"].crash()
        harness.world.nodes["m2"].crash()
        harness.worker.boot()
        await harness.until("m3 has a session", lambda: new_leader.has_session)

    run_scenario(body)
