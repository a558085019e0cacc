"""The commands that change tasks and services, and how to see their effects on the machines."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial

from skep.domain.base import replace
from skep.domain.messages.oneoffs import OneOffSpec
from skep.domain.rows.objects import Task
from skep.domain.spec.service import ServiceSpec, UpdateOrder
from tests.sim.checkers.data import Process
from tests.sim.cluster.operator_services import with_release
from tests.sim.operations.machines import WITHOUT_DATA
from tests.sim.operations.scene import OWNER, STACK, Scene

Effect = Callable[[], bool]
"""Returns whether an accepted command has had its full effect."""

RUN_S = 1.0


@dataclass(frozen=True)
class Command:
    """A command that a user runs on the service with a given name."""

    run: Callable[[Scene, str], Awaitable[Effect]]
    """Records what it expects in the scene. Raises ClientError if it is rejected."""
    prepare: Callable[[Scene, str], Awaitable[object]] | None = None
    """Gives the command something to do. It is called before the operation starts."""


def _runs_as_specified(scene: Scene, name: str, replaced: frozenset[str] = frozenset()) -> Effect:
    def has_effect() -> bool:
        spec, processes = scene.specs.get(name), scene.list_processes(name)
        return len(processes) == (spec.replicas if spec else 0) and all(
            spec is not None
            and row.assignment.spec.task.run.env == spec.task.run.env
            and row.task.id not in replaced
            for row in processes
        )

    return has_effect


def _list_task_ids(scene: Scene, name: str, slot: int | None = None) -> frozenset[str]:
    tasks = (row.task for row in scene.list_processes(name))
    return frozenset(task.id for task in tasks if slot in (None, task.slot))


async def _replace_task(scene: Scene, name: str, *, restart: bool) -> Effect:
    """Act on the slot that an operation has an extra task for, or else on the first slot."""
    extras = (row for row in scene.tables.all(Task) if row.is_extra and row.service_name == name)
    slot = next((task.slot for task in extras), 1)
    old, tasks = _list_task_ids(scene, name, slot), scene.client.tasks
    await (tasks.restart if restart else tasks.remove)(f"{name}.{slot}")
    return _runs_as_specified(scene, name, old)


async def _restart_service(scene: Scene, name: str) -> Effect:
    old = _list_task_ids(scene, name)
    await scene.client.services.restart(name)
    return _runs_as_specified(scene, name, old)


async def _restart_in_stack(scene: Scene, name: str) -> Effect:
    old = _list_task_ids(scene, name)
    await scene.client.stacks.restart(STACK, [name])
    return _runs_as_specified(scene, name, old)


async def _stop(scene: Scene, name: str) -> Effect:
    await scene.client.stacks.stop(STACK, [name])
    for member in {*scene.list_members(name)} - {OWNER}:
        del scene.specs[member]
    return _runs_as_specified(scene, name)


async def _start(scene: Scene, name: str) -> Effect:
    await scene.client.stacks.start(STACK, members := scene.list_members(name))
    for member in members:
        scene.specs[member] = (await scene.client.services.get(member)).service.spec
    return _runs_as_specified(scene, name)


async def _scale(scene: Scene, name: str, *, by: int) -> Effect:
    spec = replace(scene.specs[name], replicas=scene.specs[name].replicas + by)
    if by > 0:
        spec = replace(spec, update=replace(spec.update, order=UpdateOrder.START_FIRST))
    scene.machines.is_shared.add(name)
    await scene.client.services.change(
        name, partial(replace, replicas=spec.replicas, update=spec.update)
    )
    scene.specs[name] = spec
    for member in scene.list_members(name):
        scene.specs[member] = replace(scene.specs[member], replicas=spec.replicas)
    return _runs_as_specified(scene, name)


def _upgrade(spec: ServiceSpec) -> ServiceSpec:
    return with_release(spec, "second")


async def _update(scene: Scene, name: str) -> Effect:
    await scene.client.services.change(name, _upgrade)
    scene.specs[name] = _upgrade(scene.specs[name])
    return _runs_as_specified(scene, name)


async def _deploy(scene: Scene, name: str) -> Effect:
    await scene.deploy(scene.specs | {name: _upgrade(scene.specs[name])})
    return _runs_as_specified(scene, name)


async def _roll_back(scene: Scene, name: str) -> Effect:
    await scene.client.services.rollback(name)
    scene.specs[name] = with_release(scene.specs[name], "first")
    return _runs_as_specified(scene, name)


async def _remove_service(scene: Scene, name: str) -> Effect:
    await scene.client.services.remove(name)
    del scene.specs[name]
    return _runs_as_specified(scene, name)


async def _remove_stack(scene: Scene, name: str) -> Effect:
    await scene.client.stacks.remove(STACK)
    scene.specs.clear()
    return _runs_as_specified(scene, name)


async def _run_one_off(scene: Scene, name: str) -> Effect:
    """Start a run, which must find the volume's current data, and exits after a moment."""
    machines, starts, marker = scene.machines, list[str](), ("MIGRATE", "1")

    def check_start(row: Process) -> None:
        if marker in row.assignment.spec.task.run.env:
            starts.append(row.task.id)
            if not all(machines.has_current_data(mounted.directory) for mounted in row.mounts):
                scene.world.problem(f"violation: the one-off run {WITHOUT_DATA}")
            (host,) = (peer.host for peer in scene.cluster.workers if peer.name == row.machine)
            scene.world.after(RUN_S, partial(host.crash, row.task.id))

    machines.on_start = check_start
    await scene.client.runs.start(name, OneOffSpec(command=("migrate",), env=(marker,)))
    return lambda: len(starts) == 1


COMMANDS: Mapping[str, Command] = {
    "restart-task": Command(partial(_replace_task, restart=True)),
    "remove-task": Command(partial(_replace_task, restart=False)),
    "restart-service": Command(_restart_service),
    "restart-in-stack": Command(_restart_in_stack),
    "stop": Command(_stop),
    "start": Command(_start, prepare=_stop),
    "scale-up": Command(partial(_scale, by=1)),
    "scale-down": Command(partial(_scale, by=-1)),
    "update": Command(_update),
    "deploy": Command(_deploy),
    "roll-back": Command(_roll_back, prepare=_update),
    "remove-service": Command(_remove_service),
    "remove-stack": Command(_remove_stack),
    "run": Command(_run_one_off),
}
