"""Starts the backup scheduler, and imports it, once the cluster uses backups."""

from __future__ import annotations

from typing import Any

from skep.domain.rows.backups import BackupSeries, BackupSettings
from skep.domain.rows.objects import Service
from skep.manager.nodeproxy.exec import ExecProxy
from skep.manager.reconciler.loop import key_queue
from skep.manager.reconciler.on_demand import RowFilters, when_row_exists
from skep.runtime.actor import Actor
from skep.runtime.supervisor import Child

_TRIGGERS: RowFilters = {
    BackupSeries: bool,
    BackupSettings: lambda settings: settings.policy,
    Service: lambda service: service.spec.backup and service.spec.backup.policy.schedule,
}


def backups_child(execs: ExecProxy, term: int) -> Child:
    """Return the backup scheduler of one term."""
    keys = key_queue("backups")

    def create() -> Actor[Any]:
        from skep.manager.backups.actor import BackupScheduler
        from skep.manager.backups.adapters.backend import ResticBackend
        from skep.manager.backups.context import BackupContext

        backend, node_id = ResticBackend(execs), execs.leader.node_id
        context = BackupContext(execs.env, execs.store, term, backend, execs.cluster_id, node_id)
        return BackupScheduler(context, keys)

    return Child("backups", keys, create, when_row_exists(execs.store, _TRIGGERS))
