"""Runs volume jobs and deletions: authorizes each, verifies its copy, and updates the marker."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

from msgspec import structs

from skep.api import codec
from skep.domain.base import TaskId, lookup, replace
from skep.domain.members import SLOT
from skep.domain.messages.backups import BackupJob, BackupResult
from skep.domain.messages.execution import ExecOutput, TerminalSize, VolumeJob
from skep.domain.messages.session import NodeDirective, VolumeDeleted
from skep.domain.options.templates import may_expand_to
from skep.domain.principal import Principal
from skep.domain.rows.copies import ExpectedCopy
from skep.domain.rows.nodes import RemovedVolume
from skep.domain.spec.service import PROCESS
from skep.domain.spec.storage import MountKind
from skep.domain.storage import is_directory_volume
from skep.domain.tasktext import Text
from skep.domain.volumes import volume_name_problem
from skep.errors import Rejected, Retryable
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env
from skep.worker.core.agent import AgentCore
from skep.worker.engine.core.causes import quote_error
from skep.worker.engine.protocol import Execution
from skep.worker.storage.core import copies as rules
from skep.worker.volumes.core import jobs
from skep.worker.volumes.core.jobs import Access, Job, VolumeRef, mark_after, mark_before
from skep.worker.volumes.inventory import Inventory
from skep.worker.volumes.tracker import StrayTasks

log = logging.getLogger(__name__)

StartJob = Callable[[Job], Awaitable[Execution]]
"""Starts a job on a volume's files. Raises Rejected or Retryable on failure."""

Finish = Callable[[ExecOutput], Awaitable[ExecOutput]]

Delete = Callable[[RemovedVolume], Awaitable[None]]

CheckJobVolume = Callable[[VolumeRef], Awaitable[None]]
"""Raises Rejected if a job's volume is admin-only on this node, or Retryable if the check fails."""

CheckMounts = Callable[[TaskId], Awaitable[None]]
"""Does the same for all volumes that a task mounts."""


# Tasks usually exit within seconds, but other users of a volume may hold it for a long time.
INITIAL_DELAY_S, MAX_DELAY_S = 0.5, 30.0


class JobRunner:
    """Runs jobs only on the copies that they name, and that their principal may use.

    `inventories` are keyed by engine.
    """

    def __init__(
        self,
        inventories: Mapping[str, Inventory],
        check_volume: CheckJobVolume | None = None,
        check_mounts: CheckMounts | None = None,
        strays: StrayTasks | None = None,
    ) -> None:
        self._strays = strays or StrayTasks()
        self._inventories = inventories
        self._check_volume = check_volume
        self._check_mounts = check_mounts
        self._staged: dict[str, tuple[str, str]] = {}
        """The operation and the snapshot that were last staged for each volume."""

    async def start(
        self, start: StartJob, message: BackupJob | VolumeJob, principal: Principal
    ) -> Execution:
        """Start a job with `start`. Raises Rejected if it may not use the node's copy."""
        job = jobs.decode(message)
        with contextlib.ExitStack() as held:
            for inventory in self._inventories.values():
                inventory.job_volumes.append(job.volume.name)
                held.callback(inventory.job_volumes.remove, job.volume.name)
            job, finish = await self._verify(job, principal)
            return _CheckedExecution(await start(job), finish, held.pop_all())

    async def _verify(self, job: Job, principal: Principal) -> tuple[Job, Finish]:
        """Return a job that may start, and the function that records its success."""
        if not principal.is_admin and self._check_volume is not None:
            await self._check_volume(job.volume)
        is_admin_volume, is_admin_task = await self._find_admin_sources(job)
        job, inventory = await self._find_copy(job, principal)
        await self._check_exclusive(job, inventory is not None)
        if isinstance(job.action, jobs.Stage):
            self._staged[job.volume.name] = job.operation_id, job.action.snapshot_id
        operation_id, snapshot_id = self._staged.get(job.volume.name, ("", ""))
        staged_id = snapshot_id if operation_id == job.operation_id else ""
        verified_id = ""
        if inventory is not None:
            async with inventory.lock:
                await inventory.scan((job.volume.name,))
                verified_id = await _begin(inventory, job, principal)

        async def finish(output: ExecOutput) -> ExecOutput:
            has_result = isinstance(job.action, jobs.ReportedAction)
            result = codec.decode(BackupResult, output.data) if has_result else BackupResult()
            copy_id: str | None = ""
            if inventory is not None:
                copy_id = await _record(inventory, verified_id, job, result.snapshot_id, staged_id)
            if copy_id is None:
                problem = f"volume {job.volume.name} was replaced while it was being read"
                return ExecOutput(problem=problem)
            result = replace(
                result,
                copy_id=copy_id,
                is_admin_volume=is_admin_volume,
                is_admin_task=is_admin_task,
            )
            return replace(output, data=codec.encode(result)) if has_result else output

        return job, finish

    async def remove(
        self, delete: Delete, volume: RemovedVolume, delete_retained: Delete | None = None
    ) -> None:
        """Delete a removed volume with `delete`, unless the node has other files under its name.

        In that case, only its retained copies are deleted. Raises Retryable or OSError on failure.
        """
        if reason := await self._strays.find_before_job(volume.name):
            raise Retryable(reason)
        inventory = await self._select(volume.engine, volume.name)
        if inventory is None:
            await delete(volume)
            return
        async with inventory.lock:
            await inventory.scan((volume.name,))
            on_disk, marker = inventory.find(volume.name), inventory.identify(volume.name)
        if volume.requires_empty and not (on_disk and on_disk.is_empty and marker):
            return
        if on_disk is not None and not on_disk.is_empty:
            if volume.copy is None:
                is_recorded = marker is not None or on_disk.is_external
            else:
                is_recorded = volume.copy.id in ("", marker and marker.id)
            if not is_recorded:
                log.warning("volume=%s deleted=no why=it is not the recorded copy", volume.name)
                if delete_retained is not None and not volume.spares_retained:
                    await delete_retained(replace(volume, engine=inventory.engine))
                return
        if on_disk and (
            reason := await _find_foreign_use(inventory, volume.name, on_disk.directory)
        ):
            if volume.requires_empty:
                return
            raise Retryable(reason)
        await delete(replace(volume, engine=inventory.engine))
        async with inventory.lock:
            inventory.forget(volume.name)
            await inventory.scan((volume.name,))
            # An empty directory remains if there are retained copies next to it.
            if volume.spares_retained and (on_disk := inventory.find(volume.name)):
                await inventory.renew(on_disk)

    async def _find_admin_sources(self, job: Job) -> tuple[bool, bool]:
        """Return whether a backup's volume, and any volume of its task, is only for admins."""
        volume, mounts, action = self._check_volume, self._check_mounts, job.action
        if not isinstance(action, jobs.SaveFiles | jobs.SaveDump):
            return False, False
        is_admin_volume = volume is not None and await _is_rejected(volume(job.volume))
        if mounts is None or not isinstance(action, jobs.SaveDump):
            return is_admin_volume, False
        return is_admin_volume, await _is_rejected(mounts(action.task_id))

    async def _select(self, engine: str, name: str) -> Inventory | None:
        """Return the inventory of an engine, or else of the engine that has a volume."""
        if engine:
            return self._inventories.get(engine)
        inventory = None
        for inventory in sorted(self._inventories.values(), key=lambda i: i.engine != PROCESS):
            async with inventory.lock:
                await inventory.scan((name,))
            if name in inventory.copies:
                break
        return inventory

    async def _find_copy(self, job: Job, principal: Principal) -> tuple[Job, Inventory | None]:
        """Return a job with the engine that has its volume, and the inventory to verify, if any."""
        volume = job.volume
        if not is_directory_volume(volume.mount):
            return job, None
        inventory = await self._select(volume.engine, volume.name)
        if not volume.engine and inventory is not None and inventory.find(volume.name):
            job = structs.replace(job, volume=structs.replace(volume, engine=inventory.engine))
        # Other files may have taken the name of an old copy, which has no ID.
        is_restricted = job.action == jobs.ExportRetained("") and not principal.is_admin
        return job, inventory if job.access is not Access.NONE or is_restricted else None

    async def _check_exclusive(self, job: Job, has_copy: bool) -> None:
        """Raise Rejected if a stray task, or a container that `_begin` misses, is in the way."""
        volume = job.volume
        device = (lookup(volume.driver_options, "device") or "").rstrip("/")
        is_exclusive = job.is_exclusive or job.access is Access.REVERT
        if is_exclusive and (reason := await self._strays.find_before_job(volume.name, device)):
            raise Rejected(reason)
        if job.is_exclusive and not has_copy:
            for other in (i for i in self._inventories.values() if volume.engine in ("", i.engine)):
                if reason := await _find_foreign_use(other, volume.name, device):
                    raise Rejected(reason)


async def _is_rejected(check: Awaitable[None]) -> bool:
    try:
        await check
    except Rejected:
        return True
    return False


async def _begin(inventory: Inventory, job: Job, principal: Principal) -> str:
    """Verify and prepare a job's copy, and return its ID, if it has one."""
    name, access, recorded = job.volume.name, job.access, job.expected
    on_disk, copy = inventory.find(name), inventory.copies.get(name)
    # A revert changes only a copy that its own operation has changed.
    expected = recorded or (copy and ExpectedCopy(name=name))
    reason = expected and rules.find_mismatch(expected, copy, allows_stale=access is Access.DUMP)
    if reason and access is Access.REVERT:
        return ""
    if reason:
        raise Rejected(reason)
    if on_disk is not None:
        await _check_files(inventory, job, on_disk, principal)
    is_created = copy is None and job.volume.engine and access in (Access.STAGE, Access.REPLACE)
    if is_created:
        await inventory.store.create(job.volume.mount)
        await inventory.scan((name,))
    is_adopted = recorded is not None and on_disk is not None and copy and not copy.id
    if is_created or access is Access.REPLACE or (is_adopted and access is not Access.REVERT):
        await inventory.claim(name)
    marker = inventory.identify(name)
    if marker is not None and (changed := mark_before(marker, job)) != marker:
        await inventory.write(name, changed)
    if marker and recorded and isinstance(job.action, jobs.Send) and job.action.is_final:
        # This may fail, because the files must be able to leave a disk that is read-only.
        try:
            await inventory.write(name, replace(marker, handover=recorded.handover))
        except (Retryable, OSError) as error:
            log.warning("copy=%s handover=unsaved why=%s", name, error)
    return copy.id if (copy := inventory.copies.get(name)) else ""


async def _check_files(
    inventory: Inventory, job: Job, on_disk: rules.FoundCopy, principal: Principal
) -> None:
    """Raise Rejected if a job would use or replace files that are not the cluster's."""
    name, marker = on_disk.name, inventory.identify(on_disk.name)
    replaced = None if marker is None else marker.replaced
    is_repeated = replaced is not None and replaced.operation_id == job.operation_id
    if job.access is Access.REVERT and not is_repeated:
        return  # It deletes only what its operation has staged.
    is_unknown = job.expected is None and marker is None
    is_unknown = is_unknown and not (on_disk.is_empty or on_disk.is_external)
    if is_unknown and not principal.is_admin:
        raise Rejected(
            f"volume {name} has files that Skep does not know, which only admins may use"
        )
    if isinstance(action := job.action, jobs.Stage | jobs.Swap) and (
        (action.requires_empty and not (on_disk.is_empty or is_repeated))
        or (is_unknown and not action.replaces_unknown)
    ):
        raise Rejected(
            f"the node already has a volume {name} with files that Skep does not know; restore "
            "into another volume with --to"
        )
    is_exclusive = job.is_exclusive or job.access is Access.REVERT
    if is_exclusive and (reason := await _find_foreign_use(inventory, name, on_disk.directory)):
        raise Rejected(reason)


async def _find_foreign_use(inventory: Inventory, name: str, directory: str) -> str:
    return rules.find_foreign_use(await inventory.store.list_foreign_mounts(), name, directory)


async def _record(
    inventory: Inventory, copy_id: str, job: Job, saved_id: str, staged_id: str
) -> str | None:
    """Record a job's success. Return the copy's ID, or None if it was replaced during a read."""
    name = job.volume.name
    # The job has had its effect, and a marker that is out of date only claims less.
    with contextlib.suppress(Retryable, OSError):
        async with inventory.lock:
            await inventory.scan((name,))
            if job.access is Access.REPLACE and not copy_id:
                claimed = await inventory.claim(name)
                copy_id = claimed.id if claimed else ""
            marker, on_disk = inventory.identify(name), inventory.find(name)
            copy = inventory.copies.get(name)
            is_read = job.access in (Access.READ, Access.NONE)
            if copy_id and is_read and (copy is None or copy.id != copy_id):
                return None
            if marker and on_disk and copy and marker.id == copy_id and not copy.live_directory:
                changed = mark_after(marker, job, saved_id, staged_id)
                if changed != marker:
                    changed = changed if changed.is_replacing else rules.bind(changed, on_disk)
                    await inventory.write(name, changed)
    return copy_id


@dataclass(frozen=True)
class _CheckedExecution:
    """An `Execution` that passes the last output of a successful job through `finish`."""

    job: Execution
    finish: Finish
    held: contextlib.ExitStack

    async def send(self, data: bytes) -> None:
        await self.job.send(data)

    async def end_input(self) -> None:
        await self.job.end_input()

    async def resize(self, size: TerminalSize) -> None:
        await self.job.resize(size)

    async def receive(self) -> ExecOutput:
        output = await self.job.receive()
        return output if output.exit_code is None or output.problem else await self.finish(output)

    async def close(self) -> None:
        with self.held:
            await self.job.close()


def _deletion_report(volume: RemovedVolume) -> VolumeDeleted:
    """Build the deletion report for a volume."""
    return VolumeDeleted(id=volume.id, engine=volume.engine, requested_at_ns=volume.requested_at_ns)


class VolumeRemovals:
    """Deletes the data of removed volumes once no task on the node needs it.

    `remove` deletes a volume's data, `core` returns the agent's view of the node's tasks, and
    `report` sends the result to the leader.

    The leader keeps listing a removed volume until it receives the report, and does not assign
    tasks that use the same volume name until then. The data of a newer volume with that name is
    therefore never deleted.
    """

    def __init__(
        self,
        env: Env,
        remove: Delete,
        core: Callable[[], AgentCore | None],
        report: Callable[[VolumeDeleted], None],
    ) -> None:
        self._env = env
        self._remove = remove
        self._core = core
        self._report = report
        self._requested: tuple[RemovedVolume, ...] = ()
        self._deleted: set[VolumeDeleted] = set()
        self._changed = asyncio.Event()

    def apply_directive(self, directive: NodeDirective) -> None:
        """Apply the leader's directive for this node."""
        self._requested = directive.removed_volumes
        # If the leader still lists a deleted volume, the report was lost, so send it again.
        self._deleted &= set(map(_deletion_report, self._requested))
        for deleted in self._deleted:
            self._report(deleted)
        self._changed.set()

    async def run(self) -> None:
        """Delete the data of removed volumes until canceled."""
        delay_s = INITIAL_DELAY_S
        while True:
            self._changed.clear()
            for volume in self._requested:
                if _deletion_report(volume) not in self._deleted:
                    await self._try_delete(volume)
            if self._deleted.issuperset(map(_deletion_report, self._requested)):
                delay_s = INITIAL_DELAY_S
                await self._changed.wait()
                continue
            try:
                await self._env.clock.within(delay_s, self._changed.wait())
                delay_s = INITIAL_DELAY_S
            except TimeoutError:
                delay_s = next_delay(delay_s, MAX_DELAY_S)

    async def _try_delete(self, volume: RemovedVolume) -> None:
        if reason := volume_name_problem(volume.name):
            log.warning("volume=%s ignored=yes why=%s", volume.id, reason)
            self._deleted.add(_deletion_report(volume))
            self._report(_deletion_report(volume))
            return
        problem: Text = self._in_use_reason(volume.name)
        if not problem:
            try:
                await self._remove(volume)
            except (Rejected, Retryable, OSError) as error:
                problem = quote_error(error)
        if not problem:
            log.info("volume=%s data deleted", volume.name)
            self._deleted.add(_deletion_report(volume))
        if problem != volume.problem or not problem:
            self._report(replace(_deletion_report(volume), problem=problem))

    def _in_use_reason(self, name: str) -> str:
        """Return the reason a volume is still in use on this node, or "" if it is unused."""
        core = self._core()
        if core is None:
            return "the agent has not recovered its tasks yet"
        for machine in core.tasks:
            task, mounts = machine.assignment.task, machine.assignment.spec.task.run.mounts
            if not machine.is_finished and any(
                may_expand_to(mount.source.replace(SLOT, task.slot_name), name)
                for mount in mounts
                if mount.kind is MountKind.VOLUME
            ):
                return f"task {task.name} has not exited yet"
        return ""
