"""The storage that the cluster provides: which nodes keep the files of shared volumes, and what
they say of their copies."""

from __future__ import annotations

import re

from skep.domain.address import is_plain_ip
from skep.domain.base import SECOND_NS, NodeId, Pairs, Struct, lookup, replace
from skep.domain.rows.objects import Object

POOL_ID = "storage"
REPLACE_AFTER_NS = 15 * 60 * SECOND_NS
# Two copies, and a node that only has the files' names, so that no two halves can both go on alone.
COPIES = 3

REPORT_NOTE = "storage.pool"
"""A storing node's report about its copy: a `StorageReport` as text."""

PROGRAM_NOTE = "storage.program"
"""The storage's program on a node. Absent where it isn't installed."""

UNCONFINED_NOTE = "storage.unconfined"
"""Why other nodes could take this one over through GlusterFS, and what to do. Absent if it is
confined, and on nodes of release 0.2.0."""


class Brick(Struct, frozen=True, kw_only=True):
    """A node that stores the files of shared volumes, and its address. The name is Gluster's."""

    node_id: NodeId
    address: str

    @property
    def is_valid(self) -> bool:
        """Whether other nodes may use the address. Release 0.2.0 stored addresses unchecked."""
        return is_plain_ip(self.address)


class LostBrick(Struct, frozen=True, kw_only=True):
    """A storing node that is away, and since when (wall time)."""

    node_id: NodeId
    since_ns: int


class StoragePool(Object, frozen=True, kw_only=True):
    """The one row about the cluster's storage. Without `bricks` there is none.

    There are one or three `bricks`: a single copy, or two and an arbiter, which is the last. Each
    change of them counts `serial` up, and is made by the nodes; `applied` is the last one that they
    have made, and until then `new` are the nodes that may have no copy yet. After each change and
    each loss there is another `round`, in which nodes look whether a copy lacks something: what
    they saw before doesn't count. Nodes that are lost for longer than `replace_after_ns` are
    replaced. Only `allowed` nodes store; an empty list allows all.
    """

    bricks: tuple[Brick, ...] = ()
    allowed: tuple[NodeId, ...] = ()
    serial: int = 1
    applied: int = 0
    lost: tuple[LostBrick, ...] = ()
    replace_after_ns: int = REPLACE_AFTER_NS
    round: int = 0
    new: tuple[NodeId, ...] = ()


class StorageReport(Struct, frozen=True, kw_only=True):
    """A storing node's report about its copy. `applied` is the pool's serial that it has brought
    about, if it did. `behind` are the places in `StoragePool.bricks` of copies that lack changes
    which this one has; it looked for them in the round `checked`."""

    applied: int = 0
    checked: int = 0
    behind: tuple[int, ...] = ()


class EnableStorageRequest(Struct, frozen=True, kw_only=True):
    """Makes the cluster provide shared storage, on these nodes or on any. Nodes that are lost for
    longer than `replace_after_ns` are replaced; if it is absent, the limit stays as it is."""

    request_id: str
    nodes: tuple[str, ...] = ()
    replace_after_ns: int | None = None


class GetStorageRequest(Struct, frozen=True, kw_only=True):
    """Requests the state of the cluster's shared storage."""

    is_stale: bool = False


class StorageView(Struct, frozen=True, kw_only=True):
    """The cluster's shared storage, and what users should know about its state."""

    pool: StoragePool
    problems: tuple[str, ...] = ()


class StorageDirective(Struct, frozen=True, kw_only=True):
    """The part of the cluster's storage that concerns a node. `coordinator_id` is the storing node
    that carries out changes. Storing nodes also get the addresses of all `members` of the
    cluster."""

    bricks: tuple[Brick, ...]
    serial: int
    applied: int
    coordinator_id: NodeId | None = None
    members: tuple[Brick, ...] = ()
    round: int = 0

    def without_invalid_addresses(self) -> StorageDirective | None:
        """Return a directive with only valid addresses; None if no brick has one.

        Reports refer to bricks by position, so an invalid brick stays, with the address of a valid
        one. Such a directive has no coordinator: nodes mount and serve the volume, but do not
        reconfigure it until the managers have replaced the brick.
        """
        valid = [brick for brick in self.bricks if brick.is_valid]
        if self.bricks and not valid:
            return None
        return replace(
            self,
            bricks=tuple(
                brick if brick.is_valid else replace(brick, address=valid[0].address)
                for brick in self.bricks
            ),
            coordinator_id=self.coordinator_id if len(valid) == len(self.bricks) else None,
            members=tuple(member for member in self.members if member.is_valid),
        )


_REPORT = re.compile(r"applied (\d{1,18}), checked (\d{1,18})(?:, behind: ([\d ]{1,18}))?")


def report_text(report: StorageReport) -> str:
    """The report as a node's note."""
    behind = f", behind: {' '.join(map(str, report.behind))}" if report.behind else ""
    return f"applied {report.applied}, checked {report.checked}{behind}"


def report_of(notes: Pairs) -> StorageReport:
    """The report in a node's notes; an empty one if there is none."""
    found = _REPORT.fullmatch(lookup(notes, REPORT_NOTE) or "")
    if found is None:
        return StorageReport()
    applied, checked, behind = found.groups()
    return StorageReport(
        applied=int(applied),
        checked=int(checked),
        behind=tuple(map(int, (behind or "").split())),
    )
