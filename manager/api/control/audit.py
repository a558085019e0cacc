"""Buffers and writes audit entries that are not part of a transaction.

These cover denied calls and calls that do not modify the database, such as exec. Entries are
written in batches, and similar entries are aggregated with a count. A flood of denials therefore
cannot cause excessive writes or evict other entries from the log. Followers send their entries to
the leader.
"""

from __future__ import annotations

import logging

from skep.api import codec
from skep.domain.base import replace
from skep.domain.identity import Caller, current_caller
from skep.domain.rows.users import AuditEntry, AuditReport, AuditReportResponse
from skep.errors import CallError, Retryable
from skep.manager.cluster.leader.client import LeaderClient, no_leader_error
from skep.manager.database.store.store import Store
from skep.manager.workloads.authorization.core import audit
from skep.runtime.env import CallHandler, Env

log = logging.getLogger(__name__)

METHOD = "skep.v1.Users/ReportAudit"
# Wait briefly to batch concurrent calls, then write a bounded batch every few seconds.
BATCH_DELAY_S = 0.2
FLUSH_INTERVAL_S = 5.0
DENIED_LIMIT = 32
# Above this limit, entries with the same caller and method are merged regardless of subject.
ALLOWED_LIMIT = 256
SEVERAL = "(several)"
# Leaves room for the merged entries, which are bounded by the few methods and active users.
REPORT_LIMIT = DENIED_LIMIT + 2 * ALLOWED_LIMIT
CALL_DEADLINE_S = 5.0


_Key = tuple[str, str, str, bool]


def _key(entry: AuditEntry) -> _Key:
    """Return the key by which entries are merged. It includes the subject for allowed calls."""
    return (
        entry.caller,
        entry.call,
        "" if entry.denial_reason else entry.subject,
        bool(entry.denial_reason),
    )


class AuditLog:
    """Buffers the audit entries of one manager and writes them in batches."""

    def __init__(self, env: Env, store: Store, leader: LeaderClient) -> None:
        self._env = env
        self._store = store
        self._leader = leader
        self._pending: dict[_Key, AuditEntry] = {}
        self._is_writing = False

    def handlers(self) -> dict[str, CallHandler]:
        """Return the handler that receives entries from other managers."""
        return {METHOD: self._report}

    def record(self, method: str, subject: str = "", refusal: str = "") -> None:
        """Queue an entry for the current caller. This never blocks or fails."""
        caller = current_caller.get()
        if caller is not None:
            self.record_for(caller, method, subject, refusal)

    def record_denial(self, caller: Caller, method: str, request: bytes, reason: str) -> None:
        """Queue an entry for a call that was denied before its request was decoded."""
        self.record_for(caller, method, audit.subject_of_encoded(method, request), reason)

    def record_for(self, caller: Caller, method: str, subject: str, refusal: str) -> None:
        """Queue an entry for the given caller."""
        entry = audit.build_entry(caller, method, subject, refusal)
        if _key(entry) not in self._pending:
            count = sum(
                bool(pending.denial_reason) is bool(refusal) for pending in self._pending.values()
            )
            if refusal and count >= DENIED_LIMIT:
                return
            if not refusal and count >= ALLOWED_LIMIT:
                entry = replace(entry, subject=SEVERAL)
        existing = self._pending.get(_key(entry))
        if existing is not None:
            subject = existing.subject if entry.subject == existing.subject else SEVERAL
            entry = replace(existing, count=existing.count + 1, subject=subject)
        self._pending[_key(entry)] = entry
        if not self._is_writing:
            self._is_writing = True
            self._env.spawn("audit", self._write_all())

    async def _write_all(self) -> None:
        try:
            await self._env.clock.sleep(BATCH_DELAY_S)
            while self._pending:
                entries = tuple(self._pending.values())
                try:
                    await self._write(entries)
                    for entry in entries:
                        self._mark_written(entry)
                except (Retryable, CallError) as error:
                    log.debug(
                        "failed to write audit log, will retry entries=%d why=%s",
                        len(entries),
                        error,
                    )
                await self._env.clock.sleep(FLUSH_INTERVAL_S)
        finally:
            self._is_writing = False

    def _mark_written(self, entry: AuditEntry) -> None:
        """Remove a written entry from the queue, keeping any calls recorded during the write."""
        key = _key(entry)
        remaining = self._pending.pop(key).count - entry.count
        if remaining:
            self._pending[key] = replace(entry, count=remaining)

    async def _write(self, entries: tuple[AuditEntry, ...]) -> None:
        """Write entries to the store, or send them to the leader.

        Raises:
            Retryable: The write failed temporarily.
            CallError: There is no leader, or the call to it failed.
        """
        if self._leader.is_leader:
            new_id = self._env.ids.new_id
            await self._store.update(lambda tx: audit.write_entries(tx, entries, new_id))
        elif self._leader.address is None:
            raise no_leader_error()
        else:
            report = codec.encode(AuditReport(entries=entries))
            await self._leader.call(
                self._leader.address, METHOD, report, deadline_s=CALL_DEADLINE_S
            )

    async def _report(self, data: bytes) -> bytes:
        """Write the entries reported by another manager."""
        if not self._leader.is_leader:
            raise no_leader_error()
        await self._write(codec.decode(AuditReport, data).entries[:REPORT_LIMIT])
        return codec.encode(AuditReportResponse())
