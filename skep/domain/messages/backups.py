"""Backup and restore jobs that the leader runs on nodes."""

from __future__ import annotations

import enum

from skep.domain.base import NodeId, Pairs, Struct, TaskId, lookup, redacted_repr
from skep.domain.messages.peers import PeerLink
from skep.domain.rows.backups import BackupCredentials, BackupEndpoint
from skep.domain.rows.copies import ExpectedCopy
from skep.domain.rows.nodes import Node

RESTIC_ATTRIBUTE = "backups.restic"
"""Whether restic is installed. Nodes without this attribute do not support backup jobs."""
RESTIC_INSTALLED = "installed"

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
    STAGE = "stage"
    """Restore the snapshot next to the volume. Without a snapshot, stage an empty directory."""
    SWAP = "swap"
    """Replace the volume's files with the staged files, and set the previous files aside."""
    LOAD_DUMP = "load-dump"
    """Run `command` in the task, with the snapshot's dump as its input."""
    COMMIT = "commit"
    """Delete the files that SWAP set aside."""
    REVERT = "revert"
    """Undo STAGE and SWAP, however far they got."""
    EXPORT_DUMP = "export-dump"
    """Run `command` in the task, and send its output as a `skep.domain.dumpfile`."""
    IMPORT_DUMP = "import-dump"
    """Run `command` in the task, with the dump in the job's input as its input."""


class BackupJob(Struct, frozen=True, kw_only=True):
    """A `BackupAction`, as sent to a node. The volume is located as in `VolumeJob`."""

    action: BackupAction
    operation_id: str
    """Identifies the backup run or the restore that this step belongs to."""
    volume: str
    driver: str = ""
    driver_options: Pairs = ()
    engine: str = ""
    """The engine that has the volume. Only STAGE creates a missing volume."""
    is_confined: bool = False
    """Whether the job runs with a deployer's permissions."""
    copy: ExpectedCopy | None = None
    """If set, the job fails unless the node has this copy."""
    subpath: str = ""
    """For STAGE, the directory of the volume to replace. By default, it is the whole volume."""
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
    """For SWAP, the paths that must not be seeded or populated, even if they are empty."""
    expects_files: bool = False
    """For SAVE_FILES, whether an empty volume is an error, because it used to have files."""
    keep_previous: bool = False
    """For COMMIT, whether to keep the previous files until the volume is removed."""
    link: PeerLink | None = None
    """The connection to the node that stores `repository`."""


class BackupResult(Struct, frozen=True, kw_only=True):
    """The result of a successful `BackupJob`. The SAVE actions describe their snapshot."""

    snapshot_id: str = ""
    size_bytes: int = 0
    file_count: int = 0
    copy_id: str = ""
    """The ID of the copy that the job has read or written, if it is node-local."""
    kept_path: str = ""
    """For COMMIT, the directory on the node with the previous files, if any were kept."""


FAILURE_OUTPUT_LIMIT = 2000


class BackupJobFailure(Struct, frozen=True, kw_only=True):
    """The details of a failed `BackupJob`, which precede its error."""

    failure: str = ""
    """If restic failed, the value of a `skep.restic.errors.Failure`."""
    output: str = ""
    """Up to `FAILURE_OUTPUT_LIMIT` characters from restic or the dump command. Unlike the error,
    they may contain file names and task output.
    """


def why_cannot_back_up(node: Node, *, needs_restic: bool = True) -> str:
    """Return why a node cannot run backup jobs, or "" if it can."""
    state = lookup(node.description.attributes, RESTIC_ATTRIBUTE)
    if state is None:
        return f"node {node.name} runs a release that does not support backups; upgrade it"
    if needs_restic and state != RESTIC_INSTALLED:
        return f"restic is not installed on node {node.name}; install the restic package"
    return ""
