"""Looks up the account that is charged for a service's metric series."""

from __future__ import annotations

from skep.domain.metric_accounts import name_account
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import stack_name


def find_account(view: View, service: Service) -> str:
    """Return a service's account; see `skep.domain.metric_accounts`."""
    stack = view.named(Stack, stack_name(view, service))
    is_preview = stack is not None and stack.expires_at_ns is not None
    return name_account(service.owner, is_preview=is_preview)
