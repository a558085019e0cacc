"""Every event from outside Skep, applied to a database in every state and with every storage.

After the event, each service is asked to run again. Whatever still waits then gets the remedy that
Skep suggests. `tests.sim.checkers.data` checks every task start and every deletion.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.paths import PROBE_ATTRIBUTE, HostPathState, PathStatus
from skep.domain.messages.restores import RecoveryAction
from skep.domain.spec.autoscale import AutoscaleSpec
from skep.domain.spec.service import Port
from tests.sim.cluster import lifecycle
from tests.sim.cluster.cluster import errors_are_problems
from tests.sim.cluster.database_stacks import IMMEDIATE_S, Cell, Databases, Outcome, name_stack
from tests.sim.cluster.databases import Kind
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.operator_services import with_release
from tests.sim.cluster.reverts import revert, take_snapshot
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.sleep import SleepClients

KINDS = tuple(kind for kind in Kind if kind is not Kind.NONE)
# Longer than a node takes to notice a change of its disk.
NOTICED_S = 8.0
_SLEEPS = AutoscaleSpec(min_replicas=0, max_replicas=1, idle_timeout_ns=2 * SECOND_NS)


class State(enum.Enum):
    """A service's state during an event. Values are the words in docs/concepts/data-safety.md."""

    RUNNING = "running"
    STOPPED = "stopped"
    SLEEPING = "sleeping"
    SCALED_TO_ZERO = "scaled to zero"


class Scene:
    """Databases that enter a state before an event, and leave it afterward."""

    def __init__(self, world: World, state: State) -> None:
        self.state = state
        self.databases = databases = Databases(world, workers=3)
        databases.keep_only(*KINDS)
        self._allow_sleep(False)
        for port, (kind, spec) in enumerate(databases.specs.items(), 8000):
            if state is State.SLEEPING:
                ports = (Port(target=port, published=port),)
                databases.specs[kind] = replace(spec, autoscale=_SLEEPS, ports=ports)

    async def enter(self) -> None:
        """Put the running services into the state."""
        databases = self.databases
        databases.write()
        match self.state:
            case State.RUNNING:
                return
            case State.STOPPED:
                for kind in databases.specs:
                    await databases.client.stacks.stop(name_stack(kind))
            case State.SLEEPING:
                self._allow_sleep(True)
            case State.SCALED_TO_ZERO:
                await databases.scale(0)
        await databases.settle(replicas=0)
        self._allow_sleep(False)

    async def leave(self) -> None:
        """Make each service need a new task, and wait until those that can start have started."""
        databases, cluster = self.databases, self.databases.cluster
        match self.state:
            case State.RUNNING:
                databases.write()
                for worker in cluster.workers:
                    for task_id in sorted(worker.host.running()):
                        worker.host.crash(task_id)
            case State.STOPPED:
                for kind in databases.specs:
                    await databases.client.stacks.start(name_stack(kind))
            case State.SLEEPING:
                visits = (self._visit(spec.name) for spec in databases.specs.values())
                await asyncio.gather(*visits)
            case State.SCALED_TO_ZERO:
                await databases.scale(1)
        await asyncio.sleep(IMMEDIATE_S)

    async def _visit(self, name: str) -> None:
        cluster = self.databases.cluster
        with contextlib.suppress(OSError):  # The service may be waiting for its data.
            await asyncio.wait_for(SleepClients(cluster, name).visit(cluster.workers[1]), 3.0)

    def _allow_sleep(self, is_allowed: bool) -> None:
        for worker in self.databases.cluster.workers:
            worker.sockets.can_measure = is_allowed


async def _nothing(scene: Scene) -> None:
    await scene.databases.create()
    await scene.enter()
    await scene.leave()


async def _exist_beforehand(scene: Scene) -> None:
    """Leave data on the node that the scheduler would choose last, and deploy for the first time.

    Anonymous volumes have no name by which they could be found.
    """
    databases = scene.databases
    databases.keep_only(Kind.LOCAL, Kind.BIND, Kind.SHARED, Kind.NETWORK)
    databases.home = databases.cluster.workers[-1]
    databases.leave_data()
    for worker in databases.cluster.workers:
        worker.attributes = ((PROBE_ATTRIBUTE, "1"),)
        worker.probe_paths = partial(_probe_paths, worker)
    await databases.start()
    if scene.state is State.SCALED_TO_ZERO:
        await databases.deploy(partial(replace, replicas=0))
    else:
        await databases.deploy(partial(with_release, name="v1"))
        await databases.settle()
        await scene.enter()
    await scene.leave()


async def _probe_paths(worker: Worker, paths: Sequence[str]) -> tuple[PathStatus, ...]:
    states = (HostPathState.MISSING, HostPathState.CONTENT)
    return tuple(PathStatus(state=states[worker.volumes.has_files(path)]) for path in paths)


async def _prune(scene: Scene) -> None:
    """Prune, and later put the files back from a backup that Skep knows nothing about."""
    databases, volumes = scene.databases, scene.databases.home.volumes
    await databases.create()
    await scene.enter()
    saved = dict(volumes.local)
    pruned = volumes.prune(databases.home.host.running())
    await scene.leave()
    for name in pruned:
        volumes.create_volume(name, saved[name].generations)
    await asyncio.sleep(NOTICED_S)
    databases.awaited = Outcome.AFTER_DECISION
    for name in pruned:
        await databases.client.restores.recover(
            name, RecoveryAction.EXISTING, node=databases.home.name
        )


async def _boot_without_disk(scene: Scene) -> None:
    databases = scene.databases
    await databases.create()
    await scene.enter()
    lifecycle.cut_power(databases.home)
    databases.home.volumes.unmount_disk()
    databases.cluster.boot()
    await scene.leave()
    databases.awaited = Outcome.AFTER_MOUNT
    databases.home.volumes.remount_disk()


async def _copy_server(scene: Scene) -> None:
    databases = scene.databases
    await databases.create()
    await scene.enter()
    lifecycle.cut_power(databases.home)
    databases.home.volumes.copy_disk()
    databases.cluster.boot()
    await scene.leave()


async def _move_data_root(scene: Scene) -> None:
    databases, home = scene.databases, scene.databases.home
    await databases.create()
    await scene.enter()
    live = dict(home.volumes.local)
    home.volumes.move_data_root()
    await scene.leave()
    databases.awaited = Outcome.AFTER_DECISION
    for view in await databases.client.volumes.list():
        if view.volume.ledger.diverged:
            name = view.volume.name
            await databases.client.restores.recover(name, RecoveryAction.STOP, node=home.name)
            home.volumes.local[name].generations |= live[name].generations
            await databases.client.restores.recover(name, RecoveryAction.EXISTING, node=home.name)


async def _revert_managers(scene: Scene) -> None:
    """Revert to a snapshot from before the first deploy, and deploy the same files again."""
    databases = scene.databases
    await databases.start()
    snapshot = take_snapshot(databases.cluster)
    await databases.create()
    await scene.enter()
    revert(databases.cluster, snapshot)
    await asyncio.sleep(IMMEDIATE_S)
    await databases.deploy(lambda spec: spec)
    await asyncio.sleep(IMMEDIATE_S)
    databases.awaited = Outcome.AFTER_RESUME
    await databases.client.recovery.resume()


EVENTS: dict[str, Callable[[Scene], Awaitable[None]]] = {
    "no event": _nothing,
    "data exists before the first deploy": _exist_beforehand,
    "volume prune": _prune,
    "boot without the disk": _boot_without_disk,
    "boot from a copy of the disk": _copy_server,
    "moved data root": _move_data_root,
    "reverted managers": _revert_managers,
}
"""The rows of the second table in docs/concepts/data-safety.md."""


async def cause_event(world: World, event: str, state: State) -> dict[Kind, Cell]:
    """Cause one of the `EVENTS`, and return the result for each database that it applies to.

    Raises:
        Violation: A database is not running at the end.
    """
    with errors_are_problems(world):
        scene = Scene(world, state)
        await EVENTS[event](scene)
        await scene.databases.settle()
        scene.databases.observe()
        return scene.databases.cells


async def survive_event(world: World, event: str = "", state: State | None = None) -> None:
    """Cause one of the `EVENTS`, by default a random one, and fail on any violation."""
    rng = world.rng("event")
    cells = await cause_event(world, event or rng.choice([*EVENTS]), state or rng.choice([*State]))
    if violations := [text for cell in cells.values() for text in cell.violations]:
        raise Violation("\n".join(violations))
