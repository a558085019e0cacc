"""Audit log entries, which record the caller, method, time and source of a call.

Entries contain names, never secrets.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence

from skep.api import codec
from skep.api.methods import METHODS
from skep.domain.address import peer_host
from skep.domain.base import replace
from skep.domain.identity import FORWARDED, Caller
from skep.domain.rows.users import AuditEntry, ListAuditEntriesRequest, ListAuditEntriesResponse
from skep.errors import CallError, Code, Rejected
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

# Repeated denials must not evict other users' entries from the log.
DENIALS_LIMIT = 1_000
TEXT_LIMIT = 300
# A denied request is decoded only to log its subject, so decoding must be cheap.
DENIED_LIMIT_BYTES = 32 * 1024


RecordCall = Callable[[str, str, str], None]
"""Callback that records a call by the current caller. Its arguments are the method, the subject,
and the reason for the denial ("" if the call was allowed).
"""


def discard(method: str, subject: str, denial: str) -> None:
    """Ignore an audit entry."""


@contextlib.contextmanager
def record_denials(note: RecordCall, method: str, subject: str) -> Iterator[None]:
    """Record and re-raise any PERMISSION_DENIED error raised in the block."""
    try:
        yield
    except CallError as error:
        if error.code is Code.PERMISSION_DENIED:
            note(method, subject, error.message)
        raise


def build_entry(caller: Caller, method: str, subject: str = "", refusal: str = "") -> AuditEntry:
    """Build the audit entry for an allowed or denied call. The ID is assigned on write."""
    identity = caller.identity
    return AuditEntry(
        id="",
        caller=f"{identity.role.value} {identity.name}",
        call=name_call(caller, method),
        subject=subject[:TEXT_LIMIT],
        address=peer_host(caller.address),
        denial_reason=refusal[:TEXT_LIMIT],
    )


def name_call(caller: Caller, method: str) -> str:
    """Return the name of a call in the audit log, such as "deferred/GitDeploy.DeployStack"."""
    if caller.delegation is None:
        return method.removeprefix(FORWARDED)
    return f"deferred/{caller.delegation.action}.{method.rpartition('/')[2]}"


def subject_of(request: object) -> str:
    """Return the name of the object that a request refers to."""
    spec = getattr(getattr(request, "deploy", request), "spec", None)
    fields = (getattr(request, field, "") for field in ("ref", "name", "volume"))
    names = (getattr(spec, "name", ""), *fields)
    return next((name for name in names if name and isinstance(name, str)), "")


def subject_of_encoded(method: str, request: bytes) -> str:
    """Return the subject of a request that was denied before it was decoded."""
    types = METHODS.get(method.removeprefix(FORWARDED))
    if types is not None and len(request) <= DENIED_LIMIT_BYTES:
        with contextlib.suppress(Rejected):
            return subject_of(codec.decode(types.request, request))
    return ""


def write_entries(
    tx: Transaction, entries: Iterable[AuditEntry], new_id: Callable[[], str]
) -> None:
    """Write buffered entries and remove the oldest denials."""
    for audit_entry in entries:
        tx.create(replace(audit_entry, id=new_id()))
    denials = [row for row in tx.all(AuditEntry) if row.denial_reason]
    for row in denials[:-DENIALS_LIMIT]:
        tx.remove(AuditEntry, row.id)


def list_entries(
    view: View, request: ListAuditEntriesRequest, version: int
) -> ListAuditEntriesResponse:
    """Return the audit entries that match a request."""
    entries: Sequence[AuditEntry] = [
        row for row in view.all(AuditEntry) if row.version > request.after
    ]
    entries = sorted(entries, key=lambda row: row.version)
    if request.limit > 0:
        entries = entries[-request.limit :]
    return ListAuditEntriesResponse(entries=tuple(entries), version=version)
