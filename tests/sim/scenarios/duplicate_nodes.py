"""The disk of worker w1 is copied to other machines, which then claim to be w1.

An exact copy also has w1's fingerprint, like a disk clone on hardware without an ID. The service
`db` can run only on w1, and must never run twice. No copy may start a task until an administrator
accepts it, and the original must always get back in.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from skep.client import Cluster, FailedPrecondition
from skep.domain.base import SECOND_NS, NodeId
from skep.domain.messages.session import Assignment
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.spec.service import Placement, RestartPolicy, RunSpec, ServiceSpec, TaskSpec
from skep.manager.orchestration.endpoints.service import KEEPALIVE_S
from tests.sim.cluster.cluster import TOLERATED, SimCluster, errors_are_problems, make_nemesis
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.volumes import MachineVolumes
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.returning_nodes import inject_fault
from tests.sim.scenarios.updates import start_cluster

W1 = NodeId("w1")
WITHIN_S = 60.0
STOP_AFTER_S = 12
# Longer than a leader remembers a rejected netproxy.
AWAY_S = 75.0
STORM_S = 60.0


class Stage:
    """A cluster, its worker w1, and the copies of w1. Only machines in `allowed` may run tasks."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.cluster = SimCluster(world)
        self.original = self.cluster.workers[0]
        self.copies: list[Worker] = []
        self.allowed = {self.original.name}
        for worker in self.cluster.workers:
            worker.fingerprint = worker.boot_id = worker.name
        world.always(self._check_one_writer)

    def copy(self, *, is_exact: bool) -> Worker:
        """Copy w1's disks to a new machine that is still powered off."""
        name = f"w{len(self.cluster.workers) + len(self.copies) + 1}"
        addresses = self.cluster.control_addresses
        volumes = MachineVolumes(name, shared={})
        copy = Worker(self.world, volumes, addresses, self._copy_starts, lambda *_: None)
        copy.node_id = W1
        copy.fingerprint = self.original.fingerprint if is_exact else name
        identity = self.world.network.identity(name)
        identity.identity = self.world.network.identity(W1).identity
        identity.key = W1
        for source, target in (
            (self.original.agent, copy.agent),
            (self.original.proxy, copy.proxy),
        ):
            target.disk.copy_from(source.disk)
            target.tolerated = TOLERATED
        self.copies.append(copy)
        self.cluster.outsiders.append(copy)
        return copy

    def _copy_starts(self, copy: Worker, assignment: Assignment, _: Mapping[str, bytes]) -> None:
        if copy.name not in self.allowed:
            self.world.problem(f"violation: the copy {copy.name} starts {assignment.task.name}")

    def _check_one_writer(self) -> None:
        names = [worker.name for worker in (self.original, *self.copies) if runs_db(worker)]
        if len(names) > 1:
            raise Violation(f"db runs twice: on {names}")

    async def until(self, what: str, is_true: Callable[[Node], object]) -> None:
        """Wait until the leader's row for w1 meets a condition."""

        def is_reached() -> bool:
            leader = self.cluster.leader()
            node = None if leader is None else leader.store.tables.get(Node, W1)
            return node is not None and bool(is_true(node))

        await self.world.eventually(what, is_reached, within_s=WITHIN_S)

    async def until_db_runs_on(self, worker: Worker) -> None:
        """Wait until a machine is registered as w1 and runs db."""
        await self.until(
            f"db runs on {worker.name}",
            lambda node: runs_db(worker) and node.description.address == worker.address,
        )

    async def change_leader(self) -> None:
        """Kill the leader, and restart it once another manager is elected."""
        await self.until("there is a leader", lambda _: True)
        old = self.cluster.leader()
        assert old is not None
        process = self.world.nodes[old.config.node_id]
        process.crash()
        await self.until("there is a new leader", lambda _: True)
        process.boot()


def runs_db(worker: Worker) -> bool:
    """Return whether a machine runs a process of db."""
    return any(assignment.task.service_name == "db" for assignment in worker.host.assignments())


def power_on(worker: Worker) -> None:
    """Boot a machine."""
    worker.boot_id = f"{worker.name}.{worker.agent.lives}"
    worker.proxy.boot()
    worker.agent.boot()


def power_off(worker: Worker) -> None:
    """Cut a machine's power."""
    worker.agent.crash(is_power_lost=True)
    worker.proxy.crash(is_power_lost=True)


def _spec(name: str, stop_after_s: int | None = None) -> ServiceSpec:
    task = TaskSpec(
        run=RunSpec(command=(name,), stop_grace_ns=SECOND_NS),
        placement=Placement(constraints=("node.hostname==w1",)),
        restart=RestartPolicy(delay_ns=0),
        stop_after_disconnect_ns=None if stop_after_s is None else stop_after_s * SECOND_NS,
    )
    return ServiceSpec(name=name, task=task)


async def _start(stage: Stage) -> Cluster:
    client = await start_cluster(stage.cluster)
    await client.services.create(_spec("db", STOP_AFTER_S))
    await stage.until_db_runs_on(stage.original)
    return client


async def locked_out(world: World) -> None:
    """Start copies while the original is running, and check that they stay locked out."""
    with errors_are_problems(world):
        stage = Stage(world)
        client, original = await _start(stage), stage.original
        # The copies are made while w1 has a task that it has saved, but not started.
        original.host.behavior.mean_call_s = 1000.0
        await client.services.create(_spec("web"))
        await asyncio.sleep(1.0)
        copies = [stage.copy(is_exact=False), stage.copy(is_exact=True)]
        original.host.behavior.mean_call_s = 0.02
        for copy in copies:
            power_on(copy)
            world.after(5.0, inject_fault(world, copy.agent, "cut"))
        await stage.until("both copies are recorded", lambda node: len(node.duplicates) == 2)

        await asyncio.sleep(KEEPALIVE_S + 1.0)
        version = copies[0].progress.applied_version
        power_off(original)
        await stage.change_leader()
        await stage.until("w1 is down", lambda node: node.state is NodeState.DOWN)
        # The exact copy takes the original's address, and the original gets the other copy's.
        power_off(copies[1])
        copies[1].address, original.address = original.address, copies[0].address
        power_on(copies[1])
        await asyncio.sleep(AWAY_S)
        node = await client.nodes.get(W1)
        if node.state is not NodeState.DOWN or len(node.duplicates) != 2:
            raise Violation(f"a copy has become the node: {node}")
        if copies[0].progress.applied_version > version:
            raise Violation("managers serve the netproxy of a duplicate")
        power_off(copies[0])
        power_on(original)
        await stage.until_db_runs_on(original)
        await stage.until(
            "its netproxy is served", lambda _: original.progress.applied_version > version
        )


async def accepted(world: World) -> None:
    """Start a copy while the original is isolated, and have an administrator accept it."""
    with errors_are_problems(world):
        stage = Stage(world)
        client, original = await _start(stage), stage.original
        await client.services.create(_spec("web"))
        await stage.until("web runs", lambda _: len(original.host.running()) == 2)
        copy = stage.copy(is_exact=False)
        heal = inject_fault(world, original.agent, "cut")
        power_on(copy)
        await stage.until("the copy is recorded", lambda node: node.duplicates)
        for _ in range(int(WITHIN_S)):
            try:
                await client.nodes.accept_duplicate(W1)
                break
            except FailedPrecondition:
                await asyncio.sleep(1.0)
        stage.allowed.add(copy.name)
        await stage.until_db_runs_on(copy)
        heal()
        await stage.until("the original stops its tasks", lambda _: not original.host.running())
        await stage.change_leader()
        await stage.until_db_runs_on(copy)


async def original_returns(world: World) -> None:
    """Let an exact copy pass as an address change while the original is isolated.

    The original must reclaim the node, and neither move may run db twice.
    """
    with errors_are_problems(world):
        stage = Stage(world)
        await _start(stage)
        original, copy = stage.original, stage.copy(is_exact=True)
        stage.allowed.add(copy.name)
        heal = inject_fault(world, original.agent, "cut")
        power_on(copy)
        await stage.until_db_runs_on(copy)
        heal()
        await stage.until_db_runs_on(original)
        await stage.until("the copy is recorded", lambda node: node.duplicates)


async def new_address(world: World) -> None:
    """Change w1's address, first while its tasks are running and then during a reboot."""
    with errors_are_problems(world):
        stage = Stage(world)
        client, original = await _start(stage), stage.original
        original.agent.crash()
        original.address = "127.32.0.20"
        original.agent.boot()
        await stage.until_db_runs_on(original)
        await asyncio.sleep(2 * STOP_AFTER_S)
        if stage.cluster.starts["db.1"] != 1 or not runs_db(original):
            raise Violation("db was restarted")
        power_off(original)
        original.address = "127.32.0.21"
        power_on(original)
        await stage.until_db_runs_on(original)
        if duplicates := (await client.nodes.get(W1)).duplicates:
            raise Violation(f"w1 is recorded as its own duplicate: {duplicates}")


async def storm(world: World) -> None:
    """Inject all fault types while a copy of w1 keeps trying to register.

    No other machine may be mistaken for a duplicate, regardless of what its disk has lost.
    """
    with errors_are_problems(world):
        stage = Stage(world)
        client = await _start(stage)
        copy = stage.copy(is_exact=world.rng("copy").random() < 0.5)
        power_on(copy)
        await stage.until("the copy is recorded", lambda node: node.duplicates)
        nemesis = make_nemesis(stage.cluster)
        await nemesis.run(STORM_S)
        nemesis.heal()
        await stage.until_db_runs_on(stage.original)
        for node in await client.nodes.list():
            addresses = [duplicate.machine.address for duplicate in node.duplicates]
            if addresses != ([copy.address] if node.id == W1 else []):
                raise Violation(f"{node.name} has unexpected duplicates: {addresses}")
