"""Rejects specs with variables that use a secret that cannot be a variable.

The result depends on the secret's content, so this must run after the author has been authorized to
use the secret. Otherwise a template could test guesses against another stack's secret.
"""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.checks.secret_variables import decode_secrets
from skep.domain.rows.objects import Secret, Service
from skep.domain.rows.stacks import Stack
from skep.domain.secret_variables import variable_secrets
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.transaction import Transaction


def check_values(tx: Transaction) -> None:
    """Raise Rejected if a transaction stores a spec with variables that no task could be given."""
    for field, spec in _list_changed_specs(tx):
        uses = variable_secrets(spec.task.run)
        rows = {key: row for key, use in uses.items() if (row := tx.get(Secret, use.id))}
        # A missing secret is reported when the references are resolved.
        if rows and len(rows) == len(uses):
            decode_secrets(spec, {key: row.spec for key, row in rows.items()}, field)


def _list_changed_specs(tx: Transaction) -> Iterator[tuple[str, ServiceSpec]]:
    """Yield each spec with its path in the request. Stacks are first, as they have better paths."""
    for before, after in tx.rows():
        if isinstance(after, Stack) and getattr(before, "spec", None) != after.spec:
            for index, spec in enumerate(after.spec.services):
                yield f"spec.services[{index}]", spec
    for before, after in tx.rows():
        old = before.spec.task.run if isinstance(before, Service) else None
        if isinstance(after, Service) and after.spec.task.run != old:
            yield "spec", after.spec
