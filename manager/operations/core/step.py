"""The interface through which a kind of operation reads and changes its row."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Generic, NamedTuple, TypeVar, cast

from skep.domain.base import NodeId, Struct, replace
from skep.domain.principal import DataRestriction, merge_restrictions
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.domain.rows.operations import Operation, OperationClaim, OperationPhase, OperationWait
from skep.domain.tasktext import Text, join_text
from skep.manager.database.store.core.authors import author_of
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.timeline import read_timeline
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.core.volume_names import display_volumes
from skep.manager.operations.core import claims
from skep.manager.workloads.resources.core import holds

S = TypeVar("S", bound=Struct)
NewId = Callable[[], str]

# Errors and details may come from nodes and tasks, and are stored in the row.
TEXT_LIMIT = 4000


class LeaderFacts(NamedTuple):
    """What the leader knows in addition to the database."""

    node_id: NodeId | None = None
    unreachable: Collection[str] = ()
    """The node IDs of the managers that do not respond."""
    leading_ns: int = 0
    """How long this manager has led. Nodes cannot return while there is no leader."""
    silent_ns: Callable[[Task], int | None] = lambda task: None
    """Returns the time since a task's node was last heard from, or None if the task's status is
    not from the node's current session.
    """
    learners: Collection[str] = ()
    """The node IDs of the managers that do not vote yet."""
    releases: Mapping[str, str] = MappingProxyType({})
    """The Skep version that each manager has last reported, by node ID."""
    is_connected: Callable[[NodeId], bool] = lambda node_id: True
    """Returns whether a node has a session with this leader."""
    has_reported: Callable[[Node], bool] = lambda node: True
    """Returns whether the database reflects the copies on a node's disk."""
    has_client: Callable[[str], bool] = lambda operation_id: True
    """Returns whether the stream that started an operation is still open on this leader."""


@dataclass(frozen=True)
class Step(Generic[S]):
    """One operation within a transaction. `S` is the type of its kind's state.

    Every property reads the transaction, so it reflects the step's earlier writes.
    """

    tx: Transaction
    id: str
    new_id: NewId
    leader: LeaderFacts = field(default_factory=LeaderFacts)

    @property
    def operation(self) -> Operation:
        """The operation's row."""
        operation = self.tx.get(Operation, self.id)
        assert operation is not None, self.id
        return operation

    @property
    def state(self) -> S:
        """The part of the row that belongs to the operation's kind."""
        operation = self.operation
        return cast("S", getattr(operation, operation.kind.state_field))

    @property
    def phase(self) -> OperationPhase:
        """The current phase."""
        return self.operation.phase

    @property
    def elapsed_ns(self) -> int:
        """The time spent in the current phase, since its claims were last granted."""
        return self.measure_since(self.operation.phase_started_at_ns)

    def measure_since(self, since_ns: int) -> int:
        """Return the nanoseconds since a timestamp, without the jumps of the leader's clock."""
        return read_timeline(self.tx).measure(since_ns, self.tx.now_ns)

    def update(self, **changes: Any) -> None:
        """Change fields of the kind's state."""
        self.write(**{self.operation.kind.state_field: replace(self.state, **changes)})

    def write(self, **changes: Any) -> None:
        """Change fields of the row. Nothing is written if they already have these values."""
        operation = self.operation
        changes |= {key: self._to_stored(changes[key]) for key in {"error", "warning"} & {*changes}}
        if (changed := replace(operation, **changes)) != operation:
            self.tx.update(changed)

    def warn(self, warning: Text) -> None:
        """Add a line to what the user is told when the operation ends."""
        self.write(warning=join_text("\n", filter(None, (self.operation.warning, warning))))

    def restrict(self, *restrictions: DataRestriction | None) -> None:
        """Add to `Operation.restriction`."""
        self.write(restriction=merge_restrictions(self.operation.restriction, *restrictions))

    def enter(self, phase: OperationPhase) -> None:
        """Start a phase, or start the current one again."""
        self.write(
            phase=phase,
            phase_started_at_ns=self.tx.now_ns,
            waiting_for=None,
            done_bytes=0,
            total_bytes=0,
        )

    def wait(self, wait: OperationWait | None) -> None:
        """Record what the operation is waiting for, or with None, that it no longer waits."""
        self.write(waiting_for=wait and replace(wait, detail=self._to_stored(wait.detail)))

    def claim(self, wanted: Iterable[OperationClaim]) -> bool:
        """Replace the operation's claims, and return whether it holds all of them.

        Dropping claims always succeeds. Adding one gives up all others until all can be granted,
        so it must not be done while a claimed resource is in an intermediate state. If this returns
        False, the operation takes no further step until the controller has granted the claims.
        """
        claims.request(self.tx, self.operation, wanted)
        return claims.grant(self.tx, self.operation, preempt=False)

    def can_claim(self, wanted: Iterable[OperationClaim]) -> bool:
        """Return whether `claim` would succeed now."""
        return self.within(Transaction(self.tx, self.tx.now_ns)).claim(wanted)

    def finish(self, error: Text = "", warning: Text = "") -> None:
        """End the operation, restart the services that it holds, and release its claims.

        Without an error, it has completed, even if it was canceled too late to have an effect.
        """
        holds.release(self.tx, self.id)
        claims.request(self.tx, self.operation, ())
        failure = OperationPhase.CANCELED if self.operation.canceled_by else OperationPhase.FAILED
        self.enter(failure if error else OperationPhase.COMPLETED)
        self.write(error=error, warning=warning)

    def _to_stored(self, message: Text) -> Text:
        return display_volumes(self.tx, message[:TEXT_LIMIT])[:TEXT_LIMIT]

    def within(self, tx: Transaction) -> Step[S]:
        """Return the same operation in a nested transaction, to try a change."""
        return Step(tx, self.id, self.new_id, self.leader)

    def for_other(self, operation_id: str) -> Step[Any]:
        """Return another operation, such as a child, in the same transaction."""
        return Step(self.tx, operation_id, self.new_id, self.leader)


def create(tx: Transaction, operation: Operation, new_id: NewId) -> Step[Any]:
    """Store a new operation. Its author defaults to its parent's, or else to the caller."""
    parent = tx.get(Operation, operation.parent_id)
    author = operation.author or (author_of(tx) if parent is None else parent.author)
    subject = str(display_volumes(tx, operation.subject))
    tx.create(replace(operation, author=author, subject=subject, phase_started_at_ns=tx.now_ns))
    return Step(tx, operation.id, new_id)


def list_states(view: View, state_type: type[S]) -> Iterator[tuple[Operation, S]]:
    """Yield each unfinished operation that has this type of state, with its state."""
    for operation in claims.list_active(view):
        if isinstance(state := getattr(operation, operation.kind.state_field), state_type):
            yield operation, state


def list_children(view: View, parent_id: str) -> list[Operation]:
    """Return the children of an operation, including the finished ones."""
    return [operation for operation in view.all(Operation) if operation.parent_id == parent_id]
