"""Seeded chaos tests for the agent: crashes, power failures, disk faults, and leader changes.

At all times, no process is started twice, no counter is reused, no status is reported before it is
on disk (a power failure would reveal that), and the core's invariants hold. After the faults stop,
exactly the assigned tasks are running.
"""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from skep.domain.base import ClusterId, NodeId, TaskId
from skep.domain.messages.session import TaskReport
from skep.domain.rows.states import TERMINAL, DesiredState, TaskState, desired_order
from skep.errors import Rejected, Retryable
from skep.runtime.env import Disk, Env
from skep.worker.agent.agent import Agent
from skep.worker.agent.state_store import PATH, StateStore
from skep.worker.core.agent import AgentCore
from skep.worker.core.events import EventTime
from skep.worker.core.reports import Reports
from tests.sim.environment.world import SeedFailed, SimNode, World, simulate
from tests.unit.worker.fakes import HEALTH, FakeLeader, FakeMachine, agent, assignment

pytestmark = pytest.mark.slow


MANAGERS = tuple(f"127.0.0.{number}:7000" for number in (1, 2, 3))
STEPS = 60
CALM_S = 90.0


class Chaos:
    """A simulated cluster with one worker that injects random faults."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rng: Random = world.rng("chaos")
        self.machine = FakeMachine()
        self.problems: list[str] = []
        self.term = 1
        self.names = 0
        self.leaders: list[FakeLeader] = []
        for number, address in enumerate(MANAGERS):
            node = world.node(f"m{number}")
            self.leaders.append(FakeLeader(node.boot(), address))
            node.env.spawn("serve", self.leaders[-1].serve())
        first = self.leaders[0]
        for leader in self.leaders[1:]:
            # The managers share one database.
            leader.assignments, leader.stored = first.assignments, first.stored
            leader.history = first.history
        self.worker: SimNode = world.node("w1", self._main)
        self.elect(0)

    @property
    def leader(self) -> FakeLeader:
        return next(leader for leader in self.leaders if leader.is_leading)

    async def _main(self, env: Env) -> None:
        worker_agent: Agent = agent(env, self.machine, MANAGERS, self.problems)
        worker_agent.start()
        await asyncio.Event().wait()

    def elect(self, number: int) -> None:
        self.term += 1
        for leader in self.leaders:
            leader.is_leading = leader is self.leaders[number]
            leader.leader_hint = self.rng.choice([MANAGERS[number], "", *MANAGERS])
        self.leader.term = self.term
        for node in range(len(MANAGERS)):
            self.world.network.reset(f"m{node}", "w1")

    async def inject_fault(self) -> None:
        """Inject one random fault or request."""
        rng, machine, disk = self.rng, self.machine, self.worker.disk.behavior
        match rng.randrange(12):
            case 0:
                self.worker.crash()
            case 1:
                self.worker.crash(is_power_lost=True)
                for task_id in sorted(machine.running):
                    machine.end(task_id, 137, "the machine went down")
            case 2:
                self.elect(rng.randrange(len(MANAGERS)))
            case 3:
                disk.sync_error, disk.is_full = rng.choice([(0.0, False), (0.3, False), (0, True)])
            case 4 if machine.running:
                machine.end(rng.choice(sorted(machine.running)), rng.choice([0, 1]))
            case 5:
                self.leader.is_responding = rng.random() < 0.5
                self.leader.is_acknowledging = rng.random() < 0.7
            case 6 | 7 | 8:
                await self._assign()
            case 9 | 10:
                await self._advance_desired_state()
            case 11:
                self.worker.pause()
                self.world.after(rng.uniform(0.1, 10.0), self.worker.resume)
        await asyncio.sleep(rng.expovariate(1.0))
        self.worker.boot()

    async def _assign(self) -> None:
        rng = self.rng
        for _ in range(rng.randint(1, 5)):
            self.names += 1
            name = f"t{self.names}"
            errors = [Retryable("busy"), Retryable("busy"), Rejected("never")]
            self.machine.prepare_errors[name] = rng.sample(errors, rng.choice([0, 0, 1, 2]))
            self.machine.start_errors[name] = rng.sample(errors, rng.choice([0, 0, 0, 1]))
            await self._send_assignment(
                assignment(
                    name,
                    desired=rng.choice([DesiredState.READY, DesiredState.RUNNING]),
                    health=rng.choice([None, HEALTH]),
                    is_published=rng.random() < 0.5,
                )
            )

    async def _advance_desired_state(self) -> None:
        tasks = self.leader.assignments
        if not tasks:
            return
        name = self.rng.choice(sorted(tasks))
        if self.rng.random() < 0.2:
            del tasks[name]
            return
        desired = self.rng.choice(list(DesiredState))
        if desired_order(desired) > desired_order(tasks[name].task.desired_state):
            try:
                await self.leader.set_desired_state(name, desired)
            except Exception as error:
                self.world.trace.note("chaos", f"not sent: {error}")

    async def _send_assignment(self, assigned: object) -> None:
        try:
            await self.leader.assign(assigned)  # type: ignore[arg-type]
        except Exception as error:
            self.world.trace.note("chaos", f"not sent: {error}")

    async def heal(self) -> None:
        self.worker.disk.behavior.sync_error, self.worker.disk.behavior.is_full = 0.0, False
        for leader in self.leaders:
            leader.is_responding = leader.is_acknowledging = True
        self.worker.resume()
        self.elect(0)
        await asyncio.sleep(CALM_S)

    def check(self) -> None:
        for leader in self.leaders:
            self.problems += leader.problems
        for task_id, starts in self.machine.starts.items():
            if starts > 1:
                self.problems.append(f"{task_id} was started {starts} times")
        expected = {
            task_id
            for task_id, assigned in self.leader.assignments.items()
            if assigned.task.desired_state is DesiredState.RUNNING
            and self.leader.state(task_id) is TaskState.RUNNING
        }
        self.problems += self._stuck(expected)
        if self.machine.running != expected:
            self.problems.append(f"running {self.machine.running}, expected {expected}")
        for task_id in set(self.machine.tasks) - set(self.leader.assignments):
            self.problems.append(f"{task_id} was left in the engine")
        for task_id, assigned in self.leader.assignments.items():
            if assigned.task.desired_state is DesiredState.REMOVE and task_id in self.machine.tasks:
                self.problems.append(f"{task_id} was not removed")

    def _stuck(self, running: set[TaskId]) -> list[str]:
        """Describe each task that has not reached its desired state."""
        problems = []
        for task_id, assigned in self.leader.assignments.items():
            state = self.leader.state(task_id)
            is_waiting = (
                state is TaskState.READY and assigned.task.desired_state is DesiredState.READY
            )
            is_terminal = state is not None and state in TERMINAL
            if task_id not in running and not is_waiting and not is_terminal:
                problems.append(f"{task_id} is stuck in {state}")
        return problems


async def scenario(world: World) -> None:
    chaos = Chaos(world)
    world.hesitation = world.rng("pace").choice([0.0, 0.1])
    chaos.worker.boot()
    for _ in range(STEPS):
        await chaos.inject_fault()
    await chaos.heal()
    chaos.check()
    for problem in chaos.problems:
        world.problem(problem)


@pytest.mark.parametrize("seed", range(5))
def test_an_agent_survives_random_faults(seed: int) -> None:
    simulate("worker-chaos", scenario, seed)


def is_bug_detected(seeds: range) -> bool:
    """Return whether the scenario fails for any of the seeds."""
    for seed in seeds:
        try:
            simulate("worker-chaos", scenario, seed)
        except SeedFailed:
            return True
    return False


def test_ablation_reporting_unsaved_statuses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Check that the scenario fails if statuses are reported before they are saved.

    A power failure then loses a counter that was already reported, and the counter is reused.
    """
    take, save = Reports.take_unsaved, AgentCore._save

    def take_as_saved(self: Reports) -> tuple[TaskReport, ...]:
        reports = take(self)
        self.mark_saved(reports)
        return reports

    def save_and_send(self: AgentCore, at: EventTime) -> None:
        save(self, at)
        self._send()

    monkeypatch.setattr(Reports, "take_unsaved", take_as_saved)
    monkeypatch.setattr(AgentCore, "_save", save_and_send)
    assert is_bug_detected(range(30))


def test_ablation_appending_to_the_file_of_an_earlier_process(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Check that the scenario fails if the first save after startup does not rewrite the file.

    Data lost by a failed sync then leaves a gap before the records that follow.
    """
    original_open = StateStore.open

    def open_for_append(disk: Disk, cluster_id: ClusterId, node_id: NodeId) -> StateStore:
        store = original_open(disk, cluster_id, node_id)
        if disk.read(PATH) is not None:
            store._file = disk.open(PATH)
        return store

    monkeypatch.setattr(StateStore, "open", open_for_append)
    assert is_bug_detected(range(60))
