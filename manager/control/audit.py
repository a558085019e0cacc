"""Audit entries that no transaction writes with its own changes: refused calls, and calls that
change nothing in the database, such as running a program in a task.

They are collected and written together, similar ones as one entry with a count: being refused must
neither cause many writes nor push other calls out of the log. A manager that doesn't lead sends its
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
# Calls of one moment, then at most so many entries every few seconds.
GATHER_S = 0.2
PAUSE_S = 5.0
REFUSED_LIMIT = 32
# Beyond, entries of one caller and call are one, whatever they were about.
DONE_LIMIT = 256
SEVERAL = "(several)"
# There are a few such calls, and so many users at a time.
REPORT_LIMIT = REFUSED_LIMIT + 2 * DONE_LIMIT
CALL_DEADLINE_S = 5.0


_Key = tuple[str, str, str, bool]


def _key(of: AuditEntry) -> _Key:
    """The fields that similar entries share; for calls that were made, also the subject."""
    return of.caller, of.call, "" if of.refusal else of.subject, bool(of.refusal)


class AuditLog:
    """The entries of one manager."""

    def __init__(self, env: Env, store: Store, leader: LeaderClient) -> None:
        self._env = env
        self._store = store
        self._leader = leader
        self._waiting: dict[_Key, AuditEntry] = {}
        self._is_writing = False

    def handlers(self) -> dict[str, CallHandler]:
        """The call by which other managers send their entries."""
        return {METHOD: self._report}

    def note(self, method: str, subject: str = "", refusal: str = "") -> None:
        """Log a call of the present caller soon. Never waits or fails."""
        caller = current_caller.get()
        if caller is not None:
            self.note_of(caller, method, subject, refusal)

    def refused(self, caller: Caller, method: str, request: bytes, why: str) -> None:
        """Log a call that was refused before it was read."""
        self.note_of(caller, method, audit.subject_in(method, request), why)

    def note_of(self, caller: Caller, method: str, subject: str, refusal: str) -> None:
        """Log a call of this caller soon."""
        entry = audit.entry(caller, method, subject, refusal)
        if _key(entry) not in self._waiting:
            alike = sum(bool(each.refusal) is bool(refusal) for each in self._waiting.values())
            if refusal and alike >= REFUSED_LIMIT:
                return
            if not refusal and alike >= DONE_LIMIT:
                entry = replace(entry, subject=SEVERAL)
        known = self._waiting.get(_key(entry))
        if known is not None:
            subject = known.subject if entry.subject == known.subject else SEVERAL
            entry = replace(known, count=known.count + 1, subject=subject)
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
                    log.debug("audit entries=%d not written yet why=%s", len(entries), error)
                await self._env.clock.sleep(PAUSE_S)
        finally:
            self._is_writing = False

    def _written(self, entry: AuditEntry) -> None:
        """Remove a written entry, but keep the calls that came meanwhile."""
        key = _key(entry)
        more = self._waiting.pop(key).count - entry.count
        if more:
            self._waiting[key] = replace(entry, count=more)

    async def _write(self, entries: tuple[AuditEntry, ...]) -> None:
        """Raises Retryable, CallError."""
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
        """Write the entries of another manager."""
        if not self._leader.is_here:
            raise no_leader()
        await self._write(codec.decode(AuditReport, data).entries[:REPORT_LIMIT])
        return codec.encode(AuditReportResponse())
