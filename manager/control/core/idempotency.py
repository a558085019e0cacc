"""Runs each mutation once: its answer is kept, and a retry gets it again."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Any, TypeVar

import msgspec

from skep.domain.base import Struct, encode
from skep.domain.rows.objects import Request
from skep.errors import Rejected
from skep.manager.authorization.core import audit
from skep.manager.store.core.transaction import Transaction

A = TypeVar("A", bound=Struct)


def once(
    tx: Transaction, method: str, request: Any, answer_kind: type[A], run: Callable[[], A]
) -> A:
    """Run a mutation unless its request id was answered before."""
    done = tx.get(Request, request.request_id)
    digest = hashlib.sha256(encode(request)).hexdigest()
    if done is not None:
        if _is_of_other_user(tx, done) or (done.method, done.digest) != (method, digest):
            raise Rejected(
                f"request_id: {request.request_id!r} was used for another request, a {done.method}",
                field="request_id",
            )
        return msgspec.msgpack.decode(done.answer, type=answer_kind)
    answer = run()
    # The row is an entry of the audit log as well, where anything has changed.
    caller = None if tx.is_empty else tx.caller
    entry = None if caller is None else audit.entry(caller, method, audit.subject_of(request))
    row = Request(
        id=request.request_id,
        method=method,
        digest=digest,
        answer=msgspec.msgpack.encode(answer),
        caller="" if entry is None else entry.caller,
        subject="" if entry is None else entry.subject,
        address="" if entry is None else entry.address,
    )
    tx.create(row)
    return answer


def is_own_retry(tx: Transaction, request: Any) -> bool:
    """Whether the caller has already changed something under this request's id. `once` does not run
    such a request again, and its target may be gone by now."""
    done = tx.get(Request, request.request_id)
    if done is None or tx.caller is None:
        return False
    return done.caller == audit.entry(tx.caller, done.method).caller


def _is_of_other_user(tx: Transaction, done: Request) -> bool:
    """Whether a limited user presents someone else's request id. Requests that changed nothing do
    not record their caller; only the owners of their targets get this far."""
    if tx.caller is None or not tx.caller.identity.role.is_limited:
        return False
    return done.caller not in ("", audit.entry(tx.caller, done.method).caller)
