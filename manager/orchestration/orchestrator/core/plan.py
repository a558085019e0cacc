"""The output of one pass over a service: the changes to write to the store."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from skep.domain.base import replace
from skep.domain.rows.holds import ServiceHold
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import DesiredState
from skep.domain.rows.stop_checks import StopCheckRequest
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.spec.jobs import JobStatus
from skep.domain.tasktext import Text
from skep.manager.database.store.core.command import task_weight
from skep.manager.orchestration.stops import as_stopped


@dataclass
class Decision:
    """A set of changes that is written atomically.

    An example is stopping a task and creating its successor. `notes` holds log lines.
    """

    created: list[Task] = field(default_factory=list)
    updated: dict[str, Task] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)

    def create(self, task: Task, reason: str) -> None:
        """Create a task."""
        self.created.append(task)
        self.notes.append(f"task={task.id} slot={task.name} to=new why={reason}")

    def start(self, task: Task, reason: str) -> None:
        """Let a task start that has the desired state READY."""
        self.updated[task.id] = replace(task, desired_state=DesiredState.RUNNING)
        self.notes.append(f"task={task.id} slot={task.name} from=ready to=running why={reason}")

    def stop(self, task: Task, cause: Text, *, remove: bool = False) -> None:
        """Stop a task; see `as_stopped`."""
        if (stopped := as_stopped(task, cause, remove=remove)) != task:
            self.updated[task.id] = stopped

    def mark_lost(self, task: Task, now_ns: int, reason: str, *, is_paced: bool = False) -> None:
        """Mark a task as lost. It remains desired, since it may still be running."""
        self.updated[task.id] = replace(task, lost_at_ns=now_ns, is_paced=is_paced)
        self.notes.append(f"task={task.id} slot={task.name} to=lost why={reason}")

    def set_stop_check(self, task: Task, request: StopCheckRequest | None) -> None:
        """Request a task's safe-to-stop check, or withdraw the request."""
        self.updated[task.id] = replace(task, stop_check=request)
        state = "unchecked" if request is None else "checking"
        self.notes.append(f"task={task.id} slot={task.name} to={state} why=safe-to-stop check")

    def mark_steady(self, task: Task) -> None:
        """Record that a task has been healthy for long enough to end a restart loop."""
        self.updated[task.id] = replace(task, steady_after_ns=0)
        self.notes.append(f"task={task.id} slot={task.name} to=steady restarts={task.attempt}")

    @property
    def size(self) -> int:
        """The number of rows to write, with large rows counting as several."""
        created = len(self.created)
        return created + sum(map(task_weight, self.updated.values())) if self.updated else created


@dataclass
class Plan:
    """The set of decisions made for one service in one pass.

    Decisions that do not fit into one transaction are made again in the next pass.
    """

    decisions: list[Decision] = field(default_factory=list)
    is_settled: bool = False
    """Whether routine task status changes can be ignored once all decisions are written."""
    recheck_at_ns: int | None = None
    """Store time at which to run another pass even if nothing changes."""
    update: UpdateStatus | None = None
    """The service's new update status."""
    job: JobStatus | None = None
    """The service's new job status."""
    one_off: Service | None = None
    """The new row of a one-off run."""
    is_dequeued: bool = False
    """Whether it is now the turn of the service's queued stop, start or restart."""
    budget_wait: str | None = None
    """The service's new `budget_wait`, if it changes."""
    holds: tuple[ServiceHold, ...] | None = None
    """The service's remaining holds, if any has ended."""
    needs_spreading: bool | None = None
    """The service's new `needs_spreading`, if it changes."""
    depends_on_budget: bool = False
    """Whether the plan stops tasks under a budget, and so depends on heartbeats and on other
    services.
    """

    def decide(self) -> Decision:
        """Add an empty decision and return it."""
        self.decisions.append(Decision())
        return self.decisions[-1]

    def recheck(self, at_ns: int) -> None:
        """Request another pass at `at_ns` or earlier."""
        self.recheck_at_ns = at_ns if self.recheck_at_ns is None else min(at_ns, self.recheck_at_ns)

    def first(self, limit: int) -> Iterator[Decision]:
        """Yield decisions in order until they total `limit` rows. The first is always included."""
        remaining = limit
        for decision in self.decisions:
            size = decision.size
            if size > remaining and remaining < limit:
                return
            remaining -= size
            yield decision

    @property
    def created(self) -> list[Task]:
        """All new tasks."""
        return [task for decision in self.decisions for task in decision.created]

    @property
    def updated(self) -> dict[str, Task]:
        """All changed tasks, by ID."""
        return {k: task for decision in self.decisions for k, task in decision.updated.items()}

    @property
    def has_failed(self) -> bool:
        """Whether this pass fails the service's update."""
        return self.update is not None and self.update.state is UpdateState.PAUSED

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to write."""
        has_decided = any(decision.created or decision.updated for decision in self.decisions)
        is_unchanged = self.update is None and self.job is None and self.needs_spreading is None
        is_unchanged = is_unchanged and self.budget_wait is None and self.holds is None
        return not has_decided and is_unchanged and self.one_off is None and not self.is_dequeued
