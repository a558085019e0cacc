"""Saves one copy of a volume: lock, `before`, stop, save, restart, `after`, unlock."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.messages.backups import BackupJob
from skep.domain.rows.backups import BackupKind, BackupSeries, RepositoryLocation
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service
from skep.manager.operations.backups.context import POLL_S, BackupContext, SavedSnapshot
from skep.manager.operations.backups.core import catalog, runs, sources
from skep.manager.operations.backups.core.coverage import VolumeCopy
from skep.manager.operations.backups.core.runs import BackupFailed
from skep.manager.operations.backups.core.series import find_copy
from skep.manager.operations.backups.core.sources import NotReady, RunningTask
from skep.manager.workloads.resources.core import holds

# Long enough for a node to reconnect, or for another member to rejoin after its backup.
READY_LIMIT_S = 120.0
STOP_LIMIT_S = 900.0
HOOK_LIMIT_S = 900.0
RESTART_LIMIT_S = 300.0


class Captured(NamedTuple):
    """A new snapshot, and how it was made."""

    snapshot: SavedSnapshot
    kind: BackupKind
    taken_at_ns: int
    is_possibly_inconsistent: bool = False


@dataclass(frozen=True)
class VolumeCapture:
    """The steps of a run that involve the volume. They raise BackupFailed or CallError."""

    context: BackupContext
    series_id: str
    run_id: str

    async def lock(self) -> NodeId:
        """Wait until the copy can be saved, lock its volume, and return the node that saves it."""
        copy, _, _ = await self.context.wait_for(self._plan, READY_LIMIT_S + await self._wake())
        volume_id = copy.volume.id
        await self.context.commit(
            lambda tx: holds.lock_volume(tx, volume_id, self.run_id, "backed up")
        )
        return self._plan()[1]

    async def _wake(self) -> float:
        """Keep the service awake if commands will run in it. Return the seconds to allow for it."""
        copy = self._find_copy()
        if copy is None or (policy := copy.service.spec.autoscale) is None or policy.min_replicas:
            return 0.0
        # The files of a sleeping service are consistent without `before` and `after` commands.
        if copy.spec.dump or not copy.service.is_sleeping:
            name = copy.service.name
            await self.context.commit(lambda tx: runs.keep_awake(tx, self.series_id, name))
        return policy.wake_timeout_ns / SECOND_NS

    async def save(self, location: RepositoryLocation) -> Captured:
        """Run the `before` commands, stop the tasks if required, and save a snapshot."""
        context = self.context
        copy, node_id, job = await context.wait_for(self._plan, READY_LIMIT_S)
        for name, task in sources.find_running(context.view, copy).items():
            if task.get_hook("after"):
                await self._set_hooks((*self._pending_hooks(), name))
            await self._run_hook(task, "before")
        if copy.spec.stop and not job.command:
            await context.commit(lambda tx: runs.stop_tasks(tx, self.series_id, copy))
            await context.wait_for(partial(self._check_stopped, copy, node_id), STOP_LIMIT_S)
        if (latest := catalog.find_latest_good(context.view, self.series_id)) is not None:
            parent = latest.snapshot_id if latest.repository == location else ""
            job = replace(job, snapshot_id=parent, expects_files=latest.size_bytes > 0)
        taken_at_ns = context.store.wall_ns
        had_writer = sources.has_writer(context.view, copy, taken_at_ns)
        snapshot = await context.supervise(
            context.backend.save_volume(location, node_id, job),
            partial(self._why_abort, copy, node_id),
        )
        if job.command:
            return Captured(snapshot, BackupKind.DUMP, taken_at_ns)
        had_writer = had_writer or sources.has_writer(context.view, copy, taken_at_ns)
        if copy.spec.stop:
            await self._hand_over()
        return Captured(snapshot, BackupKind.FILES, taken_at_ns, had_writer)

    async def _hand_over(self) -> None:
        """Keep the service stopped until the run of its next volume holds it too.

        Otherwise, the volumes of one database would be saved in different states.
        """
        context, view = self.context, self.context.view
        series = catalog.get_series(view, self.series_id)
        if (successor := runs.find_successor(view, series, context.store.wall_ns)) is None:
            return

        def check_taken_over() -> None:
            row = view.get(BackupSeries, successor.id)
            if row is None or row.attempted_at_ns != successor.attempted_at_ns:
                return
            if row.run is None or not row.run.has_stopped:
                raise NotReady("the next backup has not started")

        await context.commit(lambda tx: runs.set_successor(tx, self.series_id, successor.id))
        with contextlib.suppress(NotReady):
            await context.wait_for(check_taken_over, READY_LIMIT_S)
        await context.commit(lambda tx: runs.set_successor(tx, self.series_id, ""))

    async def release(self) -> BackupFailed | None:
        """Undo `lock` and `save`, however far they got. Return the failure of an `after` hook."""
        failure = None
        await self.context.commit(lambda tx: holds.release(tx, self.run_id))
        while pending := self._pending_hooks():
            while self._is_held(pending[-1]):
                await self.context.env.clock.sleep(POLL_S)
            try:
                find_task = partial(self._find_hook_task, pending[-1])
                if task := await self.context.wait_for(find_task, RESTART_LIMIT_S):
                    await self._run_hook(task, "after")
            except BackupFailed as error:
                failure = error
            await self._set_hooks(pending[:-1])
        await self.context.commit(lambda tx: holds.finish(tx, self.run_id))
        return failure

    def _find_copy(self) -> VolumeCopy | None:
        return find_copy(self.context.view, catalog.get_series(self.context.view, self.series_id))

    def _plan(self) -> tuple[VolumeCopy, NodeId, BackupJob]:
        context, copy = self.context, self._find_copy()
        if copy is None:
            raise BackupFailed("no service uses the volume anymore")
        view, now_ns = context.view, context.store.wall_ns
        node_id, job = sources.plan_job(view, copy, self.run_id, context.backend.is_connected)
        if job.command:
            sources.check_awake(view, copy, now_ns)
        if copy.spec.stop and (
            blocker := holds.find_hold_blocker(view, copy.volume, now_ns, copy.node_id)
        ):
            raise NotReady(blocker.detail)
        return copy, node_id, job

    def _check_stopped(self, copy: VolumeCopy, node_id: NodeId) -> None:
        if reason := self._why_abort(copy, node_id):
            raise BackupFailed(reason)
        if tasks := holds.running_tasks(self.context.view, self.run_id):
            raise NotReady(f"{tasks[0].name} did not stop")

    def _why_abort(self, copy: VolumeCopy, node_id: NodeId) -> str:
        service = self.context.view.get(Service, copy.service.id)
        if service is None:
            return f"service {copy.service.name} was removed"
        before, now = copy.service.spec.backup, service.spec.backup
        if now is not None and now.is_disabled and now != before:
            return f"backups of {service.name} were disabled"
        return self._why_down(node_id)

    def _why_down(self, node_id: NodeId) -> str:
        node = self.context.view.get(Node, node_id)
        if node is None:
            return "the volume's node was removed"
        return f"node {node.name} is down" if node.state is NodeState.DOWN else ""

    def _is_held(self, service_name: str) -> bool:
        """Return whether the backup of another volume keeps a service stopped."""
        service = self.context.view.named(Service, service_name)
        run_ids = {row.run.id for row in self.context.view.all(BackupSeries) if row.run}
        return service is not None and any(
            hold.operation_id in run_ids and not hold.is_released for hold in service.holds
        )

    def _pending_hooks(self) -> tuple[str, ...]:
        run = catalog.get_series(self.context.view, self.series_id).run
        return () if run is None else run.hook_services

    async def _set_hooks(self, services: tuple[str, ...]) -> None:
        await self.context.commit(lambda tx: runs.set_pending_hooks(tx, self.series_id, services))

    def _find_hook_task(self, service_name: str) -> RunningTask | None:
        """Return the task that ran `before`, or its replacement. Return None if none will exist."""
        view, copy = self.context.view, self._find_copy()
        if copy is None or copy.is_lost or view.named(Service, service_name) is None:
            return None
        # The lock must not delay the recovery of a lost node's volume.
        if copy.node_id is not None and (reason := self._why_down(copy.node_id)):
            raise BackupFailed(f"the 'after' command of {service_name} did not run: {reason}")
        task = sources.find_running(view, copy).get(service_name)
        if task is None or not self.context.backend.is_connected(task.node_id):
            raise NotReady(f"{service_name} has no running task for the 'after' command")
        return task

    async def _run_hook(self, task: RunningTask, name: str) -> None:
        if (command := task.get_hook(name)) is None:
            return
        env = self.context.env
        deadline = env.now() + HOOK_LIMIT_S
        try:
            await self.context.supervise(
                self.context.backend.run_hook(task, command),
                lambda: "timed out" if env.now() > deadline else self._why_down(task.node_id),
            )
        except BackupFailed as error:
            message = f"the '{name}' command failed in {task.task.name}: {error}"
            raise BackupFailed(message, error.detail) from None
