"""Authorizes one-off runs.

A run has the access of its service, so a user may start one under the same conditions as an exec
in that service. Its spec is derived by the managers and never changes afterward.
"""

from __future__ import annotations

from skep.domain.rows.objects import Service
from skep.domain.rows.users import User
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core.permissions import check_access


def check_writes(tx: Transaction, user: User | None) -> None:
    """Raise CallError if a transaction modifies a run, or starts one that `user` may not start.

    `user` is the transaction's author, if the author is a limited user. The caller verifies that
    the run belongs to one of the user's stacks.
    """
    for before, after in tx.rows():
        if not isinstance(after, Service) or after.one_off is None:
            continue
        if isinstance(before, Service):
            fields = ("spec", "job", "stack_id")
            if any(getattr(before, field) != getattr(after, field) for field in fields):
                raise failed_precondition(
                    f"{after.name!r} is a one-off run, which cannot be changed or repeated; start "
                    f"another with 'skep run service/{after.one_off.origin.service_name}'"
                )
        elif user is not None:
            parent = tx.get(Service, after.one_off.origin.service_id)
            assert parent is not None, after.id
            for service in (parent, after):
                check_access(tx, user, service, f"run commands in service {parent.name}")
