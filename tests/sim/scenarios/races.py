"""Replacements that race with other events. Placement depends on timing, but data must be safe."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial

from skep.client.errors import FailedPrecondition
from skep.domain.base import replace
from skep.domain.options.option import with_value
from skep.domain.spec.service import Fencing
from tests.sim.cluster.database_stacks import IMMEDIATE_S, Databases
from tests.sim.cluster.databases import Kind
from tests.sim.cluster.operator_services import Bad, with_release

# Longer than managers wait for a task that may overlap with its successor.
UNKILLABLE_S = 50.0


def _opt_out_of_fencing(databases: Databases) -> None:
    """Disable fencing, which prevents all overlap and would mask the other safeguards."""
    for kind, spec in databases.specs.items():
        databases.specs[kind] = replace(spec, fencing=Fencing.KEEP)


async def _drain_stuck_writer(databases: Databases) -> None:
    databases.keep_only(Kind.SHARED)
    _opt_out_of_fencing(databases)
    await databases.create()
    databases.home.host.behavior.unkillable_s = UNKILLABLE_S
    await databases.drain_home(for_s=UNKILLABLE_S)


async def _drain_with_few_network_mounts(databases: Databases) -> None:
    """Drain when only one other node has the NFS mount. The rest have an empty directory there."""
    databases.keep_only(Kind.NETWORK)
    for worker in databases.cluster.workers[1:-1]:
        worker.volumes.connect_storage(network_mount=False)
    await databases.create()
    await databases.drain_home(for_s=IMMEDIATE_S)


async def _rename_without_pruning(databases: Databases) -> None:
    databases.keep_only(Kind.LOCAL)
    await databases.create()
    with contextlib.suppress(FailedPrecondition):
        await databases.deploy(databases.rename, prune=False)
    await asyncio.sleep(1.0)
    await databases.deploy(lambda spec: spec)


async def _rename_twice(databases: Databases) -> None:
    """Try to rename a service whose rename is stuck, and then deploy a fix that keeps the name."""
    await databases.create()
    await databases.deploy(lambda spec: with_release(databases.rename(spec), "next", Bad.IMAGE))
    stuck = databases.specs
    for kind in (kind for kind in stuck if kind is not Kind.NONE):
        databases.specs = {kind: stuck[kind]}
        with contextlib.suppress(FailedPrecondition):
            await databases.deploy(databases.rename)
            databases.cluster.world.problem("violation: a second rename was accepted")
    databases.specs = stuck
    await databases.deploy(partial(with_release, name="last"))


async def _undo_rename(databases: Databases) -> None:
    """Deploy the old name again before any node has prepared the new service's task."""
    databases.keep_only(Kind.LOCAL, Kind.ANONYMOUS, Kind.BIND, Kind.SHARED)
    await databases.create()
    originals = dict(databases.specs)
    for worker in databases.cluster.workers:
        worker.agent.pause()
    await databases.deploy(databases.rename)
    databases.specs = originals
    await databases.deploy(partial(with_release, name="next"))
    for worker in databases.cluster.workers:
        worker.agent.resume()


async def _rename_while_scaled_up(databases: Databases) -> None:
    databases.keep_only(Kind.LOCAL, Kind.ANONYMOUS, Kind.IMAGE)
    await databases.create(declared=2)
    await databases.scale(2)
    await databases.settle(replicas=2)
    await databases.deploy(databases.rename)
    await databases.settle(replicas=2)
    await databases.scale(1)


async def _remove_and_create_another(databases: Databases) -> None:
    await databases.for_each(databases.client.services.remove)
    for kind, spec in databases.specs.items():
        databases.specs[kind] = replace(spec, name=f"{spec.name}2")
        await databases.client.services.create(databases.specs[kind])


async def _create_after_removal(databases: Databases) -> None:
    """Remove a service and create another on its storage, as Docker's API clients rename one."""
    databases.keep_only(Kind.LOCAL, Kind.BIND, Kind.SHARED, Kind.NETWORK)
    await databases.create()
    await _remove_and_create_another(databases)


async def _create_after_removal_on_lost_node(databases: Databases) -> None:
    """Remove and recreate services while their node is unreachable and their tasks keep running."""
    databases.keep_only(Kind.LOCAL, Kind.BIND, Kind.SHARED)
    await databases.create()
    databases.cluster.isolate(databases.home.name)
    await asyncio.sleep(IMMEDIATE_S)
    await _remove_and_create_another(databases)
    await asyncio.sleep(1.0)
    databases.world.network.heal_all()


async def _scale_to_one_while_replicas_stop(databases: Databases) -> None:
    """Scale two replicas to zero and back to one while the second replica is slow to exit."""
    databases.keep_only(Kind.SHARED)
    await databases.create(declared=2)
    await databases.scale(2)
    await databases.settle(replicas=2)
    databases.home.host.behavior.ignores_signal = 0.0
    await databases.scale(0)
    await asyncio.sleep(0.2)
    await databases.scale(1)


async def _scale_up_single_writer(databases: Databases) -> None:
    """Request a second replica, both of a running service and of one that is scaled to zero."""
    databases.keep_only(Kind.LOCAL, Kind.BIND, Kind.SHARED, Kind.NETWORK)
    await databases.create()
    for replicas in (1, 0):
        await databases.scale(replicas)
        for spec in databases.specs.values():
            with contextlib.suppress(FailedPrecondition):
                await databases.client.services.scale(spec.name, 2)
        await asyncio.sleep(IMMEDIATE_S / 2)
    await databases.scale(1)


async def _mistype_source(databases: Databases) -> None:
    """Give each mount another source, without confirming it."""
    databases.keep_only(Kind.LOCAL, Kind.BIND, Kind.SHARED)
    await databases.create()
    for spec in databases.specs.values():
        mounts = tuple(replace(mount, source=f"{mount.source}x") for mount in spec.task.run.mounts)
        with contextlib.suppress(FailedPrecondition):
            await databases.client.services.update(
                spec.name, with_value(spec, "task.run.mounts", mounts)
            )
    await databases.for_each(databases.client.services.restart)


RACES: dict[str, Callable[[Databases], Awaitable[None]]] = {
    "drain of a stuck writer": _drain_stuck_writer,
    "drain with few network mounts": _drain_with_few_network_mounts,
    "rename without pruning": _rename_without_pruning,
    "second rename during the first": _rename_twice,
    "undone rename": _undo_rename,
    "rename while scaled up": _rename_while_scaled_up,
    "creation after a removal": _create_after_removal,
    "creation after a removal on a lost node": _create_after_removal_on_lost_node,
    "scaling while replicas stop": _scale_to_one_while_replicas_stop,
    "scaling up a single writer": _scale_up_single_writer,
    "mistyped source": _mistype_source,
}
