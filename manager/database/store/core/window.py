"""A sliding window of recent changes, used to resume interrupted watches."""

from __future__ import annotations

from collections import deque

from skep.domain.base import encode, replace
from skep.domain.rows.authority import Authority, JoinKey
from skep.domain.rows.domains import IngressDomain
from skep.domain.rows.git import StackKeys
from skep.domain.rows.nodes import Node
from skep.domain.rows.notifications import NotificationChannel
from skep.domain.rows.objects import Config, IdempotencyRecord, Object, Registry, Secret, Task
from skep.domain.rows.users import AuditEntry
from skep.manager.database.store.core.command import Change

# Several minutes of a busy cluster. A watcher that is further behind must list everything again.
WINDOW_CHANGES = 10_000
# A spec can be a megabyte. With typical specs, this is enough for WINDOW_CHANGES changes.
WINDOW_BYTES = 64 * 1024 * 1024
# Changes expire after one or two of these periods, long after an interrupted watch has resumed.
EXPIRY_PERIOD_S = 300.0
# This many changes never expire, so a quiet cluster retains its history. They take about 2 MB.
MIN_CHANGES = 1_000
# Most changes are to these kinds. Their size is estimated rather than measured.
_FIXED_SIZE_KINDS = frozenset((Task, Node))
_FIXED_SIZE_BYTES = 1024

WITH_CONTENT = frozenset(
    (Config, Secret, Registry, Authority, NotificationChannel, StackKeys, IngressDomain)
)
# The audit log has a dedicated call and would fill the window. Responses retained for retries are
# never watched, and each can be a megabyte.
_UNWATCHED = frozenset((AuditEntry, IdempotencyRecord))
_NO_KEY = JoinKey(id="", secret=b"", certificate=b"")
# Retaining content this small is cheaper than stripping it.
SMALL_BYTES = 1024


class ChangeWindow:
    """The most recent changes, in whole commits.

    At least `limit` changes are retained, unless they exceed `limit_bytes` or expire. `size_bytes`
    is their approximate size. The contents of secrets, registries, and large configs are neither
    retained nor sent to watchers.
    """

    def __init__(self, limit: int = WINDOW_CHANGES, limit_bytes: int = WINDOW_BYTES) -> None:
        self._limit = limit
        self._limit_bytes = limit_bytes
        self._commits: deque[tuple[int, list[Change], int]] = deque()
        self._count = 0
        self._floor = 0
        self.size_bytes = 0

    def add(self, version: int, changes: list[Change]) -> None:
        """Add a commit's changes."""
        retained = [
            _strip_content(change) for change in changes if type(change.row) not in _UNWATCHED
        ]
        if retained:
            size = sum(map(_size, retained))
            self._commits.append((version, retained, size))
            self._count += len(retained)
            self.size_bytes += size
        while self._commits and self._can_evict_oldest():
            self._evict_oldest()

    @property
    def can_expire(self) -> bool:
        """Whether `MIN_CHANGES` changes would remain without the oldest commit."""
        return bool(self._commits) and self._count - len(self._commits[0][1]) >= MIN_CHANGES

    def expire(self, version: int) -> None:
        """Discard the changes up to `version`, except for the latest `MIN_CHANGES`."""
        while self.can_expire and self._commits[0][0] <= version:
            self._evict_oldest()

    def _evict_oldest(self) -> None:
        self._floor, dropped, size = self._commits.popleft()
        self._count -= len(dropped)
        self.size_bytes -= size

    def _can_evict_oldest(self) -> bool:
        """Return whether the oldest commit can be evicted.

        The latest commit is always retained, for watchers that are up to date.
        """
        is_full = self.size_bytes > self._limit_bytes and len(self._commits) > 1
        return is_full or self._count - len(self._commits[0][1]) >= self._limit

    def reset(self, version: int) -> None:
        """Discard all changes because a snapshot has replaced everything up to `version`."""
        self._commits.clear()
        self._count = self.size_bytes = 0
        self._floor = version

    def retained(self) -> list[Change]:
        """Return all retained changes in commit order."""
        return [change for _, changes, _ in self._commits for change in changes]

    def reaches(self, version: int) -> bool:
        """Return whether all changes after `version` are retained."""
        return version >= self._floor

    def since(self, version: int) -> list[Change] | None:
        """Return all changes after `version`, or None if some are no longer retained."""
        if not self.reaches(version):
            return None
        # Scan from the end, because an up-to-date watcher needs only the last of thousands of
        # commits.
        newer = []
        for commit_version, changes, _ in reversed(self._commits):
            if commit_version <= version:
                break
            newer.append(changes)
        return [change for changes in reversed(newer) for change in changes]


def _size(change: Change) -> int:
    """Estimate the size of the rows that a change references and may keep in memory."""
    if type(change.row) in _FIXED_SIZE_KINDS:
        return _FIXED_SIZE_BYTES
    rows = [change.row]
    if change.old is not None and change.old is not change.row:
        rows.append(change.old)
    return sum(len(encode(row)) for row in rows)


def _strip_content(change: Change) -> Change:
    if type(change.row) not in WITH_CONTENT:
        return change
    old = None if change.old is None else _without_content(change.old)
    return Change(change.version, change.action, _without_content(change.row), old)


def _without_content(row: Object) -> Object:
    match row:
        case Config():
            if len(row.spec.data) <= SMALL_BYTES:
                return row
            return replace(row, spec=replace(row.spec, data=b""))
        case Secret():
            return replace(row, spec=replace(row.spec, data=b""))
        case Registry():
            return replace(row, password="")
        case NotificationChannel():
            return replace(row, url="")
        case IngressDomain():
            return replace(row, credentials=())
        case StackKeys():
            return StackKeys(id=row.id, version=row.version, owner=row.owner)
        case Authority():
            return replace(row, key=b"", worker_join=_NO_KEY, manager_join=_NO_KEY)
    return row
