"""Tests that configs, secrets, and credentials reach a worker in time and stay in memory."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from skep.domain.base import TaskId, replace
from skep.domain.messages.session import Assignment, FileDependency, FileKind, RegistryCredentials
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.storage import FileReference
from skep.runtime.env import Env
from skep.worker.engine.dependencies import Dependencies
from tests.sim.environment.world import SimNode, World, simulate
from tests.unit.worker.fakes import FakeLeader, FakeMachine, agent, assignment

M1 = "127.0.0.1:7000"
SEEDS = range(5)
SECRET = FileDependency(id="s", name="word", kind=FileKind.SECRET, data=b"hunter2-secret")
CONFIG = FileDependency(id="c", name="conf", kind=FileKind.CONFIG, data=b"hunter2-config")
LOGIN = RegistryCredentials(server="r.io", username="u", password="hunter2-login")


@dataclass
class Harness:
    """A worker, its leader, and the dependencies of each agent process."""

    world: World
    leader: FakeLeader
    worker: SimNode
    machine: FakeMachine = field(default_factory=FakeMachine)
    dependencies: list[Dependencies] = field(default_factory=list)
    secrets_seen: list[tuple[str, FileDependency | None]] = field(default_factory=list)

    async def run_agent(self, env: Env) -> None:
        self.dependencies.append(Dependencies())
        self.machine.on_prepare = self._on_prepare
        agent(env, self.machine, (M1,), dependencies=self.dependencies[-1]).start()
        await asyncio.Event().wait()

    def _on_prepare(self, assigned: Assignment) -> None:
        for reference in assigned.spec.task.run.secrets:
            self.secrets_seen.append(
                (assigned.task.id, self.dependencies[-1].files.get(reference.id))
            )

    async def until_running(self, task_id: str) -> None:
        await self.world.eventually(
            f"{task_id} runs", lambda: self.leader.is_in(task_id, TaskState.RUNNING), within_s=20.0
        )


def assignment_with_secret(task_id: str) -> Assignment:
    assigned = assignment(task_id)
    run = replace(assigned.spec.task.run, secrets=(FileReference(name="word", id="s"),))
    return replace(assigned, spec=replace(assigned.spec, task=replace(assigned.spec.task, run=run)))


async def dependencies_scenario(world: World) -> None:
    manager = world.node("m1")
    leader = FakeLeader(manager.boot(), M1)
    manager.env.spawn("serve", leader.serve())
    leader.files = {"s": SECRET, "c": CONFIG}
    leader.logins = (LOGIN,)
    leader.assignments[TaskId("t1")] = assignment_with_secret("t1")
    harness = Harness(world, leader, world.node("w1"))
    harness.worker.main = harness.run_agent
    harness.worker.boot()
    await harness.until_running("t1")
    [dependencies] = harness.dependencies
    assert dependencies.files == {"s": SECRET, "c": CONFIG}
    assert dependencies.logins == {"r.io": LOGIN}
    await leader.change_dependencies(removed=["c"], logins=[])
    await world.eventually(
        "the credentials are removed", lambda: dependencies.logins == {}, within_s=1.0
    )
    assert set(dependencies.files) == {"s"}

    # The agent restarts while there is no leader. No task may be prepared without its files.
    leader.is_leading = False
    leader.assignments[TaskId("t2")] = assignment_with_secret("t2")
    harness.worker.crash()
    harness.worker.boot()
    await world.eventually(
        "the agent restarts", lambda: len(harness.dependencies) == 2, within_s=5.0
    )
    leader.is_leading = True
    await harness.until_running("t2")
    assert set(harness.dependencies[1].files) == {"s"}
    assert harness.secrets_seen == [("t1", SECRET), ("t2", SECRET)]

    await leader.set_desired_state("t1", DesiredState.SHUTDOWN)
    disk = harness.worker.disk
    assert disk.names()
    for name in disk.names():
        content = disk.content(name)
        assert content is not None
        assert b"hunter2" not in bytes(content.visible), name


def test_dependencies_arrive_before_prepare_and_never_reach_disk() -> None:
    for seed in SEEDS:
        simulate("dependencies", dependencies_scenario, seed)
