"""How to start each kind of operation, and how to see its effect on the machines.

Each stored kind needs a `Starter` here that is named like its member of `OperationKind`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from skep.client import connect
from skep.client.errors import ClientError, FailedPrecondition
from skep.domain import dumpfile
from skep.domain.rows.backups import Backup
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.operations import Operation, OperationKind
from skep.manager.operations.recovery.core.database import OPERATION_ID, ClusterBackup
from skep.manager.operations.registry import load_driver
from tests.sim.cluster import lifecycle
from tests.sim.operations.machines import stamp
from tests.sim.operations.scene import DESTINATION, TARGETS, UNTRUTHFUL, WEB, Scene, Started, Target

# Limits how long a rolling operation waits for a node, or objects to an interruption.
TIMEOUT_S = 20.0
POLL_S = 0.25


@dataclass(frozen=True)
class Starter:
    """One kind of operation, as a user starts it."""

    start: Callable[[Scene, Target], Awaitable[Started]]
    """Returns once the operation exists. Raises ClientError if it is rejected."""
    takes_volume: bool = True
    replaces_cluster: bool = False
    """Whether it can only be the first operation, because it starts with a new cluster."""
    service: str = ""
    """The service that it affects, if that is not the target's."""


def list_kinds() -> list[OperationKind]:
    """Return the kinds of operations that have a driver."""
    return [kind for kind in OperationKind if load_driver(kind) is not None]


def get_starter(kind: OperationKind) -> Starter:
    """Return the starter of a kind."""
    starter = globals().get(kind.name)
    assert isinstance(starter, Starter), (
        f"operations of the kind {kind.value!r} cannot be tested: define {kind.name} = "
        f"Starter(...) in {__name__}"
    )
    return starter


async def back_up_all(scene: Scene) -> None:
    """Give every volume a backup."""
    for operation in await scene.client.backups.start():
        await scene.client.operations.wait(operation.id)
    await scene.settle()


def _list_users(scene: Scene, volume: str) -> set[str]:
    """Return the machines on which the first replica of a volume's service runs.

    A process on a lost machine does not count if the operator has given up its data.
    """
    data = scene.cluster.checker.data
    first = (row for row in scene.list_processes(volume) if row.task.slot == 1)
    return {row.machine for row in first if not data.is_given_up(row, row.mounts[0].directory)}


async def _move(scene: Scene, target: Target) -> Started:
    machines, volume = scene.machines, target.volume

    def has_effect(_: Operation) -> bool:
        has_data = machines.has_current_data(machines.find_copy(target.spare, volume))
        return has_data and _list_users(scene, volume) <= {target.spare}

    def is_undone(operation: Operation) -> bool:
        assert operation.move is not None
        return operation.move.is_committed or target.spare not in _list_users(scene, volume)

    operation = await scene.client.moves.start(volume, target.spare, overwrite=True)
    return Started(operation, has_effect, is_undone)


async def _evacuate(scene: Scene, target: Target) -> Started:
    def is_evacuated(operation: Operation | None = None) -> bool:
        node = scene.tables.named(Node, target.node)
        if node is None or any(target.node in _list_users(scene, row.volume) for row in TARGETS):
            return False
        # Another user may have activated it since.
        is_changed = operation is not None and node.updated_at_ns > operation.updated_at_ns
        return is_changed or node.availability is Availability.DRAIN

    started = await scene.client.moves.drain([target.node], overwrite=True)
    if not started:
        await scene.client.nodes.update(target.node, availability=Availability.ACTIVE)
        raise FailedPrecondition("the node has no volumes, so no operation was needed")
    return Started(started[0], is_evacuated, is_lasting=is_evacuated)


async def _back_up(scene: Scene, target: Target) -> Started:
    def has_effect(operation: Operation) -> bool:
        assert operation.backup is not None
        backup = scene.tables.get(Backup, operation.backup.backup_id)
        return backup is not None and scene.machines.reads[backup.snapshot_id]

    return Started((await scene.client.backups.start(target.volume))[0], has_effect)


async def _start_transfer(
    scene: Scene, transfer: Callable[[Callable[[Operation | None], None]], Awaitable[object]]
) -> Operation:
    """Return the operation of an export or import, and leave the transfer running."""
    created: asyncio.Future[Operation] = asyncio.Future()

    async def run() -> None:
        try:
            await transfer(
                lambda row: None if created.done() or not row else created.set_result(row)
            )
        except ClientError as error:
            if not created.done():
                created.set_exception(error)

    scene.spawn(run())
    return await created


async def _export(scene: Scene, target: Target) -> Started:
    chunks: list[bytes] = []

    def has_current_data() -> bool:
        return scene.machines.reads.get(b"".join(chunks).decode(), False)

    async def download(progress: Callable[[Operation | None], None]) -> None:
        async for chunk in scene.client.volumes.export(target.volume, progress=progress):
            chunks.append(chunk)
        if not (scene.is_calm or has_current_data()):
            scene.world.problem(f"violation: the export of {target.volume} {UNTRUTHFUL}")

    operation = await _start_transfer(scene, download)
    # With faults, the data may arrive long after the leader has sent it, and is checked then. If
    # the client is cut off, it reports that.
    return Started(operation, lambda _: not scene.is_calm or has_current_data())


def _replaces_data(scene: Scene, operation: Operation, volume: str, generation: int) -> Started:
    def is_present(_: Operation) -> bool:
        copies = scene.machines.list_current_copies(volume)
        return any(generation in copy.generations for copy in copies)

    def has_effect(row: Operation) -> bool:
        scene.stamps[volume].add(generation)
        return is_present(row)

    return Started(operation, has_effect, lambda row: bool(row.warning) or not is_present(row))


async def _import(scene: Scene, target: Target) -> Started:
    name = f"archive of {scene.world.now()}"
    data = [(dumpfile.HEADER if target.is_dumped else b"") + name.encode()]
    operation = await _start_transfer(
        scene, lambda progress: scene.client.volumes.import_(target.volume, data, progress=progress)
    )
    generation = stamp(operation.id)
    return _replaces_data(scene, operation, target.volume, generation)


async def _restore(scene: Scene, target: Target) -> Started:
    operation = await scene.client.restores.start(target.volume)
    return _replaces_data(scene, operation, target.volume, stamp(operation.id))


async def _verify(scene: Scene, target: Target) -> Started:
    operation = await scene.client.restores.verify(target.volume, node=target.node)
    generation, machines = stamp(operation.id), scene.machines

    def is_untouched(_: Operation) -> bool:
        return generation not in machines.homes[target.volume].generations

    return Started(
        operation, lambda row: generation in machines.checked and is_untouched(row), is_untouched
    )


async def _recover(scene: Scene, target: Target) -> Started:
    cluster = scene.cluster
    backup = ClusterBackup(lifecycle.back_up(cluster), DESTINATION, "cluster", len(cluster.workers))
    for worker in cluster.workers:
        worker.volumes.local.clear()
    await lifecycle.restore(cluster, backup, survivor=None)
    cluster.checker.operations.observers = scene.observers
    scene.client = connect(cluster.control_addresses, env=scene.world.node("admin").boot())

    def has_effect(_: Operation) -> bool:
        volumes = (row.volume for row in TARGETS if row.service in scene.specs)
        return all(map(scene.machines.list_current_copies, volumes))

    return Started(await scene.client.operations.get(OPERATION_ID), has_effect)


async def _reboot(scene: Scene, target: Target) -> Started:
    nodes, boots, reboots = [target.node], scene.machines.boots, scene.client.reboots
    before = boots[target.node]
    operation = await reboots.start(nodes, accept=await reboots.plan(nodes), timeout_s=TIMEOUT_S)
    return Started(operation, lambda _: boots[target.node] > before)


async def _upgrade(scene: Scene, target: Target) -> Started:
    node = await scene.client.nodes.get(target.node)
    release, packages = f"9.0.{int(scene.world.now() * 1000)}", {node.description.arch: b"package"}
    operation = await scene.client.nodes.upgrade(
        release, packages, nodes=[target.node], timeout_s=TIMEOUT_S
    )

    async def upload() -> None:
        while operation.id not in scene.outcomes:
            with contextlib.suppress(ClientError):
                row = await scene.client.operations.get(operation.id)
                if row.upgrade and row.upgrade.needs_upload and not scene.is_held(row):
                    await scene.client.nodes.upload_package(row.upgrade, packages)
            await asyncio.sleep(POLL_S)

    scene.spawn(upload())
    return Started(operation, lambda _: scene.machines.releases.get(target.node) == release)


async def _rebalance(scene: Scene, target: Target) -> Started:
    def has_effect(operation: Operation) -> bool:
        assert operation.rebalance is not None
        starts, moves = scene.machines.starts, operation.rebalance.latest
        # With faults, the old task may be on a node that cannot be told to stop it.
        running = {row.task.id for row in scene.list_processes(WEB) if scene.is_calm}
        return all(
            starts.get(move.replacement_id or "") == move.destination
            and move.task_id not in running
            for move in moves
        )

    return Started(await scene.client.operations.start(OperationKind.REBALANCE), has_effect)


MOVE = Starter(_move)
EVACUATION = Starter(_evacuate, takes_volume=False)
BACKUP = Starter(_back_up)
EXPORT = Starter(_export)
IMPORT = Starter(_import)
RESTORE = Starter(_restore)
VERIFICATION = Starter(_verify)
RECOVERY = Starter(_recover, replaces_cluster=True)
REBOOT = Starter(_reboot, takes_volume=False)
UPGRADE = Starter(_upgrade, takes_volume=False)
REBALANCE = Starter(_rebalance, takes_volume=False, service=WEB)
