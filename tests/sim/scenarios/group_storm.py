"""A random group of services that share namespaces, under random operations and faults."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Generator
from functools import partial
from random import Random

from skep.client import Cluster
from skep.client.errors import ClientError
from skep.domain.base import SECOND_NS, replace
from skep.domain.groups import owners_of
from skep.domain.messages.peers import PEER_PORT_ATTRIBUTE
from skep.domain.options.option import with_value
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import (
    DisruptionBudget,
    FailureAction,
    Placement,
    Port,
    Resources,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    UpdateOrder,
)
from skep.domain.spec.storage import SHARED, Mount, MountKind
from skep.manager.orchestration.services.group_rules import list_final_specs
from tests.sim.cluster.cluster import SimCluster, calm_workers, errors_are_problems, make_nemesis
from tests.sim.cluster.groups import build_member, converge, list_problems
from tests.sim.cluster.lifecycle import read_tables
from tests.sim.cluster.operator_services import MILLI_CPU_NANO, Bad, draw_restart, with_release
from tests.sim.cluster.volumes import DATA
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios import storms
from tests.sim.scenarios.claims import wait_for_operations
from tests.sim.scenarios.moves import start_transfer
from tests.sim.scenarios.stacks import wait_for_success
from tests.sim.scenarios.updates import start_cluster

STACK = "apps"
WORKERS = 3
STORM_S = 25.0
REPLICAS_LIMIT = 3
# The first deploys after a storm may still fail because of its faults.
REPAIR_ATTEMPTS = 4
# For each member, the owners of its namespaces. The last shape dissolves the group.
SHAPES: tuple[dict[str, dict[str, str]], ...] = (
    {"vpn": {}, "app": {"network": "vpn"}},
    {"vpn": {}, "app": {"network": "vpn"}, "logs": {"ipc": "vpn"}},
    {"vpn": {}, "app": {"network": "vpn"}, "logs": {"pid": "app"}},
    {"vpn": {}, "watcher": {"network": "vpn"}, "app": {"network": "watcher", "pid": "watcher"}},
    {"vpn": {}, "app": {}},
)
MEMBERS = ("vpn", "app", "logs", "watcher")
BAD_RELEASES = (Bad.CRASH, Bad.LATE, Bad.SICK, Bad.IMAGE, Bad.START, Bad.PLACE, Bad.STOP)


async def group_storm(world: World) -> None:
    """Operate a group under all fault types, then heal the cluster and check convergence."""
    await _run(world, is_calm=False)


async def calm_groups(world: World) -> None:
    """Operate a group without faults. No task may be signaled while it receives traffic."""
    await _run(world, is_calm=True)


async def _run(world: World, *, is_calm: bool) -> None:
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=is_calm, has_storage=True, workers=WORKERS)
        for worker in cluster.workers:
            worker.volumes.connect_storage()
            worker.volumes.notes += ((PEER_PORT_ATTRIBUTE, "7400"),)
            worker.work_on_volume = partial(start_transfer, cluster, worker)
        operator = GroupOperator(cluster, await start_cluster(cluster), world.rng("groups"))
        await operator.deploy()
        await converge(cluster, storms.CONVERGED_WITHIN_S)
        if is_calm:
            await operator.run(world.now() + STORM_S)
        else:
            nemesis = make_nemesis(cluster)
            await asyncio.gather(operator.run(world.now() + STORM_S), nemesis.run(STORM_S))
            nemesis.heal()
        calm_workers(cluster)
        await storms.wait_for_nodes(cluster)
        await operator.repair(storms.CONVERGED_WITHIN_S)
        await converge(cluster, storms.CONVERGED_WITHIN_S)


def _draw_mounts(name: str, rng: Random) -> tuple[Mount, ...]:
    """Return no mounts, or a volume to which one task at a time may write."""
    local = Mount(kind=MountKind.VOLUME, target=DATA, source=name + "-{{.Task.Slot}}")
    # With the same target, a member that replaces another would count as its rename.
    anonymous = replace(local, source="", target=f"{DATA}/{name}")
    choices = local, local, replace(local, driver=SHARED), anonymous
    return (rng.choice(choices),) if rng.random() < 0.5 else ()


class GroupOperator:
    """Makes random requests, any of which may be rejected or lost."""

    def __init__(self, cluster: SimCluster, client: Cluster, rng: Random) -> None:
        self._cluster, self._client, self._rng = cluster, client, rng
        self._releases = 0
        self._mounts: dict[str, tuple[Mount, ...]] = {}
        mode = ServiceMode.GLOBAL if rng.random() < 0.2 else ServiceMode.REPLICATED
        replicas = rng.randint(1, REPLICAS_LIMIT) if mode.is_counted else 1
        if mode.is_counted and rng.random() < 0.6:
            self._mounts = {name: _draw_mounts(name, rng) for name in MEMBERS}
        self._specs = {
            name: replace(self._draw_member(name, owners), mode=mode, replicas=replicas)
            for name, owners in rng.choice(SHAPES[:-1]).items()
        }

    def _draw_member(self, name: str, owners: dict[str, str]) -> ServiceSpec:
        rng, spec = self._rng, build_member(name, **owners)
        is_fenced = rng.random() < 0.1
        task = replace(
            spec.task,
            restart=draw_restart(rng),
            reservations=Resources(cpu_nano=rng.choice((None, 200 * MILLI_CPU_NANO))),
            stop_after_disconnect_ns=15 * SECOND_NS if is_fenced else None,
        )
        if rng.random() < 0.3:
            task = replace(task, run=replace(task.run, health=None))
        mounts = self._mounts.get(name, ())
        task = replace(task, run=replace(task.run, mounts=mounts))
        policy = replace(
            spec.update,
            parallelism=rng.choice((0, 1, 1, 2)),
            order=None if is_fenced or mounts else rng.choice((None, None, *UpdateOrder)),
            failure_action=rng.choice((None, *FailureAction)),
        )
        return replace(
            spec,
            task=task,
            update=policy,
            ports=(Port(target=80, published=9080),) if name == "vpn" else (),
            disruption_budget=DisruptionBudget(max_unavailable=1) if rng.random() < 0.15 else None,
        )

    async def run(self, until: float) -> None:
        """Make a request every few seconds."""
        actions = (
            *(self._release, self._release, self._update, self._roll_back, self._scale),
            *(self._constrain, self._restart, self._stop, self._drain, self._crash, self._crash),
            *(self._reshape, self._move, self._evacuate)[: 3 if self._mounts else 1],
        )
        while self._cluster.world.now() < until:
            await asyncio.sleep(self._rng.expovariate(1 / 1.5))
            action, name = self._rng.choice(actions), self._rng.choice(list(self._specs))
            self._cluster.world.trace.note("operator", f"{action.__name__} {name}")
            with self._tolerate_errors():
                await action(name)

    async def repair(self, within_s: float) -> None:
        """Activate all nodes, and deploy a good release, which must succeed once it is accepted."""
        world = self._cluster.world
        for _ in range(REPAIR_ATTEMPTS):
            with self._tolerate_errors():
                await self._activate()
                if self._mounts:
                    await wait_for_operations(self._cluster, within_s)
                    await self._activate()
                self._specs = self._list_placeable()
                self._specs = {name: self._renew(spec) for name, spec in self._specs.items()}
                await self._deploy_with_one_writer()
                await self._wait_for_deploy(within_s)
                await wait_for_success(world, self._cluster, STACK)
                return
            await asyncio.sleep(5.0)
        raise Violation("no deploy was accepted")

    async def _deploy_with_one_writer(self) -> None:
        """Deploy, with one replica if a member has become a single writer since it had more."""
        try:
            await self.deploy()
        except ClientError as error:
            if "single-writer storage" not in str(error):
                raise
            self._specs = {name: replace(spec, replicas=1) for name, spec in self._specs.items()}
            await self.deploy()

    async def _activate(self) -> None:
        for worker in self._cluster.workers:
            await self._client.nodes.update(worker.name, availability=Availability.ACTIVE)

    def _list_placeable(self) -> dict[str, ServiceSpec]:
        """Return the last accepted specs, without the constraints that may exclude their data.

        A service that was rolled back by hand keeps its owners, because it could not return to the
        declared ones in a release that also updates them.
        """
        tables = read_tables(self._cluster)
        stack = tables.named(Stack, STACK)
        assert stack is not None
        specs = {s.name: with_value(s, "task.placement", Placement()) for s in stack.spec.services}
        for name, spec in list_final_specs(tables, stack).items():
            if specs.keys() >= {name, *owners_of(spec)}:
                specs[name] = with_value(specs[name], "task.run.container", spec.task.run.container)
        return specs

    @contextlib.contextmanager
    def _tolerate_errors(self) -> Generator[None]:
        try:
            yield
        except ClientError as error:
            self._cluster.world.trace.note("operator", f"failed: {error}")

    async def _wait_for_deploy(self, within_s: float) -> None:
        try:
            await self._cluster.world.eventually(
                "the deploy ends", lambda: not self._is_deploying(), within_s=within_s
            )
        except Violation as error:
            raise Violation(f"{error}: {'; '.join(list_problems(self._cluster))}") from None

    def _is_deploying(self) -> bool:
        stack = read_tables(self._cluster).named(Stack, STACK)
        owners = (stack, *self._list_services())
        updates = (owner.update for owner in owners if owner is not None)
        return any(update is not None and update.state.is_active for update in updates)

    def _list_services(self) -> list[Service]:
        return [row for row in read_tables(self._cluster).all(Service) if row.name in MEMBERS]

    async def deploy(self) -> None:
        """Deploy the current specs."""
        stack = StackSpec(name=STACK, services=tuple(self._specs.values()))
        await self._client.stacks.deploy(stack, prune=True)

    def _renew(self, spec: ServiceSpec, bad: Bad | None = None) -> ServiceSpec:
        self._releases += 1
        return with_release(spec, f"r{self._releases}", bad)

    def _draw_release(self, spec: ServiceSpec) -> ServiceSpec:
        is_bad = self._rng.random() < 0.3
        return self._renew(spec, self._rng.choice(BAD_RELEASES) if is_bad else None)

    async def _release(self, name: str) -> None:
        for other, spec in self._specs.items():
            if other == name or self._rng.random() < 0.3:
                self._specs[other] = self._draw_release(spec)
        await self.deploy()

    async def _update(self, name: str) -> None:
        status = await self._client.services.get(name)
        await self._client.services.update(name, self._draw_release(status.service.spec))

    async def _roll_back(self, name: str) -> None:
        if self._rng.random() < 0.5:
            await self._client.services.rollback(name)
        else:
            await self._client.stacks.rollback(STACK)

    async def _scale(self, name: str) -> None:
        if self._specs[name].mode.is_counted:
            count = self._rng.randint(1, REPLICAS_LIMIT)
            self._specs = {key: replace(spec, replicas=count) for key, spec in self._specs.items()}
            await self._client.services.scale(name, count)

    async def _constrain(self, name: str) -> None:
        """Exclude one node for one member, in place of the earlier constraints."""
        constraint = f"node.hostname != {self._rng.choice(self._cluster.workers).name}"
        for other, spec in self._specs.items():
            placement = Placement(constraints=(constraint,) if other == name else ())
            self._specs[other] = replace(spec, task=replace(spec.task, placement=placement))
        await self.deploy()

    async def _reshape(self, _: str) -> None:
        """Deploy the stack with other members or owners."""
        root, specs = self._specs["vpn"], {}
        for name, owners in self._rng.choice(SHAPES).items():
            drawn = replace(self._draw_member(name, owners), mode=root.mode, replicas=root.replicas)
            spec = self._specs.get(name, drawn)
            run = replace(spec.task.run, container=drawn.task.run.container)
            specs[name] = replace(spec, task=replace(spec.task, run=run))
        self._specs = specs
        await self.deploy()

    async def _restart(self, name: str) -> None:
        tasks = [task for task in await self._client.tasks.list(service=name) if task.is_wanted]
        if tasks:
            act = self._rng.choice((self._client.tasks.restart, self._client.tasks.remove))
            await act(self._rng.choice(tasks).id)

    async def _stop(self, name: str) -> None:
        await self._client.stacks.stop(STACK, [name])
        await asyncio.sleep(self._rng.uniform(0.0, 3.0))
        await self._client.stacks.start(STACK)

    async def _drain(self, _: str) -> None:
        drained = self._rng.choice(self._cluster.workers)
        for worker in self._cluster.workers:
            availability = Availability.DRAIN if worker is drained else Availability.ACTIVE
            await self._client.nodes.update(worker.name, availability=availability)

    async def _move(self, _: str) -> None:
        if names := sorted(row.name for row in read_tables(self._cluster).all(Volume)):
            target = self._rng.choice(self._cluster.workers).name
            await self._client.moves.start(self._rng.choice(names), target)

    async def _evacuate(self, _: str) -> None:
        await self._activate()
        await self._client.moves.drain([self._rng.choice(self._cluster.workers).name])

    async def _crash(self, name: str) -> None:
        host = self._rng.choice(self._cluster.workers).host
        for assignment in host.assignments():
            if assignment.task.service_name == name:
                host.crash(assignment.task.id)
