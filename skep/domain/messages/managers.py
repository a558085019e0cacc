"""Messages for listing and changing managers, and for followers' reports to the leader."""

from __future__ import annotations

import enum

from skep.domain.base import ClusterId, NodeId, Struct
from skep.domain.messages.netproxy_errors import NetproxyError
from skep.domain.messages.sleep import ServiceActivity
from skep.domain.rows.datapaths import NO_FAILURES, PathReport, PathSuspects


class ManagerRole(enum.Enum):
    """A manager's Raft role. A learner receives all entries but cannot vote yet."""

    LEADER = "leader"
    VOTER = "voter"
    LEARNER = "learner"


class ManagerElection(Struct, frozen=True, kw_only=True):
    """The term, time and reason of an election in which a manager was a candidate."""

    term: int
    at_ns: int
    reason: str


class ManagerMetrics(Struct, frozen=True, kw_only=True):
    """A manager's self-reported Raft and disk metrics."""

    term: int
    last_index: int
    commit_index: int
    log_entries: int
    log_bytes: int
    """Size of the log on disk."""
    snapshot_bytes: int
    """Size of the snapshot on disk."""
    syncs: int
    """Number of recent log syncs that the latency fields cover."""
    sync_median_ns: int
    sync_p99_ns: int
    sync_max_ns: int
    election: ManagerElection | None = None
    """The manager's last election as a candidate since it started."""
    release: str = ""
    """The Skep version that the manager runs."""
    disk_problem: str = ""
    """A description of the manager's disk problem. If set, the manager accepts no changes."""
    has_public_address: bool = False
    """Whether the manager binds a public address, a wildcard, or the target of a NAT."""


class ManagerView(Struct, frozen=True, kw_only=True):
    """A manager and its status."""

    node_id: NodeId
    name: str
    raft_id: int
    role: ManagerRole
    control_address: str
    raft_address: str
    is_reachable: bool = False
    lag: int | None = None
    """Replication lag behind the leader, in log entries, if known."""
    metrics: ManagerMetrics | None = None
    """Absent if the manager is unreachable."""


class GetManagerMetricsRequest(Struct, frozen=True, kw_only=True):
    """Requests another manager's metrics."""


class ListManagersRequest(Struct, frozen=True, kw_only=True):
    """Requests all managers. Any manager responds from its local state, even without a leader."""


class ListManagersResponse(Struct, frozen=True, kw_only=True):
    """Managers, sorted by name."""

    managers: tuple[ManagerView, ...]
    leader_id: NodeId | None = None
    """Absent if there is no leader or the responding manager cannot reach it."""
    term: int = 0


class AddManagerRequest(Struct, frozen=True, kw_only=True):
    """Adds a manager, which may be started before or after the call. The call is idempotent."""

    name: str
    node_id: NodeId
    raft_id: int
    """Chosen by the caller. It must never have been used by another manager."""
    control_address: str
    raft_address: str


class RemoveManagerRequest(Struct, frozen=True, kw_only=True):
    """Permanently removes a manager. The call is idempotent."""

    raft_id: int


class TransferLeadershipRequest(Struct, frozen=True, kw_only=True):
    """Transfers leadership to the manager `raft_id`. Defaults to the most up-to-date manager."""

    raft_id: int | None = None


class ChangeManagersResponse(Struct, frozen=True, kw_only=True):
    """Acknowledges a change to the managers."""


class NetproxyProgress(Struct, frozen=True, kw_only=True):
    """The state of a netproxy, as reported by its connected manager."""

    node_id: NodeId
    version: int
    """The applied version. Use it only if the report has no `EndpointProgress`, as in 0.4.0."""
    errors: tuple[NetproxyError, ...] = ()
    instance_id: str = ""
    is_at_node_address: bool = False
    """Whether the netproxy runs at the node's registered address."""
    paths: PathReport = NO_FAILURES
    is_behind_nat: bool = False
    """Whether the netproxy advertises a private address, but connects from a public one."""
    activity: tuple[ServiceActivity, ...] = ()


class AppliedVersion(Struct, frozen=True, kw_only=True):
    """The version up to which a netproxy has applied the changes that concern it."""

    node_id: NodeId
    version: int
    plane_version: int = 0
    """See `NetproxyApplied.plane_version`."""


class EndpointProgress(Struct, frozen=True, kw_only=True):
    """How current a manager's netproxies are. Its size depends only on how many are behind."""

    version: int
    """The version that every netproxy has applied, except for those in `behind`."""
    behind: tuple[AppliedVersion, ...] = ()
    list_version: int = 0
    """Changes whenever the manager's list of netproxies does, apart from their versions."""
    is_list_omitted: bool = False
    """Whether the report omits that list, because the leader has confirmed `list_version`."""


class CopyVerdict(Struct, frozen=True, kw_only=True):
    """The leader's decision about duplicate netproxies."""

    contested: tuple[NodeId, ...] = ()
    """Nodes that have multiple netproxies using the same ID."""
    refused: tuple[str, ...] = ()
    """Instance IDs of the duplicates, which are rejected."""


class ManagerReport(Struct, frozen=True, kw_only=True):
    """A manager's periodic report to the leader on its status and its connected netproxies."""

    node_id: NodeId
    applied_version: int
    netproxies: tuple[NetproxyProgress, ...] = ()
    feature_level: int = 1
    """The highest `Cluster.feature_level` that the manager supports."""
    release: str = ""
    """The Skep version that the manager runs."""
    is_lego_missing: bool = False
    """Whether the manager could not order certificates for domains."""
    endpoints: EndpointProgress | None = None


class ManagerReportResponse(Struct, frozen=True, kw_only=True):
    """The leader's response to a `ManagerReport`."""

    term: int
    copies: CopyVerdict = CopyVerdict()
    suspects: PathSuspects = PathSuspects()
    list_version: int = 0
    """The `EndpointProgress.list_version` of the list that the leader has, or 0."""


class BackupClusterRequest(Struct, frozen=True, kw_only=True):
    """Requests a snapshot of the database, taken after the call is received."""


class BackupHeader(Struct, frozen=True, kw_only=True):
    """The header of a backup."""

    cluster_id: ClusterId
    version: int
    """The last commit that the backup includes."""
    wall_ns: int
    """Wall time of the backup."""
    release: str
    """The Skep version of the manager that wrote the backup."""


class BackupChunk(Struct, frozen=True, kw_only=True):
    """One part of a backup stream: the header, a chunk of the snapshot, or the end marker.

    A backup is incomplete without the final part, which has `is_last` set.
    """

    head: BackupHeader | None = None
    chunk: bytes = b""
    is_last: bool = False
