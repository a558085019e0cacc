"""Starts the recovery actor only in a cluster that needs it."""

from __future__ import annotations

from skep.domain.rows.recovery import Recovery, RecoveryPhase
from skep.manager.nodeproxy.exec import ExecProxy
from skep.manager.reconciler.loop import Reconciler, key_queue
from skep.manager.reconciler.on_demand import when_row_exists
from skep.runtime.supervisor import Child


def recovery_child(execs: ExecProxy, term: int) -> Child:
    """Return the supervisor entry for one term."""
    keys = key_queue("recovery")

    def create() -> Reconciler:
        from skep.manager.recovery.actor import RecoveryDriver

        return RecoveryDriver(execs, keys, term)

    def has_work(recovery: Recovery) -> bool:
        return recovery.phase is not RecoveryPhase.COMPLETE or bool(recovery.node_labels)

    return Child("recovery", keys, create, when_row_exists(execs.store, {Recovery: has_work}))
