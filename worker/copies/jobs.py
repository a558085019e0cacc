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
from skep.domain.base import lookup, replace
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
from skep.domain.rows.copies import ExpectedCopy
from skep.domain.rows.nodes import RemovedVolume
from skep.domain.spec.service import PROCESS
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.storage import is_directory_volume, normalize_path
from skep.errors import Rejected, Retryable
from skep.worker.copies.inventory import Inventory
from skep.worker.engine.protocol import Execution
from skep.worker.storage.core import copies as rules
from skep.worker.storage.core.copies import BACKUP_IDS_LIMIT, Marker, ReplacedFiles

log = logging.getLogger(__name__)

Delete = Callable[[RemovedVolume], Awaitable[None]]


class Access(enum.Enum):
    """What a job does with a copy."""

    READ = "read"
    DUMP = "dump"
    """It reads through a task, which sees the latest writes even if the directory is stale."""
    LOAD = "load"
    """It writes through a task."""
    STAGE = "stage"
    """It creates a missing volume, and leaves existing files alone."""
    REPLACE = "replace"
    REVERT = "revert"
    NONE = "none"
    """It uses only what operations have left next to the copy, so any copy will do."""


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


@dataclass(frozen=True)
class _Job:
    """The parts of a `BackupJob` or a `VolumeJob` that concern its copy."""

    access: Access
    mount: Mount
    engine: str
    expected: ExpectedCopy | None
    is_confined: bool
    operation_id: str = ""
    restored_ids: tuple[str, ...] = ()
    """The snapshots that the copy holds once the job has succeeded."""
    has_result: bool = False
    """Whether the last output is a `BackupResult`."""
    is_handover: bool = False
    """Whether the job sends the final pass of a move."""


class CheckedJobs:
    """Runs jobs only on the copies that they name. `inventories` are keyed by engine."""

    def __init__(self, inventories: Mapping[str, Inventory]) -> None:
        self._inventories = inventories
        self._staged: dict[str, tuple[str, str]] = {}
        """The operation and the snapshot that were last staged for each volume."""

    async def start_backup_job(
        self,
        start: Callable[[BackupJob | StoreJob], Awaitable[Execution]],
        job: BackupJob | StoreJob,
    ) -> Execution:
        """Start a job with `start`. Raises Rejected if the node does not have its copy."""
        if isinstance(job, StoreJob):
            return await start(job)
        access = _ACCESS[job.action]
        if access is Access.STAGE:
            self._staged[job.volume] = job.operation_id, job.snapshot_id
        operation_id, staged_id = self._staged.get(job.volume, ("", ""))
        restored = [staged_id] if operation_id == job.operation_id else []
        if job.action is BackupAction.LOAD_DUMP:
            restored.append(job.snapshot_id)
        elif job.action is not BackupAction.SWAP or job.is_dump:
            restored = []
        checked = _Job(
            Access.REPLACE if access is Access.STAGE and job.discard_previous else access,
            _as_mount(job.volume, job),
            job.engine,
            job.copy,
            job.is_confined,
            job.operation_id,
            tuple(dict.fromkeys(filter(None, restored))),
            has_result=job.action not in (BackupAction.EXPORT_DUMP, BackupAction.IMPORT_DUMP),
        )
        return await self._start(checked, partial(start, job))

    async def start_volume_job(
        self, start: Callable[[VolumeJob], Awaitable[Execution]], job: VolumeJob
    ) -> Execution:
        """Start a job with `start`. Raises Rejected if the node does not have its copy."""
        access = _ACCESS[job.action if job.transfer is None else job.transfer.step]
        checked = _Job(access, _as_mount(job.name, job), job.engine, job.copy, job.is_confined)
        if job.transfer and job.transfer.step is TransferStep.SEND and job.transfer.is_final:
            checked = dataclasses.replace(checked, is_handover=True)
        return await self._start(checked, partial(start, job))

    async def remove(
        self, delete: Delete, volume: RemovedVolume, delete_retained: Delete | None = None
    ) -> None:
        """Delete a removed volume with `delete`, unless the node has other files under its name.

        In that case, only its retained copies are deleted. Raises Retryable or OSError on failure.
        """
        inventory = await self._select(volume.engine, volume.name)
        if inventory is None:
            await delete(volume)
            return
        async with inventory.lock:
            await inventory.scan((volume.name,))
            found, marker = inventory.find(volume.name), inventory.identify(volume.name)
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
        await delete(replace(volume, engine=inventory.engine) if found else volume)
        async with inventory.lock:
            inventory.forget(volume.name)
            await inventory.scan((volume.name,))
            # An empty directory remains if there are retained copies next to it.
            if volume.spares_retained and (found := inventory.find(volume.name)):
                await inventory.renew(found)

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

    async def _select_device(self, job: _Job) -> tuple[Inventory | None, _Job]:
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

    async def _start(self, job: _Job, start: Callable[[], Awaitable[Execution]]) -> Execution:
        name = job.mount.source
        is_local = VOLUME_NAME.fullmatch(name) and is_directory_volume(job.mount)
        is_checked = is_local and job.access is not Access.NONE
        inventory = await self._select(job.engine, name) if is_checked else None
        if not is_local and job.access in (Access.REPLACE, Access.REVERT):
            inventory, job = await self._select_device(job)
        if inventory is None:
            return await start()
        async with inventory.lock:
            await inventory.scan((job.mount.source,))
            copy_id = await _begin(inventory, job)
        return _CheckedExecution(await start(), partial(_finish, inventory, job, copy_id))


async def _begin(inventory: Inventory, job: _Job) -> str:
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
    is_unknown = job.expected is None and found and copy and not copy.id
    if job.is_confined and found and is_unknown and not (found.is_empty or found.is_external):
        raise Rejected(
            f"volume {name} has files that Skep does not know, which only admins may use"
        )
    is_created = copy is None and bool(job.engine) and access in (Access.STAGE, Access.REPLACE)
    if is_created:
        await inventory.store.create(job.mount)
        await inventory.scan((name,))
    is_adopted = job.expected is not None and found is not None and copy and not copy.id
    if is_created or access is Access.REPLACE or (is_adopted and access is not Access.REVERT):
        await inventory.claim(name)
    marker = inventory.identify(name)
    if marker is not None and (changed := _before(marker, job)) != marker:
        await inventory.write(name, changed)
    if marker is not None and job.is_handover and job.expected is not None:
        # This may fail, because the files must be able to leave a disk that is read-only.
        try:
            await inventory.write(name, replace(marker, handover=job.expected.handover))
        except (Retryable, OSError) as error:
            log.warning("copy=%s handover=unsaved why=%s", name, error)
    return copy.id if (copy := inventory.copies.get(name)) else ""


def _before(marker: Marker, job: _Job) -> Marker:
    """Return a copy's marker for as long as a job may be changing its files."""
    is_repeated = marker.replaced is not None and marker.replaced.operation_id == job.operation_id
    match job.access:
        case Access.REPLACE:
            replaced = ReplacedFiles(
                operation_id=job.operation_id,
                last_writer=marker.last_writer,
                backup_ids=marker.backup_ids,
                handover=marker.handover,
            )
            if is_repeated and job.operation_id:
                replaced = marker.replaced or replaced
            return replace(
                marker,
                is_replacing=True,
                last_writer=None,
                backup_ids=(),
                handover=None,
                replaced=replaced,
            )
        case Access.REVERT if is_repeated:
            return replace(marker, is_replacing=True, backup_ids=())
        case Access.LOAD:
            return replace(marker, backup_ids=())
        case _:
            return marker


def _after(marker: Marker, job: _Job, saved_id: str) -> Marker:
    """Return a copy's marker after a job has succeeded. `saved_id` is the snapshot that it took."""
    previous, generation = marker.replaced, marker.generation + 1
    match job.access:
        case Access.REPLACE | Access.LOAD:
            return replace(
                marker, backup_ids=job.restored_ids, generation=generation, is_replacing=False
            )
        case Access.REVERT if previous is not None and previous.operation_id == job.operation_id:
            return replace(
                marker,
                last_writer=previous.last_writer,
                backup_ids=previous.backup_ids,
                handover=previous.handover,
                generation=generation,
                is_replacing=False,
                replaced=None,
            )
        case Access.READ | Access.DUMP if saved_id:
            return replace(marker, backup_ids=(*marker.backup_ids, saved_id)[-BACKUP_IDS_LIMIT:])
        case _:
            return marker


async def _finish(inventory: Inventory, job: _Job, copy_id: str, output: ExecOutput) -> ExecOutput:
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
                changed = _after(marker, job, result.snapshot_id)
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
    finish: Callable[[ExecOutput], Awaitable[ExecOutput]]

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
