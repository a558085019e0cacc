"""Messages with which the leader probes a node for host paths and project files before a deploy."""

from __future__ import annotations

import enum

from skep.domain.base import Struct
from skep.domain.confidential import Confidential
from skep.domain.principal import Principal
from skep.domain.rows.copies import LocalCopy
from skep.domain.rows.shipments import FileChoices

PROBE_ATTRIBUTE = "paths.probe"
"""A node attribute that is present if the agent responds to a `PathRequest`."""

PATHS_LIMIT = 512
"""Maximum number of paths in a request. The node uses a thread for each."""

NAMES_LIMIT = 16
"""Maximum number of names in a `FileGroup`."""


class HostPathState(enum.Enum):
    """What a node found at a path."""

    UNKNOWN = "unknown"
    """The file system failed or did not respond in time."""
    MISSING = "missing"
    VANISHED = "vanished"
    """Missing, and not to be created, as when a symbolic link points to it."""
    EMPTY = "empty"
    """An empty directory."""
    CONTENT = "content"
    """A directory with entries, or any other kind of file."""


class FileQuery(Struct, frozen=True, kw_only=True):
    """Requests a comparison of a project path in a volume; see `skep.domain.three_way`."""

    volume: str
    subpath: str = ""
    manifest: Confidential[bytes] = b""
    """The files to deploy; see `skep.domain.shipping`."""
    scopes: tuple[str, ...] = ()
    """See `Shipment.scopes`."""
    choices: FileChoices = FileChoices()
    is_tracked_only: bool = False
    """Whether `manifest` is that of a release, as for a rollback, and not of a local path."""
    is_outside_git: bool = False
    """Whether nothing tells configuration from data, so that most changes need a choice."""
    record: Confidential[bytes] | None = None
    """The files that were last shipped, for a node that has lost its record. It stores them."""
    recorded_at_ns: int = 0
    """The `Shipment.at_ns` of `record`."""
    copied_paths: tuple[str, ...] = ()
    """See `Shipment.copied_paths`."""


class MountState(enum.Enum):
    """What a node knows about a project path in a volume."""

    UNKNOWN = "unknown"
    """The node cannot read the volume, or did not finish in time."""
    MISSING = "missing"
    """The node does not have the volume."""
    NEW = "new"
    """The path has no files yet, so its next task seeds it."""
    UNRECORDED = "unrecorded"
    """The files came from a restore, and no task has used them since."""
    RECORDED = "recorded"


class FileVerdict(enum.Enum):
    """What becomes of a file that is not the same in all three versions."""

    DEPLOYED = "deployed"
    OVERWRITTEN = "overwritten"
    """It is deployed by choice, although it has changed on the node."""
    KEPT = "kept"
    """It has changed only on the node."""
    DECLINED = "declined"
    """It has changed locally, and stays as it is by choice."""
    UNTRACKED = "untracked"
    """It has changed locally, and stays as it is because Git does not track it."""
    CONFLICT = "conflict"
    """It has changed on both sides."""
    UNDECIDED = "undecided"
    """It has changed locally, and may be a developer's data."""
    ABSENT = "absent"
    """It is missing locally, because that part of the repository is not checked out."""


class FileGroup(Struct, frozen=True, kw_only=True):
    """The files of a mount that have the same verdict."""

    verdict: FileVerdict
    count: int = 0
    names: tuple[str, ...] = ()
    """The first of the files, relative to the mount. All were shipped before, or are local."""


class FileComparison(Struct, frozen=True, kw_only=True):
    """The response to a `FileQuery`."""

    state: MountState = MountState.UNKNOWN
    is_pristine: bool = False
    """Whether the path has exactly the files that were shipped."""
    written_at_ns: int = 0
    """The `Shipment.at_ns` that the node has last written."""
    groups: tuple[FileGroup, ...] = ()
    writes_untracked: bool = False
    """Whether a deploy would write a file that Git does not track."""
    can_copy: bool = False
    """Whether the agent supports `FileQuery.copied_paths`."""
    restored: FileGroup | None = None
    """The kept files that differ from the release because of a restore."""
    is_wal_database: bool = False
    """Whether the path is a SQLite database in WAL mode."""

    @property
    def is_known(self) -> bool:
        """Whether the node has read the files."""
        return self.state not in (MountState.UNKNOWN, MountState.MISSING)


class PathRequest(Struct, frozen=True, kw_only=True):
    """Requests the state of absolute paths on a node."""

    request_id: str
    principal: Principal
    paths: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()
    """Names of volumes to look for in the node's engines."""
    comparisons: tuple[FileQuery, ...] = ()


class PathProblem(Struct, frozen=True, kw_only=True):
    """Why tasks wait for a host path that they have used on a node."""

    id: str
    """Names the node's record of that use."""
    reason: str


class PathStatus(Struct, frozen=True, kw_only=True):
    """The state of one path on one node."""

    state: HostPathState = HostPathState.UNKNOWN
    identity: str = ""
    """Distinguishes the file from all others on any machine; see `skep.runtime.fileidentity`."""
    problem: PathProblem | None = None


class PathResponse(Struct, frozen=True, kw_only=True):
    """The response to a `PathRequest`, with a status for each path, in the same order."""

    request_id: str
    statuses: tuple[PathStatus, ...] = ()
    volumes: tuple[LocalCopy, ...] = ()
    """The requested volumes that exist, in any engine."""
    unavailable_engines: tuple[str, ...] = ()
    """The engines that could not be queried for volumes."""
    comparisons: tuple[FileComparison, ...] = ()
    """A result for each `FileQuery`, in the same order."""
