"""Database rows for scheduled backups: settings, destinations and the catalog."""

from __future__ import annotations

import enum

from skep.domain.base import NodeId, Pairs, Struct, redacted_repr
from skep.domain.principal import DataRestriction, Principal
from skep.domain.project import display_volume
from skep.domain.rows.objects import Object
from skep.domain.spec.backups import BackupPolicy, Retention
from skep.domain.tasktext import Text

SETTINGS_ID = "backups"
"""The ID of the `BackupSettings` row."""

CLUSTER_REPOSITORY = "cluster"
"""The path of the repository that holds the cluster's database and built-in images."""

CLUSTER_FILE = "cluster.skep"
"""The name of the database's file in a snapshot of the cluster."""

CLUSTER_SERIES = "cluster"
"""The ID of the series that saves the cluster's database and built-in images."""

BackupPart = str | frozenset[str]
"""The path that a dump stands for or, for files, the paths that they omit. Only equal parts of two
backups have comparable sizes.
"""


class BackupSettings(Object, frozen=True, kw_only=True):
    """The singleton row with cluster-wide settings. It is created on first use."""

    recovery_key: str = ""
    """The secret from which all repository passwords are derived. Workers never receive it."""
    policy: BackupPolicy | None = None
    is_paused: bool = False
    """Whether backup schedules, retention, scheduled jobs and notifications are paused, because the
    cluster was restored and the old cluster may still be running.
    """
    restored_at_ns: int = 0
    """When the database was last restored from a backup or resumed after a revert, or 0."""
    node_labels: Pairs = ()
    """During the pause, the labels of the old nodes that have not rejoined, by "NODE/LABEL"."""
    is_key_saved: bool = False
    """Whether an admin has confirmed that the recovery key is stored outside the cluster."""

    def __repr__(self) -> str:
        """Return the representation with the key redacted."""
        return redacted_repr(self, "recovery_key")


class BackupCredentials(Struct, frozen=True, kw_only=True):
    """Credentials for a destination. The API never returns them."""

    user: str = ""
    """The S3 access key ID, or the SFTP user."""
    secret: str = ""
    """The S3 secret access key, or the SSH private key."""

    def __repr__(self) -> str:
        """Return the representation with the secret redacted."""
        return redacted_repr(self, "secret")


class BackupEndpoint(Struct, frozen=True, kw_only=True):
    """The address and identity of an external storage server."""

    url: str
    """In restic's syntax: `s3:https://HOST/BUCKET[/PREFIX]` or `sftp://HOST[:PORT]//PATH`."""
    region: str = ""
    """For S3, the bucket's region."""
    ca_certificate: str = ""
    """For S3, a CA certificate in PEM format to trust instead of the system's certificates."""
    host_key: str = ""
    """For SFTP, the server's public key, as `TYPE BASE64`."""


class BackupDestination(Object, frozen=True, kw_only=True):
    """A location for backups, defined by an admin. Its ID is its name.

    `NODES_DESTINATION` has a row only if its settings were changed.
    """

    endpoint: BackupEndpoint | None = None
    """Absent for `NODES_DESTINATION`."""
    manager_credentials: BackupCredentials = BackupCredentials()
    """Credentials with full access, which never leave the managers."""
    worker_credentials: BackupCredentials = BackupCredentials()
    """Credentials that a worker receives for the duration of a job."""
    stacks: tuple[str, ...] = ()
    """Patterns for the stacks that may write to the destination. If empty, all stacks may."""
    warnings: tuple[str, ...] = ()
    """What the server did not enforce when it was last tested."""
    limit_bytes: int = 0
    """For `NODES_DESTINATION`, the space on each node, or 0 for a quarter of its disk."""
    stack_limit_bytes: int = 0
    """The part of that space that one stack may use, or 0 for half."""
    author: Principal | None = None
    """Who chose the endpoint's URL. Absent if unknown."""


class BackupKind(enum.Enum):
    """The content of a backup."""

    FILES = "files"
    DUMP = "dump"
    CLUSTER = "cluster"
    MIXED = "mixed"
    """Dumps that stand for parts of a volume, and all of its other files."""


class BackupTrigger(enum.Enum):
    """What started a backup. Deployers can delete only the backups that a deployer requested."""

    SCHEDULE = "schedule"
    ADMIN = "admin"
    DEPLOYER = "deployer"


class SavedDump(Struct, frozen=True, kw_only=True):
    """A dump in a mixed backup."""

    service: str
    path: str
    """The subpath of the mount that the dump stands for, or "" for the volume's root."""
    snapshot_id: str
    size_bytes: int = 0


class SavedMount(Struct, frozen=True, kw_only=True):
    """A mount whose content a backup has as files."""

    service: str
    path: str
    """The subpath of the mount, or "" for the volume's root."""


class RepositoryLocation(Struct, frozen=True, kw_only=True):
    """The location of a restic repository."""

    destination: str
    path: str
    """The path below the destination's address."""
    node_id: NodeId | None = None
    """For `NODES_DESTINATION`, the node that stores the repository."""


class VolumeExport(Struct, frozen=True, kw_only=True):
    """What an export sends to its client."""

    volume_id: str
    requested_node: str = ""
    """The node that the user has selected, if any."""
    retained: str = ""
    """The retained copy to send instead of the current data, if any."""
    files: bool = False
    """Send the files even if the volume's service has a dump command."""
    is_dump: bool = False
    """Whether it sends a dump instead of files."""
    is_sent: bool = False
    """Whether all data has been sent."""


class BackupRun(Struct, frozen=True, kw_only=True):
    """The state of a backup or an export, with everything that a new leader must undo."""

    series_id: str = ""
    export: VolumeExport | None = None
    """Set for an export, which has no series."""
    volume: str = ""
    """The volume's name, or "" for the cluster's database and images."""
    service: str = ""
    """The service that provides the volume's `x-backup`."""
    requested_at_ns: int = 0
    """When a user last requested it, or 0 if only the schedule did."""
    check: bool = False
    """Also read all earlier backups."""
    blocked_at_ns: int = 0
    """Since when it has waited for a node, a task or a disruption budget, or 0."""
    started_at_ns: int = 0
    """When it last left the queue."""
    node_id: NodeId | None = None
    """The node that reads the data."""
    store_id: NodeId | None = None
    """For `NODES_DESTINATION`, the node that receives the data."""
    attempt_id: str = ""
    """Set by the job that works on it. Any other job must undo that work first."""
    interruptions: int = 0
    hook_services: tuple[str, ...] = ()
    """The services in which the `after` command still has to run."""
    has_stopped: bool = False
    """Whether the run has requested the stop of the volume's tasks."""
    batch_started_at_ns: int = 0
    """When the first run started, if several volumes are saved during one stop of their service."""
    successor_id: str = ""
    """The operation that takes over the stopped service from this one."""
    awake_service: str = ""
    """A service that scales to zero, but needs a task for this run's commands."""
    absent_services: tuple[str, ...] = ()
    """The services that got no task in time, so that their files are saved in place of a dump."""
    backup_id: str = ""
    """The new backup, once it has been verified."""


class BackupGarbage(Struct, frozen=True, kw_only=True):
    """A pending cleanup of a repository."""

    repository: RepositoryLocation
    snapshot_ids: tuple[str, ...] = ()
    """The snapshots of removed backups."""


class BackupSeries(Object, frozen=True, kw_only=True):
    """The backup state of one copy of a volume, or of the cluster. It outlives the volume."""

    volume: str = ""
    """The volume's name, or "" for the cluster's database and images."""
    volume_id: str = ""
    stack: str = ""
    service: str = ""
    slot: int = 0
    """The slot of `service` that uses this copy, or 0 if all nodes share the volume."""
    repository: RepositoryLocation | None = None
    """The repository that receives the next backup."""
    abandoned: tuple[RepositoryLocation, ...] = ()
    """Corrupt repositories, which never receive another backup."""
    service_stack: str = ""
    """The stack of `service`. It differs from `stack` if the volume is external."""
    node_id: NodeId | None = None
    """The node that has the copy. Absent if the volume is shared or the copy was lost."""
    node_name: str = ""
    is_lost: bool = False
    """Whether the copy was lost, and has not been recovered."""
    is_copy_succeeded: bool = False
    """Whether a move or a restore has carried the data to another copy since the latest backup."""
    policy: BackupPolicy | None = None
    """The effective policy. Absent if no service uses the copy anymore."""
    applied_policy: BackupPolicy | None = None
    """The policy of the latest run, which determines retention."""
    next_at_ns: int = 0
    """The next time in the schedule. In all times of a series, 0 means none."""
    due_at_ns: int = 0
    """When the pending scheduled run or its retry may start."""
    overdue_at_ns: int = 0
    """The deadline for the earliest scheduled backup that has not succeeded."""
    attempted_at_ns: int = 0
    """When the latest finished run started."""
    failures: int = 0
    """The number of consecutive failed attempts at the scheduled run."""
    error: Text = ""
    """Why the latest run failed. It never contains task output or credentials."""
    error_detail: Text = ""
    """The output of the failed command. Only admins and the stack's deployers receive it."""
    error_restriction: DataRestriction | None = None
    """Limits who receives `error_detail`, which can quote restricted data or a destination."""
    checked_at_ns: int = 0
    """When all backups were last read."""
    corrupt_at_ns: int = 0
    """When corruption was last found."""
    garbage: tuple[BackupGarbage, ...] = ()
    is_cleaning: bool = False
    """Whether `garbage` is being deleted. No backup may write to the repositories meanwhile."""
    cleanup_error: Text = ""
    """Why `garbage` could not be deleted."""
    verified_at_ns: int = 0
    """When a verification last restored one of the backups, or 0 if the latest one failed."""
    project_path: str = ""
    """The path in the project directory, if the volume holds a relative mount."""
    approved_keep: Retention | None = None
    """A shorter retention that an admin has set, until a run puts it into effect."""

    @property
    def display_name(self) -> str:
        """See `Volume.display_name`."""
        return display_volume(self.volume, self.project_path)

    @property
    def title(self) -> str:
        """A name for messages, such as "shop_data on w1"."""
        return " on ".join(filter(None, (self.display_name, self.node_name))) or "the cluster"


class Backup(Object, frozen=True, kw_only=True):
    """A complete backup that has been read back successfully. Failed attempts have no row."""

    series_id: str
    kind: BackupKind
    repository: RepositoryLocation
    snapshot_id: str
    """The full ID of the restic snapshot. In a mixed backup, it has the files."""
    taken_at_ns: int
    """When the backup started. It may not contain later writes."""
    size_bytes: int = 0
    """The size of the content, before deduplication and compression."""
    copy_id: str = ""
    """The ID of the copy that was saved, if the volume is node-local."""
    is_possibly_inconsistent: bool = False
    """Whether a running task could write to the files while they were read."""
    is_corrupt: bool = False
    """Whether a later read found missing or corrupt data."""
    is_pinned: bool = False
    """Whether retention skips this backup, because the volume was lost or recreated after it."""
    pinned_until_ns: int = 0
    """Until when retention skips this backup, because the next one has an anomaly, or 0."""
    anomaly: str = ""
    """Why the backup may be missing data, although it is complete."""
    last_good_id: str = ""
    """The pinned backup that may have the missing data."""
    dumps: tuple[SavedDump, ...] = ()
    """The dumps of a mixed backup. The dump of the series' service comes last."""
    mounts: tuple[SavedMount, ...] = ()
    """The mounts that have files of their own, which no dump would contain."""
    image_snapshot_ids: tuple[str, ...] = ()
    """For the cluster, the snapshots of the built-in images, which its backups share."""
    restriction: DataRestriction | None = None
    """Set if a deployer of the stack could not have mounted the volume, or deployed the services
    that provided the data, when the backup was taken.
    """
    home_volume_id: str = ""
    """The source volume, unless that was admin-only. Whoever may mount it could already read the
    data, so restoring the backup there does not restrict it further.
    """
    unavailable_reason: str = ""
    """Why the node that stores the backup cannot serve it. Set only in API responses."""
    trigger: BackupTrigger = BackupTrigger.SCHEDULE
    former_schedule: BackupPolicy | None = None
    """The schedule and time zone under which it was taken, if they have changed since."""

    @property
    def snapshot_ids(self) -> tuple[str, ...]:
        """All snapshots that belong to the backup."""
        dumps = (dump.snapshot_id for dump in self.dumps)
        return self.snapshot_id, *dumps, *self.image_snapshot_ids

    @property
    def part_sizes(self) -> dict[BackupPart, int]:
        """The size in bytes of each dump, and of the files."""
        if self.kind is BackupKind.DUMP:
            return {"": self.size_bytes}
        sizes: dict[BackupPart, int] = {dump.path: dump.size_bytes for dump in self.dumps}
        omitted = frozenset(dump.path for dump in self.dumps)
        return {**sizes, omitted: self.size_bytes - sum(sizes.values())}


class BackupHealth(Struct, frozen=True, kw_only=True):
    """The health of a series."""

    series_id: str
    volume: str = ""
    """The volume's name, or "" for the cluster's database and images."""
    stack: str = ""
    service: str = ""
    slot: int = 0
    node_id: NodeId | None = None
    is_scheduled: bool = False
    last_good_at_ns: int | None = None
    """When the latest undamaged, available backup started."""
    is_failed: bool = False
    """Whether the latest run or cleanup failed."""
    is_overdue: bool = False
    is_corrupt: bool = False
    """Whether corruption was found, and no good backup has been made since."""
    reason: Text = ""
    """A description of all problems, without task output or credentials."""
    is_unavailable: bool = False
    """Whether the latest undamaged backup is on a node that cannot serve it."""
    is_running: bool = False
    is_lost: bool = False
    """Whether the copy is lost or missing, so that it cannot be backed up."""
    is_diverged: bool = False
    """Whether the copy has diverged, so that only its dumps can be saved."""
    anomaly: str = ""
    """Why the latest backup may be missing data, and which backup is pinned because of that."""
    is_possibly_inconsistent: bool = False
    """Whether the latest undamaged backup has files that a running task could write to."""


class UncoveredData(Struct, frozen=True, kw_only=True):
    """A volume or bind mount that no backup schedule covers."""

    name: str
    reason: str
    stack: str = ""
    service: str = ""
