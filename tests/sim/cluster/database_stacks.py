"""A cluster with one database per kind of storage, and a record of how each was replaced.

All databases start on one node and all other nodes are idle, so any task that is free to move does
move. Tasks ignore their stop signal, so a replacement that does not wait overlaps with them.
"""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial

from skep.client import Cluster
from skep.domain.base import TaskId, replace
from skep.domain.messages.control import ResolveImage
from skep.domain.messages.restores import RecoveryAction
from skep.domain.messages.session import Assignment
from skep.domain.rows.nodes import Availability
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec, StackSpec
from tests.sim.checkers.data import EMPTY_STORAGE, Process
from tests.sim.cluster import lifecycle
from tests.sim.cluster.cluster import WORKERS, SimCluster
from tests.sim.cluster.databases import Kind, Role, add_partner, make_database
from tests.sim.cluster.operator_services import with_release
from tests.sim.environment.world import World
from tests.sim.scenarios.returning_nodes import all_converged
from tests.sim.scenarios.updates import start_cluster

# Replaces the default of five minutes, which would dominate the simulation time.
STOP_AFTER_S = 15
# Upper bound for a replacement that waits for nothing, including detection of a lost node.
IMMEDIATE_S = 12.0
# Upper bound for a replacement that waits only for fencing.
FENCED_S = 40.0
SETTLED_WITHIN_S = 60.0


class Outcome(enum.Enum):
    """What happens to the replacement. Values are the cells in docs/concepts/data-safety.md."""

    SAME_NODE = "same node"
    ANY_NODE = "any node"
    AFTER_FENCING = "waits for fencing"
    AFTER_RETURN = "waits for the node"
    AFTER_MOUNT = "waits for the disk"
    AFTER_RESUME = "waits for an admin"
    AFTER_DECISION = "requires manual recovery"


@dataclass
class Cell:
    """Observed result for one database. `outcome` is None if its task was not replaced."""

    outcome: Outcome | None = None
    violations: list[str] = field(default_factory=list)


class Databases:
    """One database stack per kind of storage, and the observed results.

    `awaited` is the outcome to record for a task that starts now.
    """

    client: Cluster

    def __init__(self, world: World, workers: int = WORKERS, role: Role = Role.ALONE) -> None:
        self.role = role
        self.world = world
        self.cluster = SimCluster(world, has_storage=True, workers=workers)
        self.home = self.cluster.workers[0]
        self.specs = {
            kind: make_database(f"{name_stack(kind)}_db", kind, _name_data(kind)) for kind in Kind
        }
        self.cells = {kind: Cell() for kind in Kind}
        self.awaited: Outcome | None = None
        self._awaited_by: dict[TaskId, Outcome | None] = {}
        self._before: dict[Kind, tuple[TaskId | None, set[int]]] = {}
        self._is_started = False
        self.cluster.checker.data.fail = self._note_violation
        for worker in self.cluster.workers:
            worker.volumes.connect_storage()
            worker.host.behavior.ignores_signal = 1.0
            worker.host.on_start = partial(self._note_start, worker.host.on_start)

    def keep_only(self, *kinds: Kind) -> None:
        """Stop deploying and observing all other databases."""
        self.specs = {kind: self.specs[kind] for kind in kinds}
        self.cells = {kind: self.cells[kind] for kind in kinds}

    async def start(self) -> None:
        """Start the cluster, unless it is running."""
        if not self._is_started:
            self.client, self._is_started = await start_cluster(self.cluster), True

    def leave_data(self) -> None:
        """Put data into each database's storage, as seen from the home node, before any deploy."""
        for kind, spec in self.specs.items():
            (mount,) = spec.task.run.mounts
            directory = self.home.volumes.open(mount, mount.source, spec.task.engine)
            self.cluster.checker.data.note_existing(spec.name, directory)
            self._before[kind] = None, set(directory.generations)

    async def create(self, *, releases: int = 1, declared: int = 1) -> None:
        """Start the cluster, deploy this many releases on the home node, and write data.

        The specs have `declared` replicas, and the services are then scaled to one.
        """
        self.specs = {kind: replace(spec, replicas=declared) for kind, spec in self.specs.items()}
        await self.start()
        other_nodes = [worker.name for worker in self.cluster.workers[1:]]
        for name in other_nodes:
            await self.client.nodes.update(name, availability=Availability.PAUSE)
        for number in range(releases):
            await self.deploy(partial(with_release, name=f"v{number + 1}"))
            await self.settle(declared)
        if declared > 1:
            await self.scale(1)
            await self.settle()
        for name in other_nodes:
            await self.client.nodes.update(name, availability=Availability.ACTIVE)
        for kind in self.specs:
            (process,) = self._list_processes(kind)
            assert process.machine == self.home.name, process
            assert len(process.mounts) == (kind is not Kind.NONE), process
        self.write()

    def write(self) -> None:
        """Make each running database write data that its successor must have."""
        for kind in self.specs:
            for process in self._list_processes(kind):
                self.cluster.checker.data.write(process, is_single=True)
                written = self._before.get(kind, (None, set()))[1] | _list_generations(process)
                self._before[kind] = process.task.id, written

    async def deploy(
        self, change: Callable[[ServiceSpec], ServiceSpec], *, prune: bool = True
    ) -> None:
        """Deploy all stacks with a changed spec."""
        self.specs = {kind: change(spec) for kind, spec in self.specs.items()}
        for kind, spec in self.specs.items():
            services = add_partner(spec, f"{name_stack(kind)}_partner", self.role)
            stack = StackSpec(name=name_stack(kind), services=services)
            await self.client.stacks.deploy(stack, prune=prune, resolve_image=ResolveImage.NEVER)

    async def for_each(self, act: Callable[[str], Awaitable[object]]) -> None:
        """Call `act` with the name of each service."""
        for spec in self.specs.values():
            await act(spec.name)

    async def scale(self, replicas: int) -> None:
        """Scale all services, without waiting."""
        await self.for_each(partial(self.client.services.scale, replicas=replicas))

    def rename(self, spec: ServiceSpec) -> ServiceSpec:
        """Return the spec under a new name that is intended to take over its data."""
        self.cluster.checker.data.note_rename(spec.name, f"{spec.name}2")
        return replace(spec, name=f"{spec.name}2")

    async def drain_home(self, for_s: float) -> None:
        """Drain the home node, and activate it again after this many seconds."""
        await self.client.nodes.update(self.home.name, availability=Availability.DRAIN)
        await asyncio.sleep(for_s)
        self.awaited = Outcome.AFTER_RETURN
        await self.client.nodes.update(self.home.name, availability=Availability.ACTIVE)

    async def settle(self, replicas: int = 1) -> None:
        """Wait until all updates have finished and each database has this many processes."""

        members = 1 if self.role is Role.ALONE else 2

        def is_settled() -> bool:
            updates = (row.update for row in lifecycle.read_tables(self.cluster).all(Stack))
            return (
                len(self.cluster.list_running()) == members * replicas * len(self.specs)
                and not any(update and update.state.is_active for update in updates)
                and all_converged(self.cluster)
            )

        await asyncio.sleep(1.0)
        await self.world.eventually("all databases run", is_settled, within_s=SETTLED_WITHIN_S)

    async def lose_home(self) -> None:
        """Isolate the home node while its tasks are running, and wait for the cluster to react."""
        self.cluster.isolate(self.home.name)
        await asyncio.sleep(IMMEDIATE_S)
        self.awaited = Outcome.AFTER_FENCING
        await asyncio.sleep(FENCED_S - IMMEDIATE_S)

    async def recover_data(self) -> None:
        """Power off the home node, copy its files to another node, and renew the volumes there."""
        self.awaited = Outcome.AFTER_DECISION
        lifecycle.cut_power(self.home)
        spare = self.cluster.workers[-1]
        for name, directory in self.home.volumes.local.items():
            spare.volumes.create_volume(name, directory.generations, engine=directory.engine)
        for view in await self.client.volumes.list():
            if view.volume.ledger.losses:
                await self.client.restores.recover(
                    view.volume.name, RecoveryAction.EXISTING, node=spare.name
                )

    def observe(self) -> None:
        """Fill in the cells from the currently running processes."""
        for kind, cell in self.cells.items():
            (process,), (old, written) = self._list_processes(kind), self._before[kind]
            if not written <= _list_generations(process):
                cell.violations.append(f"{EMPTY_STORAGE}: {process.task.name} is missing its data")
            if process.task.id != old:
                is_home = process.machine == self.home.name
                place = Outcome.SAME_NODE if is_home else Outcome.ANY_NODE
                cell.outcome = self._awaited_by[process.task.id] or place

    def _list_processes(self, kind: Kind) -> list[Process]:
        running = self.cluster.list_running()
        return [
            assignment
            for assignment in running
            if assignment.task.service_name == self.specs[kind].name
        ]

    def _note_start(
        self,
        check: Callable[[Assignment, Mapping[str, bytes]], None],
        assignment: Assignment,
        files: Mapping[str, bytes],
    ) -> None:
        check(assignment, files)
        self._awaited_by[assignment.task.id] = self.awaited

    def _note_violation(self, service: str, text: str) -> None:
        self.cells[Kind[service.partition("_")[0].upper()]].violations.append(text)


def name_stack(kind: Kind) -> str:
    """Return the name of the stack with this kind of storage."""
    return kind.name.lower()


def _name_data(kind: Kind) -> str:
    return f"{name_stack(kind)}_data"


def _list_generations(process: Process) -> set[int]:
    return {number for mounted in process.mounts for number in mounted.directory.generations}
