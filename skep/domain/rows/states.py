"""The task state machine: its states, and which component may make each transition.

The states and their order are Docker Swarm's, and the observed state only moves forward. `Writer`
is specific to Skep. Components check the table when they make a transition. The store checks only
the order, because it sees coalesced statuses that skip states.
"""

from __future__ import annotations

import enum
import itertools


class TaskState(enum.Enum):
    """The last reported state of a task."""

    # States are hashed for every task in every pass, and Enum's default hash is ten times slower.
    __hash__ = object.__hash__

    NEW = "new"
    PENDING = "pending"
    ASSIGNED = "assigned"
    ACCEPTED = "accepted"
    PREPARING = "preparing"
    READY = "ready"
    STARTING = "starting"
    RUNNING = "running"
    COMPLETE = "complete"
    SHUTDOWN = "shutdown"
    FAILED = "failed"
    REJECTED = "rejected"
    ORPHANED = "orphaned"


class DesiredState(enum.Enum):
    """The desired state of a task, as set by managers."""

    __hash__ = object.__hash__

    READY = "ready"
    RUNNING = "running"
    SHUTDOWN = "shutdown"
    REMOVE = "remove"


class Writer(enum.Enum):
    """The component that makes a state transition."""

    __hash__ = object.__hash__

    ORCHESTRATOR = "orchestrator"
    ALLOCATOR = "allocator"
    SCHEDULER = "scheduler"
    DISPATCHER = "dispatcher"
    WORKER = "worker"


_ORDER = {state: number for number, state in enumerate(TaskState)}
_DESIRED_ORDER = {state: number for number, state in enumerate(DesiredState)}

TERMINAL = frozenset(
    {
        TaskState.COMPLETE,
        TaskState.SHUTDOWN,
        TaskState.FAILED,
        TaskState.REJECTED,
        TaskState.ORPHANED,
    }
)

FAILURES = frozenset({TaskState.FAILED, TaskState.REJECTED})
EXITS = FAILURES | {TaskState.COMPLETE}
"""The states of a task that has terminated by itself."""
STARTING = frozenset(list(TaskState)[: _ORDER[TaskState.RUNNING]])
"""The states that precede RUNNING."""

WANTED = frozenset({DesiredState.READY, DesiredState.RUNNING})

_WORKER_CHAIN = (
    TaskState.ASSIGNED,
    TaskState.ACCEPTED,
    TaskState.PREPARING,
    TaskState.READY,
    TaskState.STARTING,
    TaskState.RUNNING,
)


def _table() -> dict[tuple[TaskState, TaskState], frozenset[Writer]]:
    transitions: dict[tuple[TaskState, TaskState], set[Writer]] = {}

    def allow(old: TaskState, new: TaskState, writer: Writer) -> None:
        transitions.setdefault((old, new), set()).add(writer)

    allow(TaskState.NEW, TaskState.PENDING, Writer.ALLOCATOR)
    allow(TaskState.PENDING, TaskState.ASSIGNED, Writer.SCHEDULER)
    for old, new in itertools.pairwise(_WORKER_CHAIN):
        allow(old, new, Writer.WORKER)
    for old in _WORKER_CHAIN:
        allow(old, TaskState.SHUTDOWN, Writer.WORKER)
        allow(old, TaskState.ORPHANED, Writer.DISPATCHER)
        started = order(old) >= order(TaskState.STARTING)
        allow(old, TaskState.FAILED if started else TaskState.REJECTED, Writer.WORKER)
    allow(TaskState.RUNNING, TaskState.COMPLETE, Writer.WORKER)
    # Only managers can stop a task that never reached a node.
    for old in (TaskState.NEW, TaskState.PENDING):
        allow(old, TaskState.SHUTDOWN, Writer.ORCHESTRATOR)
    return {transition: frozenset(writers) for transition, writers in transitions.items()}


def order(state: TaskState) -> int:
    """Return the position of a state in the task lifecycle."""
    return _ORDER[state]


def desired_order(state: DesiredState) -> int:
    """Return the position of a desired state in the task lifecycle."""
    return _DESIRED_ORDER[state]


LEGAL_TRANSITIONS = _table()
"""The components that may make each (old, new) transition."""


class IllegalTransition(AssertionError):
    """A task made an invalid state transition, which indicates a bug."""


def check_transition(task_id: str, old: TaskState, new: TaskState, writer: Writer) -> None:
    """Raise IllegalTransition unless `writer` may move a task from `old` to `new`."""
    if writer not in LEGAL_TRANSITIONS.get((old, new), ()):
        raise IllegalTransition(
            f"task={task_id} from={old.value} to={new.value} writer={writer.value}"
        )
