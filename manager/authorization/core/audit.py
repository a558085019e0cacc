"""Entries of the audit log: who called what, when, and from where. They hold names, never
secrets."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence

from skep.api import codec
from skep.api.methods import METHODS
from skep.domain.address import peer_host
from skep.domain.base import replace
from skep.domain.identity import FORWARDED, Caller
from skep.domain.rows.people import AuditEntry, ListAuditRequest, ListAuditResponse
from skep.errors import CallError, Code, Rejected
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction

# A user who is refused again and again must not push out what others have done.
REFUSALS_LIMIT = 1_000
TEXT_LIMIT = 300
# A denied request is decoded only to log its subject, which must not take long.
DENIED_LIMIT_BYTES = 32 * 1024


Note = Callable[[str, str, str], None]
"""Logs a call of the present caller: its method, what it was about, and why it was refused ("" for
one that was not)."""


def discard(method: str, subject: str, refusal: str) -> None:
    """Logs nothing."""


@contextlib.contextmanager
def note_denials(note: Note, method: str, subject: str) -> Iterator[None]:
    """Log a PERMISSION_DENIED error that leaves the block. The error is raised again."""
    try:
        yield
    except CallError as error:
        if error.code is Code.PERMISSION_DENIED:
            note(method, subject, error.message)
        raise


def entry(caller: Caller, method: str, subject: str = "", refusal: str = "") -> AuditEntry:
    """A call that was made or refused. The entry gets its id when it is written."""
    identity = caller.identity
    return AuditEntry(
        id="",
        caller=f"{identity.role.value} {identity.name}",
        call=method.removeprefix(FORWARDED),
        subject=subject[:TEXT_LIMIT],
        address=peer_host(caller.address),
        refusal=refusal[:TEXT_LIMIT],
    )


def subject_of(request: object) -> str:
    """The name of what a request is about."""
    spec = getattr(getattr(request, "deploy", request), "spec", None)
    names = (getattr(spec, "name", ""), getattr(request, "ref", ""), getattr(request, "name", ""))
    return str(next(filter(None, names), ""))


def subject_in(method: str, request: bytes) -> str:
    """The same for a call that is refused before it is read."""
    types = METHODS.get(method.removeprefix(FORWARDED))
    if types is not None and len(request) <= DENIED_LIMIT_BYTES:
        with contextlib.suppress(Rejected):
            return subject_of(codec.decode(types.request, request))
    return ""


def add(tx: Transaction, entries: Iterable[AuditEntry], new_id: Callable[[], str]) -> None:
    """Write collected entries, and remove the oldest refusals."""
    for each in entries:
        tx.create(replace(each, id=new_id()))
    refusals = [row for row in tx.all(AuditEntry) if row.refusal]
    for row in refusals[:-REFUSALS_LIMIT]:
        tx.remove(AuditEntry, row.id)


def listed(view: View, request: ListAuditRequest, version: int) -> ListAuditResponse:
    """The entries that a request asks for."""
    found: Sequence[AuditEntry] = [
        row for row in view.all(AuditEntry) if row.version > request.after
    ]
    found = sorted(found, key=lambda row: row.version)
    if request.limit > 0:
        found = found[-request.limit :]
    return ListAuditResponse(entries=tuple(found), version=version)
