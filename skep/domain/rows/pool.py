"""Built-in shared storage: the storage nodes and the state of their replicas."""

from __future__ import annotations

import re

from skep.domain.base import SECOND_NS, NodeId, Pairs, Struct, lookup
from skep.domain.rows.objects import Object

POOL_ID = "storage"
REPLACE_AFTER_NS = 15 * 60 * SECOND_NS
# Two replicas plus an arbiter that stores only metadata, which prevents split-brain.
COPIES = 3
# How long file operations wait for an unresponsive storage node. GlusterFS defaults to 42 s.
PING_TIMEOUT_S = 5

REPORT_ATTRIBUTE = "storage.pool"
"""A storage node's `StorageReport` about its replica, as text."""

PROGRAM_ATTRIBUTE = "storage.program"
"""The storage software on a node. Absent if it is not installed."""

UNCONFINED_ATTRIBUTE = "storage.unconfined"
"""Explains how other nodes could compromise this node through GlusterFS, and how to prevent it.
Absent if GlusterFS is confined.
"""


class Brick(Struct, frozen=True, kw_only=True):
    """A GlusterFS brick: a node that stores the files of shared volumes, and its address."""

    node_id: NodeId
    address: str


class LostBrick(Struct, frozen=True, kw_only=True):
    """A storage node that is unreachable, and the wall time at which it was lost."""

    node_id: NodeId
    since_ns: int


class StoragePool(Object, frozen=True, kw_only=True):
    """The singleton row that describes the cluster's shared storage."""

    bricks: tuple[Brick, ...] = ()
    """One brick for a single copy, or three for two replicas and an arbiter, which comes last.
    Empty if there is no shared storage.
    """
    allowed: tuple[NodeId, ...] = ()
    """The nodes that may store data. Empty allows all nodes."""
    serial: int = 1
    """Incremented on every change to `bricks`. The nodes then apply the change."""
    applied: int = 0
    """The last `serial` that the nodes have applied."""
    lost: tuple[LostBrick, ...] = ()
    replace_after_ns: int = REPLACE_AFTER_NS
    """A brick is replaced once it has been lost for this long."""
    round: int = 0
    """The sync check generation, incremented after each change to `bricks` and each lost brick. The
    nodes then recheck whether any replica is out of date, and earlier results are discarded.
    """
    new: tuple[NodeId, ...] = ()
    """Newly added nodes, which may not have a copy of the data until the change is applied."""


class StorageReport(Struct, frozen=True, kw_only=True):
    """A storage node's report about its replica."""

    applied: int = 0
    """The pool `serial` that the node has applied, if any."""
    checked: int = 0
    """The round in which the node last computed `behind`."""
    behind: tuple[int, ...] = ()
    """Indexes in `StoragePool.bricks` of the replicas that lag behind this one."""


class EnableStorageRequest(Struct, frozen=True, kw_only=True):
    """Enables shared storage."""

    request_id: str
    nodes: tuple[str, ...] = ()
    """The nodes that may store data. Defaults to any node."""
    replace_after_ns: int | None = None
    """How long a node may be lost before it is replaced. If absent, the setting is unchanged."""


class GetStorageRequest(Struct, frozen=True, kw_only=True):
    """Requests the state of the cluster's shared storage."""

    allow_stale: bool = False


class StorageView(Struct, frozen=True, kw_only=True):
    """The cluster's shared storage and its current problems."""

    pool: StoragePool
    problems: tuple[str, ...] = ()


class StorageDirective(Struct, frozen=True, kw_only=True):
    """The shared storage configuration for one node."""

    bricks: tuple[Brick, ...]
    serial: int
    applied: int
    coordinator_id: NodeId | None = None
    """The storage node that applies configuration changes."""
    members: tuple[Brick, ...] = ()
    """The addresses of all nodes in the cluster. Sent only to storage nodes."""
    round: int = 0


_REPORT = re.compile(r"applied (\d{1,18}), checked (\d{1,18})(?:, behind: ([\d ]{1,18}))?")


def format_report(report: StorageReport) -> str:
    """Format a report as a node attribute."""
    behind = f", behind: {' '.join(map(str, report.behind))}" if report.behind else ""
    return f"applied {report.applied}, checked {report.checked}{behind}"


def parse_report(attributes: Pairs) -> StorageReport:
    """Return the report in a node's attributes, or an empty report if there is none."""
    match = _REPORT.fullmatch(lookup(attributes, REPORT_ATTRIBUTE) or "")
    if match is None:
        return StorageReport()
    applied, checked, behind = match.groups()
    return StorageReport(
        applied=int(applied),
        checked=int(checked),
        behind=tuple(map(int, (behind or "").split())),
    )
