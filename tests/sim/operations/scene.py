"""A small cluster on which every kind of operation has something to do.

Node w1 runs a service that is stopped for its backups, a service that is dumped, and all replicas
of a stateless service. Node w2 runs another service with a volume, and w3 is empty.

With groups, the first of these services joins the network namespace of a stateless owner, and the
second is the owner of a stateless dependent.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from skep.client import Cluster
from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.messages.control import ResolveImage
from skep.domain.rows.backups import BackupDestination, BackupEndpoint
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.operations import Operation, OperationPhase
from skep.domain.rows.stacks import Stack
from skep.domain.spec.backups import BackupPolicy, BackupSpec
from skep.domain.spec.service import (
    DOCKER,
    ENGINES,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.database.store.core.tables import Tables
from tests.sim.checkers.data import Process
from tests.sim.cluster import lifecycle
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.databases import join
from tests.sim.cluster.operator_services import with_release
from tests.sim.environment.world import World
from tests.sim.operations.machines import Machines, patch_restic
from tests.sim.scenarios.updates import start_cluster

UNTRUTHFUL = "does not match what the machines did"
UNDONE = "has been undone"

STACK, WEB = "shop", "shop_web"
DESTINATION = BackupDestination(id="s3", endpoint=BackupEndpoint(url="s3:https://s3.test/bucket"))
SETTLED_WITHIN_S, POLL_S = 60.0, 0.1
# Lets a client receive what was sent before the outcome was committed. No job is this short.
DELIVERY_S = 0.05


class Target(NamedTuple):
    """What an operation acts on. A kind that takes no volume uses only the node."""

    volume: str
    node: str
    """The node that has the volume."""
    spare: str
    """The node to which a move takes it."""
    is_dumped: bool = False

    @property
    def service(self) -> str:
        """The service that uses the volume, which has the same name."""
        return self.volume


FILES = Target("shop_files", "w1", "w2")
DUMPED = Target("shop_dumped", "w1", "w2", is_dumped=True)
INCOMING = Target("shop_incoming", "w2", "w1")
TARGETS = (FILES, DUMPED, INCOMING)
OWNER, DEPENDENT = "shop_owner", "shop_dependent"
PARTNERS = {FILES.service: OWNER, DUMPED.service: DEPENDENT}


@dataclass(frozen=True)
class Started:
    """An accepted operation. The functions ask the machines, once the operation has ended."""

    operation: Operation
    has_effect: Callable[[Operation], bool]
    """Returns whether it has had its full effect."""
    is_undone: Callable[[Operation], bool] = lambda _: True
    """Returns whether it has left behind only what a failure may leave behind."""
    is_lasting: Callable[[], bool] = lambda: True
    """Returns whether the effect of a completed operation has outlasted the other operation."""


class Scene:
    """The cluster, its client, and what its user expects.

    Attributes:
        specs: The spec of each service that should be running.
        stamps: For each volume, the restores and imports that have completed.
        outcomes: The operations that have ended and have been judged, by ID.
        is_held: Returns whether an operation must not leave its phase yet.
    """

    client: Cluster

    def __init__(self, cluster: SimCluster, *, is_calm: bool) -> None:
        self.world = cluster.world
        self.is_calm = is_calm
        self.cluster = cluster
        self.machines = Machines(self.cluster, is_calm=is_calm)
        self.specs: dict[str, ServiceSpec] = {}
        self.stamps: dict[str, set[int]] = {target.volume: set() for target in TARGETS}
        self.outcomes: dict[str, Operation] = {}
        self.observers: list[Callable[[Operation], None]] = [self._judge_soon]
        self.is_held: Callable[[Operation], bool] = lambda _: False
        self.cluster.checker.operations.observers = self.observers
        self.cluster.checker.data.on_discard = self.machines.forget_writes
        self._watched: dict[str, Started] = {}

    @property
    def tables(self) -> Tables:
        """The latest state of the database."""
        return lifecycle.read_tables(self.cluster)

    def list_processes(self, service: str) -> list[Process]:
        """Return the running processes of a service."""
        return [row for row in self.cluster.list_running() if row.task.service_name == service]

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run the part of a command that continues after its operation has started."""
        return self.world.loop.create_task(work)  # type: ignore[no-any-return]

    def watch(self, started: Started) -> None:
        """Check an operation's outcome as soon as it has one."""
        self._watched[started.operation.id] = started
        self._judge_soon(self.tables.get(Operation, started.operation.id) or started.operation)

    async def deploy(self, specs: Mapping[str, ServiceSpec]) -> None:
        """Deploy the stack, and expect these specs to run."""
        stack = StackSpec(name=STACK, services=(*specs.values(),))
        await self.client.stacks.deploy(stack, resolve_image=ResolveImage.NEVER)
        self.specs = dict(specs)

    def list_members(self, name: str) -> list[str]:
        """Return a service and the partner that it may have."""
        partner = PARTNERS.get(name, "")
        return [name, partner] if self.tables.named(Service, partner) else [name]

    async def settle(self) -> None:
        """Wait until all operations have ended, and exactly the expected processes run.

        An operation that is still visibly waiting for a user at the deadline is accepted.
        """
        deadline = self.world.now() + SETTLED_WITHIN_S
        while not self._is_settled():
            if self.world.now() >= deadline:
                break
            await asyncio.sleep(POLL_S)
        self.cluster.checker.operations.check_ended()
        assert not (gap := self.find_leftover() or self._find_gap()), gap

    def _is_settled(self) -> bool:
        is_judged = self._watched.keys() <= self.outcomes.keys()
        is_idle = is_judged and all(row.is_finished for row in self.tables.all(Operation))
        return is_idle and not (self.find_leftover() or self._find_gap())

    def find_leftover(self) -> str:
        """Describe something that operations have left behind, if there is anything."""
        view = self.tables
        leftovers = (
            *(f"a hold on {row.name}" for row in view.all(Service) if row.holds),
            *(f"the extra task {row.name}" for row in view.all(Task) if row.is_extra),
            *(
                f"the volume {row.name}"
                for row in view.all(Volume)
                if row.name not in self.stamps and not self.machines.is_foreign(row.name)
            ),
        )
        return next((f"{leftover} is left behind" for leftover in leftovers), "")

    def _find_gap(self) -> str:
        running = sorted(
            (row.task.service_name, row.assignment.spec.task.run.env)
            for row in self.cluster.list_running()
        )
        specs = self.specs.values()
        wanted = sorted((row.name, row.task.run.env) for row in specs for _ in range(row.replicas))
        if running != wanted:
            errors = [row.status.error for row in self.tables.all(Task) if row.is_wanted]
            return f"{running} are running instead of {wanted}: {[*filter(None, errors)]}"
        rows: list[Stack | Service] = [*self.tables.all(Stack), *self.tables.all(Service)]
        updating = (row.name for row in rows if row.update and row.update.state.is_active)
        return next((f"{name} is being updated" for name in updating), "")

    def check_lasting(self) -> None:
        """Check that no operation has undone the effect of another one."""
        for volume, stamps in self.stamps.items():
            copies = self.machines.list_current_copies(volume)
            is_kept = any(stamps <= copy.generations for copy in copies)
            is_reported = any(
                row.name == volume and row.ledger.losses for row in self.tables.all(Volume)
            )
            assert is_kept or is_reported, f"{volume} has lost data that was written or restored"
        for row in self.outcomes.values():
            is_undone = (
                row.phase is OperationPhase.COMPLETED and not self._watched[row.id].is_lasting()
            )
            assert not is_undone, f"the {row.title} {UNDONE}"

    def _judge_soon(self, operation: Operation) -> None:
        if operation.is_finished and operation.id in self._watched:
            self.world.after(DELIVERY_S, lambda: self._judge(operation))

    def _judge(self, operation: Operation) -> None:
        started = self._watched[operation.id]
        if self.outcomes.setdefault(operation.id, operation) is not operation:
            return
        if operation.phase is OperationPhase.COMPLETED:
            is_true = started.has_effect(operation)
        else:
            is_true = bool(operation.error) and started.is_undone(operation)
        if not is_true:
            outcome = f"{operation.phase.value} {operation.error!r}"
            self.world.problem(f"violation: the {operation.title} ({outcome}) {UNTRUTHFUL}")


@contextlib.asynccontextmanager
async def open_scene(
    world: World, *, managers: int = 1, is_calm: bool = True, has_groups: bool = False
) -> AsyncIterator[Scene]:
    """Start the cluster and its services."""
    scene = Scene(SimCluster(world, managers=managers, workers=3), is_calm=is_calm)
    for worker in scene.cluster.workers if has_groups else ():
        worker.engines = ENGINES
    with errors_are_problems(world), patch_restic():
        client = scene.client = await start_cluster(scene.cluster)
        leader = scene.cluster.leader()
        assert leader is not None
        await leader.store.update(lambda tx: tx.create(DESTINATION))
        names = [NodeId(worker.name) for worker in scene.cluster.workers]
        for home in ("w2", "w1"):
            for name in names:
                choice = Availability.ACTIVE if name == home else Availability.PAUSE
                await client.nodes.update(name, availability=choice)
            await scene.deploy(scene.specs | build_specs(home, has_groups=has_groups))
            await scene.settle()
        for name in names:
            await client.nodes.update(name, availability=Availability.ACTIVE)
        yield scene


def build_specs(home: str, *, has_groups: bool) -> dict[str, ServiceSpec]:
    """Return the services that start on a node, by name."""
    specs = [_build_database(target) for target in TARGETS if target.node == home]
    specs += [replace(_build_service(WEB), replicas=2)] * (home == FILES.node)
    if has_groups:
        specs = [member for spec in specs for member in _build_group(spec)]
    return {spec.name: spec for spec in specs}


def _build_service(name: str, *mounts: Mount) -> ServiceSpec:
    run = RunSpec(command=("serve",), mounts=mounts, stop_grace_ns=SECOND_NS)
    task, policy = TaskSpec(run=run, restart=RestartPolicy(delay_ns=0)), UpdatePolicy(monitor_ns=0)
    return with_release(ServiceSpec(name=name, task=task, update=policy, rollback=policy), "first")


def _build_group(spec: ServiceSpec) -> tuple[ServiceSpec, ...]:
    """Return a service as a container, followed by the partner that it may have."""
    if spec.name not in PARTNERS:
        return (_in_container(spec),)
    spec, partner = _in_container(spec), _in_container(_build_service(PARTNERS[spec.name]))
    if partner.name == OWNER:
        return join(spec, OWNER), partner
    return spec, join(partner, spec.name)


def _in_container(spec: ServiceSpec) -> ServiceSpec:
    run = replace(spec.task.run, image="app:1")
    return replace(spec, task=replace(spec.task, engine=DOCKER, run=run))


def _build_database(target: Target) -> ServiceSpec:
    backup = BackupSpec(policy=BackupPolicy(destination=DESTINATION.id), verify="check")
    commands = {"dump": "dump", "restore": "load"} if target.is_dumped else {"stop": True}
    mount = Mount(kind=MountKind.VOLUME, source=target.volume, target="/data")
    return replace(_build_service(target.service, mount), backup=replace(backup, **commands))
