"""Types shared by a Raft node and its callers: errors, settings, leadership, and statistics."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Protocol

from skep.errors import Fatal, Retryable

KIB = 1024
MIB = 1024 * KIB

REJOIN = (
    "Remove this manager from the cluster and join it again or, if it is the only remaining "
    "manager, restore a backup."
)
"""Recovery instructions for a manager that has lost data on disk."""

RECOVERY_BUMP = 1_000_000
"""The number of terms and entries that a cluster skips when it restarts from an old state.

This exceeds any progress that can have been made since. Workers reject terms below the highest they
have seen, clients that watch from a version must notice that it is gone, and a lost manager that is
restarted by mistake must not win an election.
"""


class NotLeader(Retryable):
    """This manager is not the leader, or not in the requested term. The request had no effect.

    `leader` is the leader's Raft ID, if known.
    """

    def __init__(self, leader: int | None, message: str = "this manager is not the leader") -> None:
        super().__init__(message)
        self.leader = leader


class ProposalUnknown(Retryable):
    """Leadership was lost or the deadline passed before the commit.

    The command may still be applied.
    """


class ProposalsFull(Retryable):
    """Too many commands are waiting to be committed. The request had no effect."""


class ChangePending(Retryable):
    """A previous membership change is not committed yet. The request had no effect."""


class DiskNearlyFull(Retryable):
    """The remaining disk space is reserved for work in progress. The request had no effect."""


class DiskFailed(Fatal):
    """A disk read or write failed. Acknowledged data is safe, and a restart may help."""


class RemovedFromCluster(Fatal):
    """The cluster permanently rejected this manager, which cannot rejoin with its current disk."""


def is_full(error: OSError) -> bool:
    """Return whether an error means that the disk is out of space."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


@contextmanager
def disk_errors_are_fatal(directory: str, operation: str) -> Iterator[None]:
    """Convert an OSError into DiskFailed, with a message that explains how to recover."""
    try:
        yield
    except OSError as error:
        if is_full(error):
            raise DiskFailed(
                f"no space left in {directory} ({operation}): free some space and restart this "
                "manager (systemctl restart skep-manager). No acknowledged data was lost"
            ) from error
        raise DiskFailed(
            f"disk error in {directory} ({operation}): {error}. Restart this manager (systemctl "
            "restart skep-manager); if the error recurs, replace the disk, remove the manager from "
            "the cluster, and join it again"
        ) from error


@dataclass(frozen=True, slots=True)
class Leadership:
    """The current term and leader.

    `is_leader` is set once this node has applied its first entry of `term`.
    """

    term: int
    leader: int | None
    is_leader: bool


@dataclass(frozen=True, slots=True)
class Election:
    """An election in which this node was a candidate."""

    term: int
    wall_ns: int
    reason: str


@dataclass(frozen=True, slots=True)
class Progress:
    """The replication state of a peer. `matched_index` is its last known durable entry."""

    matched_index: int
    is_reachable: bool


class SnapshotLoader(Protocol):
    """Loads state incrementally from the chunks of a snapshot."""

    def add(self, chunk: bytes) -> None:
        """Load the next chunk."""

    def finish(self, index: int) -> object:
        """Replace the state machine's state with the fully loaded state, as of `index`."""


class StateMachine(Protocol):
    """The state replicated by the log. Methods are called on the event loop and must not block."""

    def apply(self, index: int, command: bytes) -> object:
        """Apply a committed command. An exception is fatal to the node."""

    def snapshot(self) -> Iterator[bytes]:
        """Return the whole state as of the last applied command, in non-empty chunks.

        Another thread consumes the chunks while further commands are applied.
        """

    def start_loading(self) -> SnapshotLoader:
        """Start loading a snapshot. The current state is unchanged until loading finishes."""


@dataclass(frozen=True, slots=True)
class Settings:
    """Timeouts and limits of a node. They should be the same on every node of a cluster."""

    # Measured on two shared cores: a killed leader is replaced within 0.9 s, and half-second pauses
    # do not cause an election. Slow machines need twice these values.
    election_min_s: float = 0.5
    election_max_s: float = 1.0
    heartbeat_s: float = 0.1
    # A leader that gets no response from a majority for this long steps down, so that its callers
    # do not have to wait for their deadlines.
    leader_fallback_s: float = 1.0
    # How long a stopping node may take to transfer leadership.
    transfer_deadline_s: float = 1.0
    # A learner within this many entries of the leader is promoted. Under load, it never catches up
    # fully.
    caught_up_entries: int = 100

    # The store splits larger changes; the limit is SwarmKit's MaxTransactionBytes.
    command_limit_bytes: int = 1536 * KIB
    # Several seconds of disk work. Additional commands would only wait longer.
    proposals_limit: int = 4096
    proposals_limit_bytes: int = 16 * MIB

    # The journal is compacted by whole segments. The latest segment is rewritten at every startup.
    segment_bytes: int = 8 * MIB
    # New commands are rejected when less space is free. The reserve is for accepted commands and
    # for the next snapshot, which compacts the journal.
    disk_reserve_bytes: int = 128 * MIB

    # A snapshot writes the whole state, so it is taken when replaying the log would cost as much.
    snapshot_entries: int = 10_000
    snapshot_bytes: int = 64 * MIB
    # Entries retained after a snapshot, so that a follower a few seconds behind needs no snapshot.
    retained_entries: int = 1_000
    # The log is in memory, and a small cluster takes days to reach these limits. Entries therefore
    # also expire, after one or two of these periods: a follower has time to reboot.
    expiry_period_s: float = 300.0
    # Expired entries are removed once they are larger than both this and the last snapshot, so that
    # snapshots add no more to the disk writes than the entries did.
    expiry_min_bytes: int = 256 * KIB
    snapshot_limit_bytes: int = 1024 * MIB
    chunk_bytes: int = 256 * KIB
    # Timeout for sending a snapshot to one follower.
    snapshot_deadline_s: float = 60.0

    # Idle links are pinged. A link that is silent for `link_silence_s` is closed and redialed.
    ping_s: float = 1.0
    link_silence_s: float = 3.0
    dial_deadline_s: float = 1.0
    redial_s: float = 0.2
    # The lower Raft ID dials first. The higher one waits this long, so that both do not dial at
    # once.
    dial_delay_s: float = 1.0
    # The engine stops sending to a peer when more than this is queued for it.
    link_limit_bytes: int = 8 * MIB


@dataclass(slots=True)
class Stats:
    """Node statistics since startup. Callbacks run on the event loop and must not raise."""

    commits: int = 0
    elections: int = 0
    last_election: Election | None = None
    snapshots_taken: int = 0
    snapshots_sent: int = 0
    snapshots_installed: int = 0
    disk_free_bytes: int = 0
    disk_problem: str = ""
    on_commit_s: Callable[[float], None] = lambda seconds: None
    on_fsync_s: Callable[[float], None] = lambda seconds: None
