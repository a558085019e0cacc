"""Validates backup settings, without loading that code in a cluster that has none."""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.rows.backups import BackupSettings
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.transaction import Transaction


def check_backups(
    tx: Transaction, stack: str, specs: Mapping[str, ServiceSpec], *, is_preview: bool = False
) -> tuple[str, ...]:
    """Return warnings about the backups of these specs. Raise CallError if they cannot work."""
    if not tx.count(BackupSettings) and all(spec.backup is None for spec in specs.values()):
        return ()
    from skep.manager.operations.backups.core.admission import check_services

    return check_services(tx, stack, specs, is_preview=is_preview)
