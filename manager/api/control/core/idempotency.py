"""Makes mutations idempotent by storing each response and replaying it for retries."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Any, TypeVar

import msgspec

from skep.domain.base import Struct, encode
from skep.domain.rows.objects import IdempotencyRecord
from skep.errors import Rejected
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core import audit

A = TypeVar("A", bound=Struct)


def run_once(
    tx: Transaction, method: str, request: Any, response_type: type[A], run: Callable[[], A]
) -> A:
    """Run a mutation, or return the stored response if its request ID has been seen before.

    Raises:
        Rejected: The request ID was used for a different request or by another user.
    """
    record = tx.get(IdempotencyRecord, request.request_id)
    digest = hashlib.sha256(encode(request)).hexdigest()
    if tx.caller is not None:
        method = audit.name_call(tx.caller, method)
    if record is not None:
        if _belongs_to_other_user(tx, record) or (record.method, record.digest) != (method, digest):
            raise Rejected(
                f"request_id: {request.request_id!r} was already used for a different request "
                f"({record.method})",
                field="request_id",
            )
        return msgspec.msgpack.decode(record.response, type=response_type)
    response = run()
    # If anything changed, the row also serves as an audit log entry.
    caller = None if tx.is_empty else tx.caller
    entry = None if caller is None else audit.build_entry(caller, method, audit.subject_of(request))
    row = IdempotencyRecord(
        id=request.request_id,
        method=method,
        digest=digest,
        response=msgspec.msgpack.encode(response),
        caller="" if entry is None else entry.caller,
        subject="" if entry is None else entry.subject,
        address="" if entry is None else entry.address,
    )
    tx.create(row)
    return response


def is_own_retry(tx: Transaction, request: Any) -> bool:
    """Return whether the caller has already made a change with this request ID.

    `run_once` does not run such a request again, and its target may no longer exist.
    """
    record = tx.get(IdempotencyRecord, request.request_id)
    if record is None or tx.caller is None:
        return False
    return record.caller == audit.build_entry(tx.caller, record.method).caller


def _belongs_to_other_user(tx: Transaction, record: IdempotencyRecord) -> bool:
    """Return whether a limited user is reusing another user's request ID.

    Requests that changed nothing do not record their caller. That is safe, because ownership of the
    request's targets has already been checked.
    """
    if tx.caller is None or not tx.caller.identity.role.is_limited:
        return False
    return record.caller not in ("", audit.build_entry(tx.caller, record.method).caller)
