"""The leader's actor that drives volume moves."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Hashable
from typing import NamedTuple

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.moves import MovePhase, VolumeMove
from skep.domain.rows.objects import Task, TaskRole
from skep.errors import CallError, Code
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.moves.core import steps
from skep.manager.operations.moves.transfers import Transfer
from skep.runtime.actor import Mailbox

log = logging.getLogger(__name__)

RECHECK_S = 1.0
PROGRESS_NS = 2 * SECOND_NS
# Enough for an agent to restart, or to connect to a new leader.
ATTEMPTS, RETRY_S = 15, 1.0
# The longer a pass takes, the more changes it leaves for the final pass, so it is repeated.
LIVE_PASSES, QUICK_PASS_S = 3, 5.0
_NODE_PHASES = (MovePhase.CHECKING, MovePhase.COPYING, MovePhase.SYNCING)


class _Work(NamedTuple):
    phase: MovePhase
    transfer: Transfer
    task: asyncio.Task[int | CallError]
    """Returns the size of the volumes in bytes, or the failure."""


class VolumeMover(Reconciler):
    """Reconciler that advances moves, and runs their work on nodes. Its keys are move IDs."""

    kinds = frozenset((VolumeMove, Task))

    def __init__(self, mailbox: Mailbox[Hashable], execs: ExecProxy, term: int) -> None:
        super().__init__(execs.env, mailbox, execs.store, term)
        self._execs = execs
        self._work: dict[str, _Work] = {}
        self._active: dict[str, VolumeMove] = {}

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the IDs of all unfinished moves."""
        return tuple(move.id for move in self.store.tables.all(VolumeMove) if not move.is_finished)

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return a changed move, or the moves that wait for a changed task."""
        row = change.row
        if type(row) is not Task:
            return (row.id,)
        moves = self._active.values()
        return tuple(
            m.id for m in moves if row.role is TaskRole.TRIAL or row.service_id in m.service_ids
        )

    async def reconcile(self, key: Hashable) -> None:
        """Take the next step of one move."""
        move, work = self.store.tables.get(VolumeMove, str(key)), self._work.get(str(key))
        previous = self._active.pop(str(key), None)
        if move is not None and previous is not None and previous.phase is not move.phase:
            log.info("move=%s to=%s why=%r", move.id, move.phase.value, move.message)
        if work is not None and (move is None or move.phase is not work.phase):
            self._work.pop(str(key)).task.cancel()
            work = None
        if move is None or move.is_finished:
            return
        self._active[move.id] = move
        self.requeue_after(key, RECHECK_S)
        if work is not None:
            await self._write(move, lambda tx, row: self._record_work(tx, row, work))
        elif move.phase in _NODE_PHASES:
            transfer = Transfer(self._execs, move)
            task = self.env.spawn(f"move/{move.id}", self._run_with_retries(move, transfer))
            task.add_done_callback(
                lambda done: None if done.cancelled() else self.mailbox.send(key)
            )
            self._work[move.id] = _Work(move.phase, transfer, task)
        await self._write(move, steps.advance)

    async def stopped(self) -> None:
        """Cancel the work on nodes. The next leader repeats it."""
        await super().stopped()
        for work in self._work.values():
            work.task.cancel()

    async def _write(
        self, move: VolumeMove, step: Callable[[Transaction, VolumeMove], None]
    ) -> None:
        """Apply a step, unless the move has left its phase."""

        def write(tx: Transaction) -> None:
            row = tx.get(VolumeMove, move.id)
            if row is not None and row.phase is move.phase:
                step(tx, row)

        await self.update_if_due(write)

    def _record_work(self, tx: Transaction, move: VolumeMove, work: _Work) -> None:
        if not work.task.done():
            copied_bytes = work.transfer.copied_bytes
            if copied_bytes != move.copied_bytes and tx.now_ns > move.updated_at_ns + PROGRESS_NS:
                tx.update(replace(move, copied_bytes=copied_bytes))
        elif (error := work.task.exception()) is not None:
            steps.fail(tx, move, f"internal error: {error!r}")
        elif isinstance(result := work.task.result(), CallError):
            steps.fail(tx, move, result.message)
        else:
            steps.finish_work(tx, replace(move, size_bytes=result), self.env.ids.new_id)

    async def _run_with_retries(self, move: VolumeMove, transfer: Transfer) -> int | CallError:
        failures = 0
        while True:
            try:
                return await self._run_phase(move, transfer)
            except CallError as error:
                failures += 1
                if error.code is Code.FAILED_PRECONDITION or failures == ATTEMPTS:
                    return error
                log.info("move=%s retry why=%r", move.id, error.message[: steps.MESSAGE_LIMIT])
            await self.env.clock.sleep(RETRY_S)

    async def _run_phase(self, move: VolumeMove, transfer: Transfer) -> int:
        if move.phase is MovePhase.CHECKING:
            return await transfer.check()
        is_final = move.phase is MovePhase.SYNCING
        for _ in range(LIVE_PASSES):
            started_at = self.env.now()
            await transfer.copy(is_final=is_final)
            if is_final or self.env.now() - started_at < QUICK_PASS_S:
                break
        return move.size_bytes
