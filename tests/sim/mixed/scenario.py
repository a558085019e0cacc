"""The workloads of many features share one cluster, under all fault types.

Each seed chooses its workloads (swarm testing). They drain the same nodes, move each other's
volumes, and are evacuated, rebooted and rebalanced together. Afterward, each workload checks its
services, and the whole cluster must converge.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence

import pytest

from skep.client import ClientError, FailedPrecondition, connect
from skep.domain import fencing
from skep.domain.base import SECOND_NS
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Task, Volume
from skep.domain.rows.operations import Operation, OperationPriority
from tests.sim.cluster import groups
from tests.sim.cluster.cluster import SimCluster, calm_workers, errors_are_problems, make_nemesis
from tests.sim.cluster.database_stacks import STOP_AFTER_S
from tests.sim.cluster.lifecycle import read_tables
from tests.sim.cluster.operator_data import DataOperator
from tests.sim.cluster.watchdog import start_watchdog
from tests.sim.environment.nemesis import Nemesis
from tests.sim.environment.world import Violation, World
from tests.sim.mixed.features import track_features
from tests.sim.mixed.stage import Stage
from tests.sim.mixed.workloads import WITHIN_S, WORKLOADS
from tests.sim.operations.machines import patch_restic
from tests.sim.scenarios import storms
from tests.sim.scenarios.claims import wait_for_operations
from tests.sim.scenarios.operation_storm import ENDED_WITHIN_S
from tests.sim.scenarios.updates import start_cluster

STORM_S = 60.0
# The probability of each workload, of which a seed draws one. Small mixes are fast, and leave the
# cluster quiet enough for slow features to complete.
SHARES = (0.35, 0.6, 0.8, 1.0)
MIN_WORKLOADS = 3
FAULT_FREE_PROBABILITY = 0.15
MACHINE_LOSS_PROBABILITY = 0.3
# Longer than the storm and the recovery from it, so that every request has a definite outcome.
CALL_DEADLINE_S = 180.0
# Every wait of a workload has a shorter limit, so this only detects a hung client.
RUN_WITHIN_S = 2 * ENDED_WITHIN_S


async def mixed(world: World) -> None:
    """Run a random subset of the workloads."""
    rng, names = world.rng("mix"), list[str]()
    share = rng.choice(SHARES)
    while len(names) < MIN_WORKLOADS:
        names = [name for name in WORKLOADS if rng.random() < share]
    await run_workloads(world, names, has_faults=rng.random() >= FAULT_FREE_PROBABILITY)


async def run_workloads(world: World, names: Sequence[str], *, has_faults: bool) -> None:
    """Run the named workloads in one cluster."""
    with errors_are_problems(world), patch_restic(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(fencing, "DEFAULT_STOP_AFTER_NS", STOP_AFTER_S * SECOND_NS)
        cluster = SimCluster(world, is_calm=not has_faults, has_storage=True)
        for worker in cluster.workers:
            worker.volumes.connect_storage(network_mount=worker is not cluster.workers[-1])
        track_features(cluster)
        world.trace.features.update({f"workload {name}": int(name in names) for name in WORKLOADS})
        world.trace.note("mix", f"{' '.join(names)} has_faults={has_faults}")
        stage = Stage(cluster, patch, len(names))
        async with asyncio.timeout(RUN_WITHIN_S):
            workloads = (WORKLOADS[name](stage) for name in names)
            await asyncio.gather(_direct(stage, has_faults=has_faults), *workloads)
        await _converge(cluster)


async def _direct(stage: Stage, *, has_faults: bool) -> None:
    """Boot the cluster, inject faults and repair it, between the phases of the workloads."""
    cluster, world = stage.cluster, stage.world
    await stage.pause()
    await start_cluster(cluster)
    env = world.node("admin").boot()
    stage.client = connect(cluster.control_addresses, env=env, deadline_s=CALL_DEADLINE_S)
    stage.scene.client = stage.client
    await stage.pause()

    await stage.pause()
    world.trace.note("mix", "storm")
    stage.until = world.now() + STORM_S
    await stage.pause()
    if has_faults:
        for worker in cluster.workers:
            start_watchdog(worker)
        nemesis = make_nemesis(cluster)
        storms.schedule_daemon_faults(cluster, nemesis)
        losing = asyncio.ensure_future(_lose_machine(stage, nemesis))
        await nemesis.run(STORM_S)
        nemesis.heal()
        calm_workers(cluster)
        await losing

    await stage.pause()
    world.trace.note("mix", "repair")
    calm_workers(cluster)
    await _repair(stage)
    world.trace.note("mix", "verify")
    await stage.pause()


async def _lose_machine(stage: Stage, nemesis: Nemesis) -> None:
    """In some storms, isolate a machine that has volumes until its node has been removed.

    The nemesis's outages are too short for that. The machine returns afterward.
    """
    cluster, world, rng = stage.cluster, stage.world, stage.world.rng("machine loss")
    if rng.random() >= MACHINE_LOSS_PROBABILITY:
        return
    await asyncio.sleep(rng.uniform(0.1, 0.4) * STORM_S)
    homes = {at.node_id for row in read_tables(cluster).all(Volume) for at in row.ledger.usable}
    if not homes:
        return
    machine = rng.choice(sorted(homes))
    nemesis.note("machine_loss", machine)
    while world.now() < stage.until and (node := read_tables(cluster).get(Node, machine)):
        # The end of another fault may have restored the links.
        cluster.isolate(machine)
        await asyncio.sleep(min(1.0, stage.until - world.now()))
        if node.state is NodeState.DOWN and world.now() < stage.until:
            # This is rejected until the node's exclusive tasks are known to have stopped.
            with contextlib.suppress(ClientError):
                await stage.client.nodes.remove(machine, force=True)
    world.network.heal_all()


async def _repair(stage: Stage) -> None:
    """Activate all nodes, give up the data of removed nodes, and let all operations end."""
    cluster, client = stage.cluster, stage.client
    await asyncio.gather(*stage.requests)
    await storms.wait_for_nodes(cluster)
    # A process may outlive SIGKILL for a while, and its volumes cannot be recovered until then.
    await stage.world.eventually(
        "the tasks that the managers have given up exit",
        lambda: not _has_strays(cluster),
        within_s=storms.CONVERGED_WITHIN_S,
    )
    # An operation may need an active node, and may drain one.
    for is_last in (False, True):
        for worker in cluster.workers:
            await client.nodes.update(worker.name, availability=Availability.ACTIVE)
        await DataOperator(cluster, client).accept_losses()
        if not is_last:
            await _end_operations(stage)


async def _end_operations(stage: Stage) -> None:
    """Wait for all operations, and cancel the maintenance that is stalled or queued behind that.

    It would otherwise continue after the repair, and could leave a node drained.
    """
    await wait_for_operations(stage.cluster, ENDED_WITHIN_S)
    rows = (row for row in read_tables(stage.cluster).all(Operation) if not row.is_finished)
    stalled = [row for row in rows if row.priority is OperationPriority.NORMAL]
    for row in sorted(stalled, key=lambda row: -row.created_at_ns):
        with contextlib.suppress(FailedPrecondition):
            await stage.client.operations.cancel(row.id)
    if stalled:
        await wait_for_operations(stage.cluster, ENDED_WITHIN_S)


def _has_strays(cluster: SimCluster) -> bool:
    tables = read_tables(cluster)
    rows = (tables.get(Task, process.task.id) for process in cluster.list_running())
    return any(row is None or row.is_terminal for row in rows)


async def _converge(cluster: SimCluster) -> None:
    """Wait until the machines, the netproxies and all managers agree with the leader."""
    deadline = cluster.world.now() + WITHIN_S
    while problems := groups.list_problems(cluster) or storms.list_replication_problems(cluster):
        if cluster.world.now() > deadline:
            raise Violation(f"not converged: {'; '.join(problems[:8])}")
        await asyncio.sleep(storms.POLL_INTERVAL_S)
    for node in cluster.managers.values():
        node.store.tables.check_invariants()
    await wait_for_operations(cluster, ENDED_WITHIN_S)
