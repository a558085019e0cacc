"""Compares a volume's copy with the leader's record before every job, and updates its history."""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial

from skep.api import codec
from skep.domain.base import TaskId, lookup, replace
from skep.domain.messages.backups import BackupAction, BackupJob, BackupResult
from skep.domain.messages.execution import (
    ExecOutput,
    TerminalSize,
    TransferStep,
    VolumeAction,
    VolumeJob,
)
from skep.domain.messages.peers import StoreJob
from skep.domain.options.items import VOLUME_NAME
from skep.domain.principal import Principal
from skep.domain.rows.copies import ExpectedCopy
from skep.domain.rows.nodes import RemovedVolume
from skep.domain.spec.service import PROCESS
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.storage import is_directory_volume, normalize_path
from skep.errors import Rejected, Retryable
from skep.worker.engine.protocol import Execution
from skep.worker.storage.core import copies as rules
from skep.worker.volumes.core.actions import Access, CopyJob, mark_after, mark_before
from skep.worker.volumes.inventory import Inventory
from skep.worker.volumes.strays import StrayTasks

log = logging.getLogger(__name__)

Finish = Callable[[ExecOutput], Awaitable[ExecOutput]]

Delete = Callable[[RemovedVolume], Awaitable[None]]

CheckJobVolume = Callable[[BackupJob | VolumeJob], Awaitable[None]]
"""Raises Rejected if a job's volume is admin-only on this node, or Retryable if the check fails."""

CheckMounts = Callable[[TaskId], Awaitable[None]]
"""Does the same for all volumes that a task mounts."""


_ACCESS: Mapping[enum.Enum, Access] = {
    BackupAction.SAVE_FILES: Access.READ,
    BackupAction.SAVE_DUMP: Access.DUMP,
    BackupAction.EXPORT_DUMP: Access.DUMP,
    BackupAction.CHECK_SPACE: Access.STAGE,
    BackupAction.STAGE: Access.STAGE,
    BackupAction.STAGE_ARCHIVE: Access.STAGE,
    BackupAction.SWAP: Access.REPLACE,
    BackupAction.LOAD_DUMP: Access.LOAD,
    BackupAction.IMPORT_DUMP: Access.LOAD,
    BackupAction.CHECK_LOAD: Access.NONE,
    BackupAction.COMMIT: Access.NONE,
    BackupAction.REVERT: Access.REVERT,
    BackupAction.LIST_RETAINED: Access.NONE,
    BackupAction.EXPORT_RETAINED: Access.NONE,
    BackupAction.DELETE_RETAINED: Access.NONE,
    VolumeAction.EXPORT: Access.READ,
    VolumeAction.MEASURE: Access.READ,
    VolumeAction.IMPORT: Access.REPLACE,
    VolumeAction.DELETE: Access.NONE,
    TransferStep.MEASURE: Access.READ,
    TransferStep.CHECK: Access.STAGE,
    TransferStep.SEND: Access.READ,
    TransferStep.RECEIVE: Access.REPLACE,
}
_RELAYS = (BackupAction.EXPORT_DUMP, BackupAction.IMPORT_DUMP, BackupAction.EXPORT_RETAINED)


class CheckedJobs:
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

    async def start_backup_job(
        self,
        start: Callable[[BackupJob | StoreJob], Awaitable[Execution]],
        job: BackupJob | StoreJob,
        principal: Principal,
    ) -> Execution:
        """Start a job with `start`. Raises Rejected if the node does not have its copy."""
        if isinstance(job, StoreJob):
            return await start(job)
        await self._authorize(job, principal)
        access = _ACCESS[job.action]
        if job.action is BackupAction.EXPORT_RETAINED and not (
            principal.is_admin or job.retained_id
        ):
            # Other files may have taken the name of an old copy.
            access = Access.READ
        is_replacing = access in (Access.STAGE, Access.REPLACE)
        if access is Access.STAGE:
            self._staged[job.volume] = job.operation_id, job.snapshot_id
        operation_id, staged_id = self._staged.get(job.volume, ("", ""))
        restored = [staged_id] if operation_id == job.operation_id else []
        if job.action is BackupAction.LOAD_DUMP:
            restored.append(job.snapshot_id)
        elif job.action is not BackupAction.SWAP or job.is_dump:
            restored = []
        checked = CopyJob(
            Access.REPLACE if access is Access.STAGE and job.discard_previous else access,
            _as_mount(job.volume, job),
            job.engine,
            job.copy,
            principal,
            job.operation_id,
            tuple(dict.fromkeys(filter(None, restored))),
            has_result=job.action not in _RELAYS,
            is_exclusive=is_replacing,
            requires_empty=is_replacing and job.requires_empty,
            requires_known=is_replacing and not job.replaces_unknown,
        )
        if job.action in (BackupAction.SAVE_FILES, BackupAction.SAVE_DUMP):
            report = await self._find_admin_sources(job)
            return _CheckedExecution(await self._start(checked, partial(start, job)), report)
        return await self._start(checked, partial(start, job))

    async def _find_admin_sources(self, job: BackupJob) -> Finish:
        """Return a function that adds to a job's result whether its data is only for admins."""
        volume, mounts, task_id = self._check_volume, self._check_mounts, job.task_id
        is_admin_volume = volume is not None and await _is_rejected(volume(job))
        is_admin_task = bool(mounts and task_id and await _is_rejected(mounts(task_id)))

        async def report(output: ExecOutput) -> ExecOutput:
            result = codec.decode(BackupResult, output.data)
            result = replace(result, is_admin_volume=is_admin_volume, is_admin_task=is_admin_task)
            return replace(output, data=codec.encode(result))

        return report

    async def start_volume_job(
        self,
        start: Callable[[VolumeJob], Awaitable[Execution]],
        job: VolumeJob,
        principal: Principal,
    ) -> Execution:
        """Start a job with `start`. Raises Rejected if the node does not have its copy."""
        await self._authorize(job, principal)
        access = _ACCESS[job.action if job.transfer is None else job.transfer.step]
        mount, is_move = _as_mount(job.name, job), job.transfer is not None
        is_exclusive = is_move or access is not Access.READ
        checked = CopyJob(access, mount, job.engine, job.copy, principal, is_exclusive=is_exclusive)
        if job.transfer and job.transfer.step is TransferStep.SEND and job.transfer.is_final:
            checked = dataclasses.replace(checked, is_handover=True)
        return await self._start(checked, partial(start, job))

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
            found, marker = inventory.find(volume.name), inventory.identify(volume.name)
        if volume.requires_empty and not (found and found.is_empty and marker):
            return
        if found is not None and not found.is_empty:
            if volume.copy is None:
                is_recorded = marker is not None or found.is_external
            else:
                is_recorded = volume.copy.id in ("", marker and marker.id)
            if not is_recorded:
                log.warning("volume=%s deleted=no why=it is not the recorded copy", volume.name)
                if delete_retained is not None and not volume.spares_retained:
                    await delete_retained(replace(volume, engine=inventory.engine))
                return
        if found and (reason := await _find_foreign_use(inventory, volume.name, found.directory)):
            if volume.requires_empty:
                return
            raise Retryable(reason)
        await delete(replace(volume, engine=inventory.engine) if found else volume)
        async with inventory.lock:
            inventory.forget(volume.name)
            await inventory.scan((volume.name,))
            # An empty directory remains if there are retained copies next to it.
            if volume.spares_retained and (found := inventory.find(volume.name)):
                await inventory.renew(found)

    async def _authorize(self, job: BackupJob | VolumeJob, principal: Principal) -> None:
        if not principal.is_admin and self._check_volume is not None:
            await self._check_volume(job)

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

    async def _select_device(self, job: CopyJob) -> tuple[Inventory | None, CopyJob]:
        """Redirect a job to the host path behind its volume, whose directory a restore replaces."""
        path = normalize_path(lookup(job.mount.driver_options, "device") or "/")
        for inventory in sorted(self._inventories.values(), key=lambda i: i.engine != job.engine):
            if path in inventory.known:
                async with inventory.lock:
                    await inventory.scan((path,))
                if inventory.identify(path) is not None:
                    mount = Mount(kind=MountKind.BIND, source=path, target=path)
                    return inventory, dataclasses.replace(job, mount=mount, expected=None)
        return None, job

    async def _start(self, job: CopyJob, start: Callable[[], Awaitable[Execution]]) -> Execution:
        name = job.mount.source
        is_local = VOLUME_NAME.fullmatch(name) and is_directory_volume(job.mount)
        is_checked = is_local and job.access is not Access.NONE
        inventory = await self._select(job.engine, name) if is_checked else None
        device = (lookup(job.mount.driver_options, "device") or "").rstrip("/")
        is_exclusive = job.is_exclusive or job.access is Access.REVERT
        if is_exclusive and (reason := await self._strays.find_before_job(name, device)):
            raise Rejected(reason)
        if job.is_exclusive and not is_checked:
            for other in (i for i in self._inventories.values() if job.engine in ("", i.engine)):
                if reason := await _find_foreign_use(other, name, device):
                    raise Rejected(reason)
        if not is_local and job.access in (Access.REPLACE, Access.REVERT):
            inventory, job = await self._select_device(job)
        if inventory is None:
            return await start()
        async with inventory.lock:
            await inventory.scan((job.mount.source,))
            copy_id = await _begin(inventory, job)
        return _CheckedExecution(await start(), partial(_finish, inventory, job, copy_id))


async def _is_rejected(check: Awaitable[None]) -> bool:
    try:
        await check
    except Rejected:
        return True
    return False


async def _begin(inventory: Inventory, job: CopyJob) -> str:
    """Verify and prepare a job's copy, and return its ID, if it has one."""
    name, access = job.mount.source, job.access
    found, copy = inventory.find(name), inventory.copies.get(name)
    # A revert changes only a copy that its own operation has changed.
    expected = job.expected or (copy and ExpectedCopy(name=name))
    reason = expected and rules.find_mismatch(expected, copy, allows_stale=access is Access.DUMP)
    if reason and access is Access.REVERT:
        return ""
    if reason:
        raise Rejected(reason)
    if found is not None:
        await _check_files(inventory, job, found)
    is_created = copy is None and bool(job.engine) and access in (Access.STAGE, Access.REPLACE)
    if is_created:
        await inventory.store.create(job.mount)
        await inventory.scan((name,))
    is_adopted = job.expected is not None and found is not None and copy and not copy.id
    if is_created or access is Access.REPLACE or (is_adopted and access is not Access.REVERT):
        await inventory.claim(name)
    marker = inventory.identify(name)
    if marker is not None and (changed := mark_before(marker, job)) != marker:
        await inventory.write(name, changed)
    if marker is not None and job.is_handover and job.expected is not None:
        # This may fail, because the files must be able to leave a disk that is read-only.
        try:
            await inventory.write(name, replace(marker, handover=job.expected.handover))
        except (Retryable, OSError) as error:
            log.warning("copy=%s handover=unsaved why=%s", name, error)
    return copy.id if (copy := inventory.copies.get(name)) else ""


async def _check_files(inventory: Inventory, job: CopyJob, found: rules.FoundCopy) -> None:
    """Raise Rejected if a job would use or replace files that are not the cluster's."""
    name, marker = found.name, inventory.identify(found.name)
    replaced = None if marker is None else marker.replaced
    is_repeated = replaced is not None and replaced.operation_id == job.operation_id
    if job.access is Access.REVERT and not is_repeated:
        return  # It deletes only what its operation has staged.
    is_unknown = job.expected is None and marker is None and not name.startswith("/")
    is_unknown = is_unknown and not (found.is_empty or found.is_external)
    if is_unknown and not job.principal.is_admin:
        raise Rejected(
            f"volume {name} has files that Skep does not know, which only admins may use"
        )
    is_occupied = job.requires_empty and not (found.is_empty or is_repeated)
    if is_occupied or (is_unknown and job.requires_known):
        raise Rejected(
            f"the node already has a volume {name} with files that Skep does not know; restore "
            "into another volume with --to"
        )
    is_exclusive = job.is_exclusive or job.access is Access.REVERT
    if is_exclusive and (reason := await _find_foreign_use(inventory, name, found.directory)):
        raise Rejected(reason)


async def _find_foreign_use(inventory: Inventory, name: str, directory: str) -> str:
    return rules.find_foreign_use(await inventory.store.list_foreign_mounts(), name, directory)


async def _finish(
    inventory: Inventory, job: CopyJob, copy_id: str, output: ExecOutput
) -> ExecOutput:
    """Record a job's success, and return its last output."""
    name = job.mount.source
    result = codec.decode(BackupResult, output.data) if job.has_result else BackupResult()
    # The job has had its effect, and a marker that is out of date only claims less.
    with contextlib.suppress(Retryable, OSError):
        async with inventory.lock:
            await inventory.scan((name,))
            if job.access is Access.REPLACE and not copy_id:
                claimed = await inventory.claim(name)
                copy_id = claimed.id if claimed else ""
            marker, found = inventory.identify(name), inventory.find(name)
            copy = inventory.copies.get(name)
            if copy_id and job.access is Access.READ and (copy is None or copy.id != copy_id):
                return ExecOutput(problem=f"volume {name} was replaced while it was being read")
            if marker and found and copy and marker.id == copy_id and not copy.live_directory:
                changed = mark_after(marker, job, result.snapshot_id)
                if changed != marker:
                    is_settled = not changed.is_replacing
                    await inventory.write(
                        name, rules.bind(changed, found) if is_settled else changed
                    )
    if not job.has_result:
        return output
    return replace(output, data=codec.encode(replace(result, copy_id=copy_id)))


def _as_mount(name: str, job: BackupJob | VolumeJob) -> Mount:
    return Mount(
        kind=MountKind.VOLUME,
        source=name,
        target="/",
        driver=job.driver,
        driver_options=job.driver_options,
    )


@dataclass(frozen=True)
class _CheckedExecution:
    """An `Execution` that passes the last output of a successful job through `finish`."""

    job: Execution
    finish: Finish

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
        await self.job.close()
