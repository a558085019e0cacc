"""Managers in the control API, the calls that change them, and followers' reports."""

from __future__ import annotations

import enum

from skep.domain.base import ClusterId, NodeId, Struct


class ManagerRole(enum.Enum):
    """A manager's role in the database. A learner gets all entries and has no vote yet."""

    LEADER = "leader"
    VOTER = "voter"
    LEARNER = "learner"


class ManagerElection(Struct, frozen=True, kw_only=True):
    """An election in which a manager was a candidate: its term, time and reason."""

    term: int
    at_ns: int
    why: str


class ManagerFigures(Struct, frozen=True, kw_only=True):
    """A manager's own report. `log_bytes` and `snapshot_bytes` are on its disk; the
    latencies are those of its last `syncs` syncs of the log. `election` is the last one in which it
    stood since its start. `release` is the one that runs; "" for releases that don't report it.
    With a `disk_problem` it accepts no changes."""

    term: int
    last_index: int
    commit_index: int
    log_entries: int
    log_bytes: int
    snapshot_bytes: int
    syncs: int
    sync_median_ns: int
    sync_p99_ns: int
    sync_max_ns: int
    election: ManagerElection | None = None
    release: str = ""
    disk_problem: str = ""


class ManagerView(Struct, frozen=True, kw_only=True):
    """One manager. `lag` is the number of the leader's log entries that it lacks, as far as that is
    known. Without `figures` it can't be reached."""

    node_id: NodeId
    name: str
    raft_id: int
    role: ManagerRole
    control_address: str
    raft_address: str
    is_reachable: bool = False
    lag: int | None = None
    figures: ManagerFigures | None = None


class FiguresRequest(Struct, frozen=True, kw_only=True):
    """Asks another manager for its figures."""


class ListManagersRequest(Struct, frozen=True, kw_only=True):
    """Requests all managers. Any manager answers from its own knowledge, even without a leader."""


class ListManagersResponse(Struct, frozen=True, kw_only=True):
    """Managers by name. Without a `leader_id` there is no leader, or the manager that answers can't
    reach it."""

    managers: tuple[ManagerView, ...]
    leader_id: NodeId | None = None
    term: int = 0


class AddManagerRequest(Struct, frozen=True, kw_only=True):
    """Adds a manager, which may be started before or afterwards. Repeating the call changes
    nothing. The caller chooses a `raft_id` that no manager has had."""

    name: str
    node_id: NodeId
    raft_id: int
    control_address: str
    raft_address: str


class RemoveManagerRequest(Struct, frozen=True, kw_only=True):
    """Removes a manager for good. Repeating the call changes nothing."""

    raft_id: int


class TransferLeadershipRequest(Struct, frozen=True, kw_only=True):
    """Transfers leadership to the manager `raft_id`, by default to the one with the most complete
    log."""

    raft_id: int | None = None


class ManagersChanged(Struct, frozen=True, kw_only=True):
    """An acknowledgement."""


class NetproxyProgress(Struct, frozen=True, kw_only=True):
    """The version that a node's netproxy has applied, and its errors, as known to the manager that
    it follows. `is_at_node_address` is set if it runs at the address that the node has."""

    node_id: NodeId
    version: int
    is_connected: bool = True
    errors: tuple[str, ...] = ()
    instance_id: str = ""
    is_at_node_address: bool = False


class CopyVerdict(Struct, frozen=True, kw_only=True):
    """Nodes with several netproxies of the same id (`contested`), and the instance ids of the
    duplicates, which are `refused`."""

    contested: tuple[NodeId, ...] = ()
    refused: tuple[str, ...] = ()


class ManagerReport(Struct, frozen=True, kw_only=True):
    """A manager's periodic status for the leader, with all netproxies that follow it."""

    node_id: NodeId
    applied_version: int
    netproxies: tuple[NetproxyProgress, ...] = ()


class ManagerReportResponse(Struct, frozen=True, kw_only=True):
    """The leader's answer."""

    term: int
    copies: CopyVerdict = CopyVerdict()


class BackupRequest(Struct, frozen=True, kw_only=True):
    """Requests the content of the database at a moment after the call."""


class BackupHead(Struct, frozen=True, kw_only=True):
    """The origin of a backup: `version` is the last commit that it includes, `wall_ns` its time,
    and `release` that of the manager which wrote it."""

    cluster_id: ClusterId
    version: int
    wall_ns: int
    release: str


class BackupPart(Struct, frozen=True, kw_only=True):
    """A part of a backup: first the head, then pieces of a snapshot of the database, then
    `is_last`. Without the last part the backup is incomplete."""

    head: BackupHead | None = None
    piece: bytes = b""
    is_last: bool = False
