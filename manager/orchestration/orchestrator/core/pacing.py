"""Paces the replacement of tasks after a mass loss; see `skep.domain.mass_loss`.

The dispatcher flags the lost nodes. The orchestrator then marks their tasks as paced instead of
replacing them (`defer_replacement`). Each round of the pacer releases some of these tasks, and
finally clears the flags (`plan_round`). All state is in the rows, so a new leader continues.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from skep.domain import mass_loss
from skep.domain.base import NodeId, ServiceId, replace
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.orchestrator.core.plan import Plan
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot


def defer_replacement(snapshot: Snapshot, task: Task, reason: str, plan: Plan) -> bool:
    """Return whether a lost task must wait for its replacement, and mark it if necessary.

    Waiting is useful only if the task may keep running and its replacement would run elsewhere. It
    is therefore not for tasks that are still starting, are fenced, or have node-local data.
    """
    node = snapshot.nodes.get(task.node_id or NodeId(""))
    if node is None or not node.paces_replacements:
        return False
    if task.lost_at_ns is not None:
        return task.is_paced
    is_running = task.status.state is TaskState.RUNNING
    members = [(snapshot, task), *snapshot.list_dependents(task)]
    is_fenced = any(member.is_exclusive(row) for member, row in members if row.is_wanted)
    if not is_running or is_fenced or snapshot.is_pinned(task):
        return False
    plan.decide().mark_lost(task, snapshot.now_ns, f"{reason}, paced", is_paced=True)
    return True


@dataclass(frozen=True)
class _Candidate:
    """A paced task that may be released."""

    task: Task
    covered: float
    """The fraction of its service's tasks that do not wait, or that are released before it."""
    share: float
    """Its part of this round's quota, such that it is released by its deadline."""


def plan_round(view: View, now_ns: int) -> list[Node | Task]:
    """Return the rows to release in one round: nodes that are no longer paced, and tasks."""
    nodes = list(view.all(Node))
    flagged = [node for node in nodes if node.is_mass_lost]
    # A node that has just returned is still reporting its tasks, and others are likely to follow.
    settled = [n for n in flagged if now_ns - n.state_changed_at_ns >= mass_loss.ROUND_NS]
    if len(settled) == len(flagged) and not mass_loss.is_mass_loss(nodes, now_ns):
        return [*flagged]
    returned = [node for node in settled if node.state is not NodeState.DOWN]
    ages_ns = {n.id: now_ns - n.state_changed_at_ns for n in flagged if n.state is NodeState.DOWN}
    waiting: dict[ServiceId, list[Task]] = {}
    for node_id in ages_ns:
        for task in view.tasks_of_node(node_id):
            if task.awaits_pacing:
                waiting.setdefault(task.service_id, []).append(task)
    if not waiting:
        is_over = all(age_ns >= mass_loss.HOLD_NS for age_ns in ages_ns.values())
        return [node for node in settled if is_over or node.id not in ages_ns]
    targets = [*(node for node in nodes if not node.is_mass_lost), *returned]
    capacity = sum(map(_takes_tasks, targets))
    is_returning = len(ages_ns) + len(returned) < len(flagged)
    candidates = [
        candidate
        for tasks in (waiting.values() if capacity else ())
        for candidate in _list_candidates(view, tasks, ages_ns)
        # While nodes are returning, the others are given until the last round.
        if not (is_returning and candidate.covered and candidate.share < 1)
    ]
    candidates.sort(key=_priority)
    quota = max(capacity, math.ceil(math.fsum(candidate.share for candidate in candidates)))
    return [*returned, *(candidate.task for candidate in candidates[:quota])]


def _takes_tasks(node: Node) -> bool:
    return node.runs_tasks and node.is_responsive and node.availability is Availability.ACTIVE


def _priority(candidate: _Candidate) -> tuple[float, float, str]:
    return candidate.covered, -candidate.share, candidate.task.id


def _list_candidates(
    view: View, waiting: Sequence[Task], ages_ns: dict[NodeId, int]
) -> Iterator[_Candidate]:
    """Yield the waiting tasks of one service that may be released now."""
    siblings = view.tasks_of_service(waiting[0].service_id)
    left = sum(t.is_wanted and not t.is_terminal and t.lost_at_ns is None for t in siblings)
    for position, task in enumerate(sorted(waiting, key=lambda task: task.slot), start=left):
        age_ns, covered = ages_ns[task.node_id or NodeId("")], position / (left + len(waiting))
        if age_ns >= mass_loss.HOLD_NS:
            limit_ns = mass_loss.ALL_TASKS_WITHIN_NS if position else mass_loss.FIRST_TASK_WITHIN_NS
            rounds = max((limit_ns - age_ns) // mass_loss.ROUND_NS, 0) + 1
            yield _Candidate(task, covered, 1 / rounds)
        elif not position:
            yield _Candidate(task, covered, 0.0)


def release(tx: Transaction, rows: Sequence[Node | Task]) -> None:
    """End the pacing of rows from `plan_round`, except for nodes that have changed state since."""
    for row in rows:
        if isinstance(row, Node):
            node = tx.get(Node, row.id)
            if node is not None and node.state_changed_at_ns == row.state_changed_at_ns:
                tx.update(replace(node, is_mass_lost=False))
        elif (task := tx.get(Task, row.id)) is not None and task.is_paced:
            tx.update(replace(task, is_paced=False))
