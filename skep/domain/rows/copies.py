"""The copies of a volume: what nodes find on their disks, and what the cluster expects there.

A copy is the data of a local volume or a writable bind mount on one node. The node gives it a
random ID when Skep first uses it, and stores the ID outside the volume's files. The ID survives
reboots and in-place restores. It does not survive deleting and recreating the volume. The ID of
a bind mount says nothing about its files: the node reports it for as long as the path is usable.
"""

from __future__ import annotations

from skep.domain.base import SECOND_NS, NodeId, ServiceId, Struct
from skep.domain.principal import DataRestriction

REPORTED_COPIES_LIMIT = 5000
"""Maximum number of copies in one node's report."""

RETENTION_NS = 3 * 24 * 3600 * SECOND_NS
"""How long the data that a restore, import or move has replaced is retained."""
RETAINED_COPIES_LIMIT = 100
"""Maximum number of a volume's retained copies, which all take space in its row."""


class CopyWriter(Struct, frozen=True, kw_only=True):
    """A release of a service that has started with write access to a copy."""

    service_id: ServiceId
    service_name: str
    revision: int
    image: str = ""


class Handover(Struct, frozen=True, kw_only=True):
    """The final pass of a move, after which another node may have newer files than its source."""

    at_ns: int
    """Orders the handovers of one copy."""
    node_name: str
    """The target of the move."""

    def is_after(self, other: Handover | None) -> bool:
        """Return whether someone who knows only of `other` has missed this handover."""
        return other is None or self.at_ns > other.at_ns


class LocalCopy(Struct, frozen=True, kw_only=True):
    """A copy as a node finds it on its disk."""

    name: str
    """The name of the volume, or the host path of a bind mount."""
    engine: str
    id: str = ""
    """Empty if Skep has never used the copy."""
    is_empty: bool = False
    """Whether the copy is known to contain no files."""
    is_remote: bool = False
    """Whether the volume only refers to files on a server, which other nodes may refer to too."""
    is_admin_only: bool = False
    """Whether the volume has a driver or options that only admins may use."""
    is_adopted: bool = False
    """Whether a task found files here that neither Skep had created nor a deploy had seen."""
    foreign_user: str = ""
    """The name of a running container that mounts the copy and is not a Skep task."""
    directory: str = ""
    """Where a task that starts now would find the files."""
    live_directory: str = ""
    """Where the latest writes are, if the files in `directory` are stale. It is the same path if
    that was mounted over or replaced under a task.
    """
    is_live_empty: bool = False
    """Whether `live_directory` is another path, which is missing or has no files at any depth."""
    last_writer: CopyWriter | None = None
    backup_ids: tuple[str, ...] = ()
    """The latest backups that were taken from the copy's current files, or restored into them,
    oldest first. The copy is at least as recent as each of them.
    """
    starts: int | None = None
    """How many tasks have started with write access, or None if the node cannot tell. It is stored
    before each start, so it decreases only if the disk is reverted.
    """
    handover: Handover | None = None
    """Set if a move has sent the files, and nothing has written to them since."""

    def is_behind(self, starts: int) -> bool:
        """Return whether the copy predates a start. A diverged copy has its writes elsewhere."""
        return self.starts is not None and self.starts < starts and not self.live_directory

    def is_superseded(self, known: Handover | None) -> bool:
        """Return whether the copy was the source of a later move than the `known` one."""
        return self.handover is not None and self.handover.is_after(known)


class CopyReport(Struct, frozen=True, kw_only=True):
    """All of a node's copies in one engine. An engine that cannot be queried is not reported.

    A node reports at the start of each session, after each change, and when a task has to wait for
    a copy.
    """

    engine: str
    copies: tuple[LocalCopy, ...] = ()


class ExpectedCopy(Struct, frozen=True, kw_only=True):
    """The copy that a task or a job may use, which its node compares with the disk.

    If the leader has no record of a copy on the node, it sends no expectation. The node then
    creates the copy and reports it, and a task waits until its assignment lists the copy.
    """

    name: str
    id: str = ""
    """Empty for an adopted copy. It must exist, and the node gives it an ID and reports that."""
    accepted_directory: str = ""
    """The stale directory of a diverged copy, if an administrator has chosen to continue with it.
    The node reports the copy as diverged until a task starts there.
    """
    starts: int = 0
    """See `Copy.starts`."""
    handover: Handover | None = None
    """See `Copy.handover`. The source of a move stores it before the final pass."""


class RetainedCopy(Struct, frozen=True, kw_only=True):
    """Earlier data of a volume, which tasks never use unless a user restores it.

    Data that was replaced is set aside, and has an ID. An *old copy* has no ID, because a move or a
    recovery has left it under the volume's name on a node that the volume no longer uses.
    """

    node_id: NodeId
    """The node that has the files or, for shared storage, that set them aside."""
    engine: str
    retained_at_ns: int
    id: str = ""
    """The ID of the operation that set the files aside."""
    size_bytes: int | None = None
    """The disk usage, once the node has measured it."""
    is_partial: bool = False
    """Whether the files are from an unfinished or failed move, restore or import."""
    remaining_ns: int | None = None
    """The time until the copy expires, or None if it never does. Leaders count it down with their
    monotonic clocks, so a wrong date cannot shorten it.
    """
    expires_at_ns: int | None = None
    """When `remaining_ns` is expected to run out. It is only displayed."""
    missing_since_ns: int | None = None
    """Set while the node does not find the files, which may be on a disk that is not mounted."""
    is_deleting: bool = False
    """Whether the copy has expired or was removed, and the node has yet to delete the files."""
    restriction: DataRestriction | None = None
    """Set if the files were restricted when they were set aside, or are not known to be the
    volume's. It applies to exporting, restoring and deleting the copy.
    """

    @property
    def is_available(self) -> bool:
        """Whether the copy can be listed, exported and restored."""
        return self.missing_since_ns is None and not self.is_deleting
