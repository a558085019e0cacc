"""What a kind of operation supplies to the controller."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from typing import Generic, TypeVar

from skep.domain.base import Struct
from skep.domain.rows.operations import Operation, OperationPhase, OperationPlan
from skep.domain.tasktext import Text
from skep.errors import Retryable
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import OutcomeUnknown
from skep.manager.operations.core.step import NewId, Step
from skep.runtime.env import Clock

S = TypeVar("S", bound=Struct)
T = TypeVar("T")

COMMIT_RETRY_S = 0.25
CLIENT_LOST = "lost the connection to the client, or the leader changed"


class Superseded(Exception):
    """The operation no longer needs the job that tried to write to it."""


@dataclass(eq=False)
class Job(Generic[S]):
    """One attempt at the I/O that an operation needs, such as copying files between two nodes."""

    execs: ExecProxy
    term: int
    operation: Operation
    state: S
    """With `operation`, the row as it was when the attempt started."""
    attempt: int
    """The number of earlier attempts by this leader."""
    open_step: Callable[[Transaction], Step[S]]
    """Returns the operation in a transaction, or raises Superseded."""
    done_bytes: int = 0
    total_bytes: int = 0
    """The job sets these two fields, and the controller stores them from time to time."""

    async def commit(self, write: Callable[[Step[S]], T]) -> T:
        """Commit a step. It is retried until the term ends, so it must be idempotent.

        Raises:
            Superseded: The operation has moved on. The job must let this propagate.
        """
        store = self.execs.store
        while True:
            try:
                return await store.update(lambda tx: write(self.open_step(tx)), term=self.term)
            except (Retryable, OutcomeUnknown):
                await self.execs.env.clock.sleep(COMMIT_RETRY_S)


@dataclass(frozen=True, kw_only=True)
class Routine:
    """How to plan, start and schedule a kind that takes no arguments, and needs no API methods.

    The coroutine functions are given the database, the current time and a clock. They perform no
    I/O, and use the clock only to keep the leader responsive.
    """

    start: Callable[[Transaction, NewId, bool], Operation]
    """Creates an operation or joins the unfinished one, given whether a schedule starts it."""
    plan: Callable[[View, int, Clock], Awaitable[OperationPlan]]
    has_work: Callable[[View, int, Clock], Awaitable[bool]]
    """Returns whether a scheduled operation would have anything to do."""


@dataclass(frozen=True, kw_only=True)
class Driver(Generic[S]):
    """The steps of one kind of operation. All but `run_job` are pure.

    All progress must be in the row, because a new leader calls the same functions to continue.
    """

    phases: tuple[OperationPhase, ...]
    """The phases that a successful operation can go through, in order, without the outcome."""
    advance: Callable[[Step[S]], None]
    """Takes the next step if one is due. It is called only while all claims are granted. If it
    raises CallError, its writes are discarded, and `fail` is called with the message.
    """
    fail: Callable[[Step[S], Text], None]
    """Ends the operation with an error, or starts to undo it."""
    cancel: Callable[[Step[S], bool], None]
    """Responds to a cancellation, given `force`. Raises CallError, saying why, if it is too late.
    `Operation.canceled_by` is already set. The operation may not hold all of its claims.
    """
    find_job: Callable[[Step[S]], Hashable | None] = lambda step: None
    """Identifies the job that must be running now, if any. A job is canceled if this changes."""
    run_job: Callable[[Job[S]], Awaitable[None]] | None = None
    """Runs the job, and commits its result. If it returns while `find_job` is unchanged, it is
    started again after a pause.
    """
    routine: Routine | None = None
    needs_client: Callable[[Step[S]], bool] = lambda step: False
    """Returns whether data has yet to flow through the client that started the operation. If that
    client is gone, `fail` is called, even if the operation does not hold its claims.
    """
    recheck_s: float = 1.0
    """The longest time between two calls of `advance`. Changes to its row, its claimed services
    and their tasks cause a call at once.
    """
    is_urgent: Callable[[Step[S]], bool] = lambda step: False
    """Whether services are down until a later step, which is then attempted more often."""
