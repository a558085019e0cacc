"""Limits on what nodes hold and run for a user, apart from the processes of the user's tasks.

Managers check the totals of a user (`Quota`) and of a preview before anything changes. They cannot
see everything: an image may define a health check, a template may expand differently on each node,
and a stopping task may outlive its revision. Each node therefore also limits what one account
takes from it (see `skep.domain.fairness`). Admins and the cluster's own work are exempt.
"""

from __future__ import annotations

from skep.domain.base import SECOND_NS

# ---------------------------------------------------------------------------------- managers

USER_MEMORY_BYTES, PREVIEW_MEMORY_BYTES = 256 << 20, 128 << 20
"""Configs, secrets, read-only copies of project paths and tmpfs volumes, in all tasks."""
USER_DISK_BYTES, PREVIEW_DISK_BYTES = 200 << 30, 20 << 30
"""Log files and volume seeds of all tasks. The default logs of 5,000 tasks take half of it."""
USER_CHECKS_PER_S, PREVIEW_CHECKS_PER_S = 500, 50
"""Health, readiness and leader checks and queue reads, in all tasks."""
MIN_CHECK_INTERVAL_NS = SECOND_NS // 10
DEFAULT_TMPFS_BYTES = 64 << 20
"""The size of a tmpfs volume that sets none. The kernel's default is half of the node's memory."""

# ------------------------------------------------------------------------------------- nodes

COMMANDS_PER_S = 10
"""Check commands per account. Queue reads have a separate limit of the same size."""
BUILTIN_PROBE_COST = 0.1
"""What an HTTP or TCP probe counts as, since it starts no process."""
STARTS_PER_S = 20
"""Attempts to prepare a task per account, which include restarts and the runs of jobs."""
OUTPUT_BYTES_PER_S = 8 << 20
"""Output of checks and hooks that the agent reads per account. Logs have a separate limit of the
same size.
"""
STREAM_BYTES_PER_S = 16 << 20
"""Input and output of exec sessions, attached runs, copies and port forwards per account."""
MIN_READ_BYTES = 4 << 10
"""What a short read or frame counts as."""
JOB_SLOTS = 512
"""Concurrent jobs, such as exec sessions and backups. Queue reads have a pool of the same size."""
MOUNT_TARGETS_LIMIT = 1024
"""Mounts of a task with project mounts, including the volumes that its image declares."""

PAGE_BYTES = 4096
INODE_BYTES = 1024
"""The kernel memory for the inode and the directory entry of a file on a tmpfs."""


def file_pool_bytes(memory_bytes: int) -> int:
    """Return how much of a node's memory all accounts share for the files of their tasks.

    Even on a small node, the first account's share covers the default quota.
    """
    return max(memory_bytes // 4, USER_MEMORY_BYTES * 5 // 2)


def file_cost_bytes(size_bytes: int) -> int:
    """Return the memory that a file of this size takes on a tmpfs."""
    return INODE_BYTES + -(-size_bytes // PAGE_BYTES) * PAGE_BYTES
