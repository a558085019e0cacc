"""Starts the leader's restore reconciler once a restore is in progress."""

from __future__ import annotations

from skep.domain.rows.restores import Restore
from skep.manager.nodeproxy.exec import ExecProxy
from skep.manager.reconciler.loop import Reconciler, key_queue
from skep.manager.reconciler.on_demand import when_row_exists
from skep.runtime.supervisor import Child


def restores_child(execs: ExecProxy, term: int) -> Child:
    """Return the supervisor entry for one term."""
    keys = key_queue("restores")

    def create() -> Reconciler:
        from skep.manager.restores.actor import RestoreReconciler

        return RestoreReconciler(execs.env, keys, execs.store, term, execs)

    needed = when_row_exists(execs.store, {Restore: lambda restore: not restore.is_finished})
    return Child("restores", keys, create, needed)
