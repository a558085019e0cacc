"""Volume jobs: a volume, and a typed action that declares its access to the volume's copy.

The leader's messages are flat, and most of their fields apply to only a few actions. `decode` is
the only reader of those messages, which document each action and field.
"""

from __future__ import annotations

import enum
import typing
from dataclasses import dataclass
from typing import ClassVar

import msgspec

from skep.domain.base import Pairs, TaskId, replace
from skep.domain.messages.backups import OPERATION_ID, BackupJob, Repository
from skep.domain.messages.execution import TransferStep, VolumeJob
from skep.domain.messages.peers import PeerLink
from skep.domain.rows.copies import ExpectedCopy
from skep.domain.spec.storage import LOCAL, Mount, MountKind
from skep.domain.volumes import volume_name_problem
from skep.errors import Rejected
from skep.worker.storage.core.copies import BACKUP_IDS_LIMIT, Marker, ReplacedFiles
from skep.worker.storage.core.driver import MountSource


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


class _Action(msgspec.Struct, frozen=True, tag=True):
    """An action. Its fields have the same names as in the leader's message."""

    access: ClassVar[Access]

    def __str__(self) -> str:
        return type(self).__name__


class Export(_Action, frozen=True):
    """Send the files as a tar archive."""

    access = Access.READ


class Measure(_Action, frozen=True):
    """Report the size of the files."""

    access = Access.READ


class Delete(_Action, frozen=True):
    """Delete a shared volume."""

    access = Access.NONE


class CheckSource(_Action, frozen=True):
    """Verify that the files can be moved, and report their size."""

    access = Access.READ


class CheckTarget(_Action, frozen=True):
    """Verify that the files of a move fit, and report the size of the files in their way."""

    access = Access.STAGE
    size_bytes: int
    overwrite: bool
    no_retain: bool


class Send(_Action, frozen=True):
    """Send one pass of a move."""

    access = Access.READ
    link: PeerLink
    is_final: bool


class Receive(_Action, frozen=True):
    """Receive one pass of a move."""

    access = Access.REPLACE
    link: PeerLink
    is_final: bool


class SaveFiles(_Action, frozen=True):
    """Save the files as a snapshot."""

    access = Access.READ
    snapshot_id: str
    emptied_paths: tuple[str, ...]
    kept_paths: tuple[str, ...]
    expects_files: bool


class SaveDump(_Action, frozen=True):
    """Save the output of a command as a snapshot."""

    access = Access.DUMP
    task_id: TaskId
    command: str


class ExportDump(_Action, frozen=True):
    """Send the output of a command."""

    access = Access.DUMP
    task_id: TaskId
    command: str


class LoadDump(_Action, frozen=True):
    """Run a command with a snapshot as its input."""

    access = Access.LOAD
    task_id: TaskId
    command: str
    snapshot_id: str


class ImportDump(_Action, frozen=True):
    """Run a command with the job's input."""

    access = Access.LOAD
    task_id: TaskId
    command: str


class Stage(_Action, frozen=True):
    """Stage a snapshot, a retained copy or an empty directory."""

    access = Access.STAGE
    snapshot_id: str
    retained_id: str
    size_bytes: int
    emptied_paths: tuple[str, ...]
    is_dump: bool
    can_discard: bool
    discard_previous: bool
    requires_empty: bool
    replaces_unknown: bool


class StageArchive(Stage, frozen=True):
    """Stage the tar archive in the job's input."""


class CheckSpace(Stage, frozen=True):
    """Report whether staging needs `discard_previous`."""


class Swap(_Action, frozen=True):
    """Put the staged files in place."""

    access = Access.REPLACE
    mounted_paths: tuple[str, ...]
    is_dump: bool
    requires_empty: bool
    replaces_unknown: bool


class CheckLoad(_Action, frozen=True):
    """Verify that loading a dump has written data."""

    access = Access.NONE
    emptied_paths: tuple[str]
    mounted_paths: tuple[str, ...]


class Commit(_Action, frozen=True):
    """Retain or delete the previous files."""

    access = Access.NONE
    retain: bool


class Revert(_Action, frozen=True):
    """Put the previous files back."""

    access = Access.REVERT
    retain: bool


class ListRetained(_Action, frozen=True):
    """Report the retained copies."""

    access = Access.NONE
    measured_ids: tuple[str, ...]


class ExportRetained(_Action, frozen=True):
    """Send a retained copy as a tar archive."""

    access = Access.NONE
    retained_id: str


class DeleteRetained(_Action, frozen=True):
    """Delete a retained copy."""

    access = Access.NONE
    retained_id: str


MoveStep = CheckSource | CheckTarget | Send | Receive
RestoreStep = CheckSpace | Stage | StageArchive | Swap | LoadDump | CheckLoad | Commit | Revert
RetainedAction = ListRetained | ExportRetained | DeleteRetained
"""These leave the volume alone, so they can run alongside other jobs."""
ReportedAction = SaveFiles | SaveDump | RestoreStep | ListRetained | DeleteRetained
"""These send heartbeats, and then a `BackupResult`."""
RelayedAction = ExportDump | ImportDump | ExportRetained
Action = Export | Measure | Delete | MoveStep | ReportedAction | RelayedAction
_MOVE_STEPS = {
    TransferStep.MEASURE: CheckSource,
    TransferStep.CHECK: CheckTarget,
    TransferStep.SEND: Send,
    TransferStep.RECEIVE: Receive,
}


class VolumeRef(msgspec.Struct, frozen=True):
    """What locates a volume on a node. `engine` is empty if the leader does not know it."""

    name: str
    driver: str = ""
    driver_options: Pairs = ()
    engine: str = ""

    @property
    def is_local(self) -> bool:
        """Whether it has the default driver and no options."""
        return self.driver in ("", LOCAL) and not self.driver_options

    @property
    def mount(self) -> Mount:
        """A mount of the volume."""
        mount = Mount(kind=MountKind.VOLUME, source=self.name, target="/")
        return replace(mount, driver=self.driver, driver_options=self.driver_options)


class Job(msgspec.Struct, frozen=True):
    """An action on a volume. Its names are safe to use in paths."""

    volume: VolumeRef
    action: Action
    expected: ExpectedCopy | None = None
    operation_id: str = ""
    repository: Repository | None = None
    repository_link: PeerLink | None = None

    @property
    def access(self) -> Access:
        """What the job does with the volume's copy."""
        is_discarding = isinstance(self.action, Stage) and self.action.discard_previous
        return Access.REPLACE if is_discarding else self.action.access

    @property
    def is_exclusive(self) -> bool:
        """Whether the job is a step toward replacing, moving or deleting the files."""
        return isinstance(self.action, Stage | Swap | MoveStep | Delete)


@dataclass(frozen=True, kw_only=True)
class Location:
    """Where a volume's files are on this node."""

    source: MountSource
    shared_directory: str
    """The node's shared storage, below which symbolic links must not be followed."""
    state_directory: str
    """A private directory on the node for this volume."""
    reservations_directory: str
    """The node's ledger for `SpaceGuard.reserve`."""
    engine_root: str = ""
    """The data root of the volume's engine. `source.device` is empty if the volume is gone."""
    is_external: bool = False
    """Whether options or a plugin define the volume, so that it may depend on a mount."""

    @property
    def needs_mount(self) -> bool:
        """Whether the volume is a file system, rather than a directory of the node."""
        is_bound = bool({"bind", "rbind"} & set(self.source.options.split(",")))
        return self.source.type != "none" and not is_bound


def decode(message: BackupJob | VolumeJob) -> Job:
    """Return the job in a leader's message. Raises Rejected if it is invalid."""
    name = message.volume if isinstance(message, BackupJob) else message.name
    if reason := volume_name_problem(name):
        raise Rejected(reason)
    volume = VolumeRef(name, message.driver, message.driver_options, message.engine)
    if isinstance(message, VolumeJob):
        transfer = message.transfer
        tag = _to_tag(message.action) if transfer is None else _MOVE_STEPS[transfer.step].__name__
        return Job(volume, _decode_action(tag, transfer or message), message.copy)
    for id_ in filter(None, (message.operation_id, message.retained_id)):
        if not OPERATION_ID.fullmatch(id_):
            raise Rejected(f"invalid operation ID {id_[:80]!r}")
    action = _decode_action(_to_tag(message.action), message)
    if isinstance(action, ReportedAction) and not message.operation_id:
        raise Rejected("an operation ID is required")
    return Job(volume, action, message.copy, message.operation_id, message.repository, message.link)


def _to_tag(action: enum.Enum) -> str:
    return action.name.title().replace("_", "")


def _decode_action(tag: str, message: msgspec.Struct) -> Action:
    fields = msgspec.structs.asdict(message) | {"type": tag}
    try:
        return typing.cast("Action", msgspec.convert(fields, Action))
    except msgspec.ValidationError as error:
        raise Rejected(f"invalid volume job {tag!r}: {error}") from None


def mark_before(marker: Marker, job: Job) -> Marker:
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


def mark_after(marker: Marker, job: Job, saved_id: str, staged_id: str) -> Marker:
    """Return a copy's marker after a job has succeeded.

    `saved_id` is the snapshot that it took, and `staged_id` the one that its operation has staged.
    """
    previous, generation = marker.replaced, marker.generation + 1
    match job.access:
        case Access.REPLACE | Access.LOAD:
            restored = _list_restored(job.action, staged_id)
            return replace(marker, backup_ids=restored, generation=generation, is_replacing=False)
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


def _list_restored(action: Action, staged_id: str) -> tuple[str, ...]:
    """Return the snapshots that a copy holds after an action."""
    if isinstance(action, LoadDump):
        return tuple(dict.fromkeys(filter(None, (staged_id, action.snapshot_id))))
    return (staged_id,) if staged_id and isinstance(action, Swap) and not action.is_dump else ()
