"""Starts the leader's volume mover once a move is in progress."""

from __future__ import annotations

from skep.domain.rows.moves import VolumeMove
from skep.manager.nodeproxy.exec import ExecProxy
from skep.manager.reconciler.loop import Reconciler, key_queue
from skep.manager.reconciler.on_demand import when_row_exists
from skep.runtime.supervisor import Child


def mover_child(execs: ExecProxy, term: int) -> Child:
    """Return the supervisor entry for one term."""
    keys = key_queue("moves")

    def create() -> Reconciler:
        from skep.manager.moves.actor import VolumeMover

        return VolumeMover(keys, execs, term)

    needed = when_row_exists(execs.store, {VolumeMove: lambda move: not move.is_finished})
    return Child("moves", keys, create, needed)
