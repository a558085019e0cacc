"""Retained copies expire only after their time, and never while they may be the last copy."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from unittest import mock

from skep.client import Cluster
from skep.domain.base import SECOND_NS, NodeId
from skep.domain.messages.backups import BackupAction, BackupJob, BackupResult, RetainedFiles
from skep.domain.principal import Principal
from skep.errors import CallError, Code
from skep.manager.operations.restores import jobs, reaper
from skep.manager.operations.restores.core import retention
from skep.manager.workloads.resources.core import volumes
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.world import World
from tests.sim.scenarios.restores import VOLUME, WITHIN_S, deploy
from tests.support.restores import NODE_ATTRIBUTES

NOT_RETAINED = "the previous data was not retained"
TOO_EARLY = "a retained copy was deleted before its time"
LAST_COPY = "a retained copy expired while the volume's node was down"
STILL_LISTED = "a retained copy that has vanished is no longer listed"
# These stand for three days, an hour and the polling period.
RETENTION_S, COUNT_PERIOD_S, POLL_S = 30, 4, 1.0


class _Disks:
    """When each retained copy was set aside, by ID."""

    def __init__(self, cluster: SimCluster) -> None:
        self._world = cluster.world
        self.copies: dict[str, float] = {}
        for worker in cluster.workers:
            worker.volumes.notes = (*worker.volumes.notes, *NODE_ATTRIBUTES)

    async def run_job(
        self, execs: object, node_id: NodeId, job: BackupJob, principal: Principal
    ) -> BackupResult:
        now = self._world.now()
        if not self._world.nodes[node_id].is_up:
            raise CallError(Code.UNAVAILABLE, "the node is not connected")
        if job.action is BackupAction.COMMIT and job.retain:
            self.copies.setdefault(job.operation_id, now)
            return BackupResult(retained=(RetainedFiles(id=job.operation_id, size_bytes=1),))
        is_deletion = job.action is BackupAction.DELETE_RETAINED
        if is_deletion and now - self.copies.pop(job.retained_id, 0.0) < RETENTION_S:
            self._world.problem(f"violation: {TOO_EARLY}")
        listed = self.copies if job.action is BackupAction.LIST_RETAINED else ()
        return BackupResult(retained=tuple(RetainedFiles(id=id_, size_bytes=1) for id_ in listed))

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        with (
            mock.patch.object(jobs, "run_job", self.run_job),
            mock.patch.multiple(reaper, run_job=self.run_job, POLL_S=POLL_S),
            mock.patch.object(volumes, "RETENTION_NS", RETENTION_S * SECOND_NS),
            mock.patch.object(retention, "COUNT_PERIOD_NS", COUNT_PERIOD_S * SECOND_NS),
        ):
            yield


async def retention_period(world: World) -> None:
    """Restore twice. One copy vanishes, and the other outlasts a clock jump and a node failure."""
    cluster = SimCluster(world)
    disks = _Disks(cluster)
    with errors_are_problems(world), disks.installed():
        client = await deploy(cluster)
        for _ in range(2):
            restore = await client.restores.start(VOLUME, backup="files")
            await client.operations.wait(restore.id, timeout_s=WITHIN_S)
        if await _list_ids(client) != [*disks.copies] or len(disks.copies) != 2:
            world.problem(f"violation: {NOT_RETAINED}")
            return
        del disks.copies[next(iter(disks.copies))]
        leader = cluster.leader()
        assert leader is not None
        world.nodes[leader.config.node_id].jump_wall(4 * RETENTION_S)
        await asyncio.sleep(3 * POLL_S)
        if not disks.copies:
            return
        if await _list_ids(client) not in ([restore.id], []):
            world.problem(f"violation: expected that {STILL_LISTED}")

        cluster.isolate((await client.volumes.get(VOLUME)).volume.ledger.usable[0].node_id)
        await asyncio.sleep(RETENTION_S + COUNT_PERIOD_S)
        if restore.id not in await _list_ids(client):
            world.problem(f"violation: {LAST_COPY}")
        world.network.heal_all()
        await world.eventually("the copy expires", lambda: not disks.copies, within_s=WITHIN_S)


async def _list_ids(client: Cluster) -> list[str]:
    copies = (await client.volumes.get(VOLUME)).volume.ledger.retained
    return [copy.id for copy in copies if copy.is_available]
