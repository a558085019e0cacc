"""Buffers and writes the audit entries that are not part of a transaction.

These cover denied calls and calls that do not modify the database, such as executing a command in a
task. Entries are written in batches, and similar entries are merged into one with a count, so that
denials can neither cause many writes nor evict other calls from the log. Followers send their
entries to the leader.
"""

from __future__ import annotations

import logging

from skep.api import codec
from skep.domain.base import replace
from skep.domain.identity import Caller, current_caller
from skep.domain.rows.people import AuditEntry, AuditReport, AuditReportResponse
from skep.errors import CallError, Retryable
from skep.manager.authorization.core import audit
from skep.manager.leader.client import LeaderClient, no_leader
from skep.manager.store.store import Store
from skep.runtime.env import CallHandler, Env

log = logging.getLogger(__name__)

METHOD = "skep.v1.People/ReportAudit"
# Wait briefly to batch concurrent calls, then write a bounded batch every few seconds.
GATHER_S = 0.2
PAUSE_S = 5.0
REFUSED_LIMIT = 32
# Above this limit, entries with the same caller and method are merged regardless of subject.
DONE_LIMIT = 256
SEVERAL = "(several)"
# Leaves room for the merged entries, which are bounded by the few methods and active users.
REPORT_LIMIT = REFUSED_LIMIT + 2 * DONE_LIMIT
CALL_DEADLINE_S = 5.0


_Key = tuple[str, str, str, bool]


def _key(of: AuditEntry) -> _Key:
    """Return the key by which entries are merged. It includes the subject for allowed calls."""
    return of.caller, of.call, "" if of.refusal else of.subject, bool(of.refusal)


class AuditLog:
    """Buffers the audit entries of one manager and writes them in batches."""

    def __init__(self, env: Env, store: Store, leader: LeaderClient) -> None:
        self._env = env
        self._store = store
        self._leader = leader
        self._waiting: dict[_Key, AuditEntry] = {}
        self._is_writing = False

    def handlers(self) -> dict[str, CallHandler]:
        """Return the handler that receives entries from other managers."""
        return {METHOD: self._report}

    def note(self, method: str, subject: str = "", refusal: str = "") -> None:
        """Queue an entry for the current caller. This never blocks or fails."""
        caller = current_caller.get()
        if caller is not None:
            self.note_of(caller, method, subject, refusal)

    def refused(self, caller: Caller, method: str, request: bytes, why: str) -> None:
        """Queue an entry for a call that was denied before its request was decoded."""
        self.note_of(caller, method, audit.subject_in(method, request), why)

    def note_of(self, caller: Caller, method: str, subject: str, refusal: str) -> None:
        """Queue an entry for the given caller."""
        entry = audit.entry(caller, method, subject, refusal)
        if _key(entry) not in self._waiting:
            count = sum(
                bool(pending.refusal) is bool(refusal) for pending in self._waiting.values()
            )
            if refusal and count >= REFUSED_LIMIT:
                return
            if not refusal and count >= DONE_LIMIT:
                entry = replace(entry, subject=SEVERAL)
        existing = self._waiting.get(_key(entry))
        if existing is not None:
            subject = existing.subject if entry.subject == existing.subject else SEVERAL
            entry = replace(existing, count=existing.count + 1, subject=subject)
        self._waiting[_key(entry)] = entry
        if not self._is_writing:
            self._is_writing = True
            self._env.spawn("audit", self._write_all())

    async def _write_all(self) -> None:
        try:
            await self._env.clock.sleep(GATHER_S)
            while self._waiting:
                entries = tuple(self._waiting.values())
                try:
                    await self._write(entries)
                    for entry in entries:
                        self._written(entry)
                except (Retryable, CallError) as error:
                    log.debug(
                        "failed to write audit log, will retry entries=%d why=%s",
                        len(entries),
                        error,
                    )
                await self._env.clock.sleep(PAUSE_S)
        finally:
            self._is_writing = False

    def _written(self, entry: AuditEntry) -> None:
        """Dequeue a written entry, keeping any calls that arrived during the write."""
        key = _key(entry)
        remaining = self._waiting.pop(key).count - entry.count
        if remaining:
            self._waiting[key] = replace(entry, count=remaining)

    async def _write(self, entries: tuple[AuditEntry, ...]) -> None:
        """Write entries to the store, or send them to the leader.

        Raises:
            Retryable: The write failed temporarily.
            CallError: There is no leader, or the call to it failed.
        """
        if self._leader.is_here:
            new_id = self._env.ids.new_id
            await self._store.update(lambda tx: audit.add(tx, entries, new_id))
        elif self._leader.address is None:
            raise no_leader()
        else:
            report = codec.encode(AuditReport(entries=entries))
            await self._leader.call(
                self._leader.address, METHOD, report, deadline_s=CALL_DEADLINE_S
            )

    async def _report(self, data: bytes) -> bytes:
        """Write the entries reported by another manager."""
        if not self._leader.is_here:
            raise no_leader()
        await self._write(codec.decode(AuditReport, data).entries[:REPORT_LIMIT])
        return codec.encode(AuditReportResponse())
