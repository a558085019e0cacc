"""Short scripts for an owner, vpn, and its dependents. Each needs one or two safeguards."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from skep.client import Cluster
from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import (
    DisruptionBudget,
    FailureAction,
    Placement,
    RestartCondition,
    RestartPolicy,
    ServiceSpec,
    StackSpec,
    UpdateOrder,
)
from skep.errors import Retryable
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.engine import READY_CHECK
from tests.sim.cluster.groups import POLICY, build_member, converge
from tests.sim.cluster.lifecycle import read_tables
from tests.sim.cluster.operator_services import with_release
from tests.sim.environment.world import Scenario, Violation, World
from tests.sim.scenarios.updates import start_cluster

WITHIN_S = 25.0
STOP_FIRST = replace(POLICY, order=UpdateOrder.STOP_FIRST)
START_FIRST = replace(POLICY, order=UpdateOrder.START_FIRST)
VPN = build_member("vpn")
APP = build_member("app", network="vpn")
FENCED_APP = replace(APP, task=replace(APP.task, stop_after_disconnect_ns=15 * SECOND_NS))


@dataclass
class _Scene:
    """A cluster with a group."""

    cluster: SimCluster
    client: Cluster
    floor: int = 0
    """The number of slots in which all members must be running and not stopping."""

    async def deploy(self, *specs: ServiceSpec, replicas: int = 1) -> None:
        services = tuple(replace(spec, replicas=replicas) for spec in specs)
        await self.client.stacks.deploy(StackSpec(name="shop", services=services))
        await converge(self.cluster, WITHIN_S)

    async def release(self, name: str) -> None:
        service = self.get(name)
        await self.client.services.update(name, with_release(service.spec, f"r{service.revision}"))

    async def expect(self, name: str, state: UpdateState) -> None:
        """Wait for the end of a service's update, and check its outcome."""
        await self.cluster.world.eventually(
            f"the update of {name} ends",
            lambda: (update := self.get(name).update) is not None and not update.state.is_active,
            within_s=WITHIN_S,
        )
        if (update := self.get(name).update) is not None and update.state is not state:
            raise Violation(f"the update of {name} has the wrong outcome: {update.message}")

    def get(self, name: str) -> Service:
        service = read_tables(self.cluster).named(Service, name)
        assert service is not None, name
        return service

    def list_running(self, name: str) -> list[Task]:
        return [p.task for p in self.cluster.list_running() if p.task.service_name == name]

    def crash(self, task: Task) -> None:
        for worker in self.cluster.workers:
            worker.host.crash(task.id)

    def check(self) -> None:
        tables = read_tables(self.cluster)
        desired = {task.id: task for task in tables.all(Task) if task.is_wanted}
        for task in desired.values():
            if not desired.keys() >= set(task.owner_task_ids):
                raise Violation(f"{task.name} is still desired although its owner is not")
        slots = {
            owner.slot
            for owner in desired.values()
            if owner.service_name == "vpn"
            if sum(
                task.is_wanted and task.status.is_available
                for task in (owner, *tables.tasks_bound_to(owner.id))
            )
            >= tables.count(Service)
        }
        if len(slots) < self.floor:
            raise Violation(f"only slots {sorted(slots)} serve, expected {self.floor}")


async def _follow(scene: _Scene) -> None:
    """Crash the owner, drain its node, and exclude its next node for the dependent."""
    await scene.deploy(VPN, APP)
    scene.crash(scene.list_running("vpn")[0])
    await converge(scene.cluster, WITHIN_S)
    scene.floor, home = 1, str(scene.list_running("vpn")[0].node_id)
    await scene.client.nodes.update(home, availability=Availability.DRAIN)
    await converge(scene.cluster, WITHIN_S)
    await scene.client.nodes.update(home, availability=Availability.ACTIVE)
    placement = Placement(constraints=(f"node.hostname == {home}",))
    await scene.deploy(VPN, replace(APP, task=replace(APP.task, placement=placement)))
    if scene.list_running("app")[0].node_id != home:
        raise Violation("the group has not moved for the constraint of its dependent")


async def _update_each(scene: _Scene) -> None:
    """Update the owner start-first on its only node, and then the dependent."""
    await scene.client.nodes.update("w2", availability=Availability.DRAIN)
    await scene.deploy(replace(VPN, update=START_FIRST), replace(APP, update=START_FIRST))
    scene.floor = 1
    await scene.release("vpn")
    await scene.expect("vpn", UpdateState.COMPLETED)
    await converge(scene.cluster, WITHIN_S)
    scene.floor, owners = 0, [task.id for task in scene.list_running("vpn")]
    await scene.release("app")
    await scene.expect("app", UpdateState.COMPLETED)
    if [task.id for task in scene.list_running("vpn")] != owners:
        raise Violation("the update of the dependent has restarted its owner")


async def _update_together(scene: _Scene, names: tuple[str, str]) -> None:
    """Start to update one member while another member has a slot down."""
    specs = VPN, APP, build_member("logs", network="vpn")
    await scene.deploy(*(replace(spec, update=STOP_FIRST) for spec in specs), replicas=3)
    scene.floor, started = 2, scene.cluster.starts[f"{names[0]}.2"]
    await scene.release(names[0])
    await scene.cluster.world.eventually(
        "the update reaches the second slot",
        lambda: scene.cluster.starts[f"{names[0]}.2"] > started,
        within_s=WITHIN_S,
    )
    await scene.release(names[1])
    for name in names:
        await scene.expect(name, UpdateState.COMPLETED)


async def _fail_in_new_namespace(scene: _Scene) -> None:
    """Crash the dependent once in the owner's new instance."""
    await scene.deploy(replace(VPN, update=replace(POLICY, monitor_ns=5 * SECOND_NS)), APP)
    old = scene.list_running("app")[0]
    await scene.release("vpn")
    await scene.cluster.world.eventually(
        "the dependent follows",
        lambda: any(task.id != old.id for task in scene.list_running("app")),
        within_s=WITHIN_S,
    )
    scene.crash(next(task for task in scene.list_running("app") if task.id != old.id))
    await scene.expect("vpn", UpdateState.ROLLBACK_COMPLETED)


async def _update_past_unready(scene: _Scene) -> None:
    """Update the owner while its dependent is not ready."""
    policy = replace(POLICY, healthy_deadline_ns=2 * SECOND_NS, failure_action=FailureAction.PAUSE)
    task = replace(APP.task, run=replace(APP.task.run, health=None, ready=READY_CHECK))
    await scene.deploy(replace(VPN, update=policy), replace(APP, task=task, update=policy))
    for worker in scene.cluster.workers:
        worker.host.is_ready = lambda _: False
    await asyncio.sleep(3.0)
    await scene.release("vpn")
    await scene.expect("vpn", UpdateState.COMPLETED)


async def _update_without_owner(scene: _Scene) -> None:
    """Update the dependent while its owner cannot start, for longer than the healthy deadline."""
    deadlines = {VPN: 20 * SECOND_NS, APP: 2 * SECOND_NS}.items()
    await scene.deploy(
        *(replace(spec, update=replace(POLICY, healthy_deadline_ns=ns)) for spec, ns in deadlines)
    )
    for worker in scene.cluster.workers:
        worker.host.pull = _fail_pull
    scene.crash(scene.list_running("vpn")[0])
    await scene.release("app")
    await asyncio.sleep(10.0)
    for worker in scene.cluster.workers:
        worker.host.pull = lambda: None
    await scene.expect("app", UpdateState.COMPLETED)


def _fail_pull() -> None:
    raise Retryable("the registry is down")


async def _exclude_overlap(scene: _Scene) -> None:
    """Update a start-first owner with a dependent that must not run twice, then isolate them."""
    await scene.deploy(replace(VPN, update=START_FIRST), FENCED_APP)
    await scene.release("vpn")
    await scene.expect("vpn", UpdateState.COMPLETED)
    scene.cluster.isolate(str(scene.list_running("app")[0].node_id))
    await asyncio.sleep(12.0)
    scene.cluster.world.network.heal_all()
    await converge(scene.cluster, WITHIN_S)


async def _respect_budget(scene: _Scene, protected: str, updated: str) -> None:
    """Update all slots of one member at once, while the other has a disruption budget."""
    policy, budget = replace(STOP_FIRST, parallelism=0), DisruptionBudget(max_unavailable=1)
    specs = (
        replace(spec, update=policy, disruption_budget=budget if spec.name == protected else None)
        for spec in (VPN, APP)
    )
    await scene.deploy(*specs, replicas=2)
    scene.floor = 1
    await scene.release(updated)
    await scene.expect(updated, UpdateState.COMPLETED)


async def _drain_with_failed_sidecar(scene: _Scene) -> None:
    """Drain the node of an owner that serves without a dependent, which is not restarted."""
    run = replace(APP.task.run, health=None)
    task = replace(APP.task, run=run, restart=RestartPolicy(condition=RestartCondition.NONE))
    await scene.deploy(VPN, replace(APP, task=task))
    scene.crash(sidecar := scene.list_running("app")[0])
    await asyncio.sleep(1.0)
    await scene.client.nodes.update(str(sidecar.node_id), availability=Availability.DRAIN)
    await converge(scene.cluster, WITHIN_S)


async def _update_all_at_once(scene: _Scene) -> None:
    """Deploy new versions of a start-first owner, and of a dependent without a parallelism."""
    specs = replace(VPN, update=START_FIRST), replace(APP, update=replace(POLICY, parallelism=0))
    await scene.deploy(*specs, replicas=2)
    scene.floor = 2
    await scene.deploy(*(with_release(spec, "next") for spec in specs), replicas=2)


async def _play(world: World, script: Callable[[_Scene], Awaitable[None]]) -> None:
    with errors_are_problems(world):
        cluster = SimCluster(world, has_storage=True, managers=1, workers=2)
        scene = _Scene(cluster, await start_cluster(cluster))
        node = cluster.leader()
        assert node is not None

        def check(_: object) -> None:
            try:
                scene.check()
            except Violation as violation:
                world.problem(f"violation: {violation}")

        node.store.subscribe(check)
        await script(scene)


SCRIPTED: dict[str, Scenario] = {
    name: partial(_play, script=script)
    for name, script in (
        ("follow", _follow),
        ("update each", _update_each),
        ("update siblings", partial(_update_together, names=("app", "logs"))),
        ("update owner first", partial(_update_together, names=("vpn", "app"))),
        ("fail in the new namespace", _fail_in_new_namespace),
        ("failing dependent", _update_past_unready),
        ("missing owner", _update_without_owner),
        ("failed sidecar", _drain_with_failed_sidecar),
        ("unlimited dependent", _update_all_at_once),
        ("no overlap", _exclude_overlap),
        ("budget of a dependent", partial(_respect_budget, protected="app", updated="vpn")),
        ("budget of an owner", partial(_respect_budget, protected="vpn", updated="app")),
    )
}
