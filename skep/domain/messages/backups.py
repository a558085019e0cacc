"""Backup and restore jobs that the leader runs on nodes."""

from __future__ import annotations

import enum
import re

from skep.domain.base import NodeId, Pairs, Struct, TaskId, lookup, redacted_repr
from skep.domain.messages.peers import PeerLink
from skep.domain.rows.backups import BackupCredentials, BackupEndpoint
from skep.domain.rows.copies import ExpectedCopy
from skep.domain.rows.nodes import Node
from skep.domain.tasktext import Text

RESTIC_ATTRIBUTE = "backups.restic"
"""Whether restic is installed. Nodes without this attribute do not support backup jobs."""
RESTIC_INSTALLED = "installed"

OPERATION_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")
"""The IDs that nodes accept, and use in directory names and restic tags."""

JOB_HEARTBEAT_S = 5.0
"""The interval at which a node reports that a job is still running."""


class Repository(Struct, frozen=True, kw_only=True):
    """Everything that is needed to open one restic repository."""

    path: str
    password: str
    endpoint: BackupEndpoint | None = None
    """The external server. If absent, the repository is on the node `node_id`."""
    credentials: BackupCredentials = BackupCredentials()
    node_id: NodeId | None = None

    def __repr__(self) -> str:
        """Return the representation with the password redacted."""
        return redacted_repr(self, "password")


class BackupAction(enum.Enum):
    """A step of a backup or restore. All steps that load no dump can be repeated safely."""

    SAVE_FILES = "save-files"
    """Save the volume's files as a snapshot."""
    SAVE_DUMP = "save-dump"
    """Run `command` in the task, and save its output as a snapshot."""
    CHECK_SPACE = "check-space"
    """Report whether the data to stage fits only if the volume's files are deleted first."""
    STAGE = "stage"
    """Stage the snapshot or the retained copy. Without either, stage an empty directory."""
    STAGE_ARCHIVE = "stage-archive"
    """Stage the tar archive in the job's input."""
    SWAP = "swap"
    """Replace the volume's files with the staged files, and set the previous files aside."""
    LOAD_DUMP = "load-dump"
    """Run `command` in the task, with the snapshot's dump as its input."""
    COMMIT = "commit"
    """Retain or delete the files that SWAP set aside."""
    REVERT = "revert"
    """Undo STAGE and SWAP, however far they got."""
    EXPORT_DUMP = "export-dump"
    """Run `command` in the task, and send its output as a `skep.domain.dumpfile`."""
    IMPORT_DUMP = "import-dump"
    """Run `command` in the task, with the dump in the job's input as its input."""
    LIST_RETAINED = "list-retained"
    """Report the retained copies that are on the disk."""
    EXPORT_RETAINED = "export-retained"
    """Send the retained copy as a tar archive."""
    DELETE_RETAINED = "delete-retained"
    """Delete the retained copy, if it exists."""
    CHECK_LOAD = "check-load"
    """Fail unless the path in `emptied_paths` has data, not counting that in `mounted_paths`."""


class BackupJob(Struct, frozen=True, kw_only=True):
    """A `BackupAction`, as sent to a node. The volume is located as in `VolumeJob`."""

    action: BackupAction
    operation_id: str
    """Identifies the backup run or the restore that this step belongs to."""
    volume: str
    driver: str = ""
    driver_options: Pairs = ()
    engine: str = ""
    """The engine that has the volume. Only staging creates a missing volume."""
    copy: ExpectedCopy | None = None
    """If set, the job fails unless the node has this copy."""
    repository: Repository | None = None
    snapshot_id: str = ""
    """The snapshot to restore or, when saving, the latest good snapshot."""
    task_id: TaskId | None = None
    command: str = ""
    emptied_paths: tuple[str, ...] = ()
    """The paths in the volume that dumps stand for. SAVE_FILES omits the entries of directories,
    and STAGE truncates files.
    """
    kept_paths: tuple[str, ...] = ()
    """For SAVE_FILES, the entries of those directories that are saved nevertheless."""
    mounted_paths: tuple[str, ...] = ()
    """For SWAP, the paths that must not be seeded or populated, even if they are empty. For
    CHECK_LOAD, the paths whose content has another source than the dump.
    """
    expects_files: bool = False
    """For SAVE_FILES, whether an empty volume is an error, because it used to have files."""
    is_dump: bool = False
    """For staging, whether a dump will be loaded after the swap."""
    size_bytes: int = 0
    """For staging, the size of the backup or archive, or 0 if it is unknown."""
    discard_previous: bool = False
    """For staging, whether to delete the unused volume's files first, if that makes space."""
    requires_empty: bool = False
    """Whether staging and SWAP fail if the volume has files, as when the restore creates it."""
    replaces_unknown: bool = False
    """Whether a recovery or a move may set aside files that Skep has never used."""
    retain: bool = True
    """Whether COMMIT retains the previous files, or REVERT the files that SWAP had put in place."""
    retained_id: str = ""
    """The `RetainedCopy.id` to stage, export or delete."""
    measured_ids: tuple[str, ...] = ()
    """For LIST_RETAINED, the copies whose size is not needed."""
    link: PeerLink | None = None
    """The connection to the node that stores `repository`."""
    can_discard: bool = True
    """For staging, whether --no-retain could lead to `discard_previous`."""


class RetainedFiles(Struct, frozen=True, kw_only=True):
    """A `RetainedCopy` as a node finds it. The ID of the volume's own directory is empty."""

    id: str
    size_bytes: int | None = None
    """0 if there are no files, and None if there are files that were not measured."""


class BackupResult(Struct, frozen=True, kw_only=True):
    """The result of a successful `BackupJob`. The SAVE actions describe their snapshot."""

    snapshot_id: str = ""
    size_bytes: int = 0
    file_count: int = 0
    copy_id: str = ""
    """The ID of the copy that the job has read or written, if it is node-local."""
    retained: tuple[RetainedFiles, ...] = ()
    """The copy that COMMIT or REVERT has retained, or all copies for LIST_RETAINED."""
    must_discard: bool = False
    """For CHECK_SPACE, whether staging needs `discard_previous`."""
    is_admin_volume: bool = False
    """For the SAVE actions, whether the node has the volume with an admin-only driver or option."""
    is_admin_task: bool = False
    """For SAVE_DUMP, whether the task mounts any such volume."""
    has_previous_files: bool = False
    """For REVERT, whether it is certain that `discard_previous` has deleted nothing."""


FAILURE_OUTPUT_LIMIT = 2000


class BackupJobFailure(Struct, frozen=True, kw_only=True):
    """The details of a failed `BackupJob`, which precede its error."""

    failure: str = ""
    """If restic failed, the value of a `skep.restic.errors.Failure`."""
    output: Text = ""
    """Up to `FAILURE_OUTPUT_LIMIT` characters from restic or the dump command."""
    summary: Text = ""
    """The error, with only its quotations marked as task text."""


def why_cannot_back_up(node: Node, *, needs_restic: bool = True) -> str:
    """Return why a node cannot run backup jobs, or "" if it can."""
    state = lookup(node.description.attributes, RESTIC_ATTRIBUTE)
    if state is None:
        return f"node {node.name} runs a release that does not support backups; upgrade it"
    if needs_restic and state != RESTIC_INSTALLED:
        return f"restic is not installed on node {node.name}; install the restic package"
    return ""
