"""The part of `x-auto-update` that every write passes. Its rules are imported on first use."""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.messages.control import DeployStackRequest
from skep.domain.rows.auto_updates import is_image_update
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec
from skep.errors import invalid_field
from skep.manager.database.store.core.transaction import Transaction


def complete_request(tx: Transaction, request: DeployStackRequest) -> DeployStackRequest:
    """Return a user's deploy unchanged, and fill in the deploy of an automatic update."""
    if not is_image_update(tx.caller):
        return request
    from skep.manager.controllers.auto_update.core import release

    return release.complete_request(tx, request)


def check_in_stack(service: Service) -> None:
    """Raise Rejected for automatic updates outside a stack, where releases are not watched."""
    if service.spec.auto_update is not None and service.stack_id is None:
        raise invalid_field("spec.auto_update", "requires a stack; use a stack file")


def list_notes(
    tx: Transaction, stack_id: str | None, before: Mapping[str, ServiceSpec | None]
) -> tuple[str, ...]:
    """Return the warnings for written services. `before` has their previous specs by name."""
    stack = tx.get(Stack, stack_id or "")
    if stack is None or not (
        stack.failed_images or any(s.auto_update for s in stack.spec.services)
    ):
        return ()
    from skep.manager.controllers.auto_update.core import notes

    return tuple(notes.list_notes(tx, stack, before))
