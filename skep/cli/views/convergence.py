"""Describes how far services have converged, and why they failed to."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence

from skep.client import (
    ClientError,
    GivenUp,
    RolledBack,
    Superseded,
    UpdatePaused,
)
from skep.client.convergence import ROLLBACKS, drain_text, lacks_nodes
from skep.domain.base import SECOND_NS
from skep.domain.messages.control import ServiceView
from skep.domain.messages.logs import LogLine
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.problems import Cause, Phase, ProblemCode
from skep.domain.rows.states import FAILURES, TaskState
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.explain import jobs, remedies, state
from skep.explain.text import printable, short_id

# Of a failed task; `skep service logs` has all of them.
LINES_SHOWN = 10
# Of many failed services, the output of the first ones is enough to begin with.
TASKS_SHOWN = 3

Step = tuple[str, str]
"""A command to type next, and what it does."""


def progress_line(view: ServiceView, stable_s: float = 0.0, tasks: Sequence[Task] = ()) -> str:
    """The progress of one service, which is monitored for `stable_s` once it runs. While it
    `is_changing`, its living `tasks` are needed."""
    name, update = view.service.name, view.service.update
    if view.service.job is not None and not view.service.is_removing:
        return printable(jobs.progress_text(view))
    if update is not None and is_changing(view):
        return printable(f"{name}: {_changing(view, update, tasks)}")
    is_watched = view.is_converged and view.running and stable_s
    watched = f", watching {stable_s:g} s (monitor)" if is_watched else ""
    return printable(f"{name} {view.running}/{view.desired}: {_doing(view)}{watched}")


def is_changing(view: ServiceView) -> bool:
    """Whether an update or a rollback is in progress."""
    return view.phase in (Phase.UPDATING, Phase.ROLLING_BACK)


def _doing(view: ServiceView) -> str:
    update, why = view.service.update, "; ".join(state.problems(view))
    problems = f" ({why})" if why else ""
    doing = state.PHASES[view.phase].doing
    if view.phase in (Phase.PAUSED, Phase.ROLLBACK_PAUSED) and update is not None:
        return update.message or doing
    if view.is_converged:
        return f"no node runs it{problems}" if runs_nowhere(view) else doing
    if view.phase is Phase.REMOVING:
        return f"{doing}{problems}"
    if view.running > view.desired:
        return f"stopping {view.running - view.desired}{problems}"
    ended = view.given_up + view.completed
    doing = "waiting for nodes" if lacks_nodes(view) else doing
    return f"{doing}{f', {ended} ended' if ended else ''}{problems}"


def _changing(view: ServiceView, update: UpdateStatus, tasks: Sequence[Task]) -> str:
    up, in_flight, old = _changed(view, tasks)
    failed = f", {len(update.failed_slots)} failed" if update.failed_slots else ""
    moving = f" ({in_flight} in flight)" if in_flight else ""
    is_all = up >= view.desired and not in_flight and not old
    is_watched = is_all or (update.is_unproven and up > 0 and not in_flight)
    monitor_s = update.policy.monitor_ns / SECOND_NS
    watched = f", watching {monitor_s:g} s (monitor)" if is_watched else ""
    # Old tasks are counted as running, since they still serve.
    end = f"{moving}, {view.running}/{view.desired} running{watched}{failed}"
    if update.state is UpdateState.UPDATING:
        return f"updated {up}/{view.desired}{end}"
    back = f"rolled back {up}/{view.desired} to revision {update.base_revision}"
    return f"{back}{end}{f': {update.reason}' if update.reason else ''}"


def _changed(view: ServiceView, tasks: Sequence[Task]) -> tuple[int, int, int]:
    """How many slots run their new task, how many new tasks are starting, and how many old ones are
    left."""
    right = [task for task in tasks if task.revision == view.service.task_revision]
    well = {task.slot for task in right if task.is_wanted and _runs(task)}
    late = {task.slot for task in right if task.is_wanted and not _runs(task)} - well
    return len(well), len(late), len(tasks) - len(right)


def verified(views: Sequence[ServiceView]) -> str:
    """The result for services that have converged."""
    if len(views) == 1:
        (view,) = views
        end = "completed" if view.phase is Phase.COMPLETED else "converged"
        return f"verify: service {view.service.name} {end}"
    counts = ", ".join(f"{v.service.name} {v.running}/{v.desired}" for v in views)
    return f"verify: {len(views)} services converged: {counts}" if views else "no services"


def runs_nowhere(view: ServiceView) -> bool:
    """Whether a global service has converged only because no node suits it."""
    return view.is_converged and not view.desired and lacks_nodes(view)


def warnings(views: Sequence[ServiceView]) -> list[str]:
    """Facts that users should know although services have converged."""
    found = []
    for view in views:
        name = view.service.name
        if runs_nowhere(view):
            found += [f"warning: no node runs {name}: {why}" for why in state.problems(view)]
        elif view.is_converged:
            missing = (problem for problem in view.problems if problem.nodes)
            found += [f"note: {name} is {state.problem_text(problem)}" for problem in missing]
    return [printable(f"skep: {line}") for line in found]


def drain_line(node: Node, tasks: Sequence[Task]) -> str:
    """The tasks that are left on a node that is being drained. `tasks` are all living ones."""
    left = [task for task in tasks if task.node_id == node.id]
    if not left:
        return f"{node.name}: no tasks left"
    what = drain_text(node, tasks, left[:TASKS_SHOWN])
    more = "; ..." if len(left) > TASKS_SHOWN else ""
    head = f"{node.name}: {len(left)} task{'' if len(left) == 1 else 's'} left"
    return printable(f"{head}: {what}{more}")


# --------------------------------------------------------------------------- what went wrong


def failing_task(service: Service, tasks: Iterable[Task], reported: str) -> Task | None:
    """The task that explains a failure: a failed one of the requested revision that `reported`
    names, or the newest, or else one that has not started yet."""
    update = service.update
    asked = service.task_revision
    if update is not None and update.state in ROLLBACKS:
        asked = update.revision
    if service.job is not None and service.job.runs:
        # A stack that is taken back has an earlier spec of its job again.
        asked = service.job.runs[-1].revision
    found = tuple(tasks)
    own = [task for task in found if task.revision == asked] or found
    failed = [t for t in own if t.status.state in FAILURES]
    failed = [task for task in failed if short_id(task.id) in reported] or failed
    placed = [t for t in own if t.is_wanted and t.node_id is not None and not t.is_terminal]
    late = [task for task in placed if not _runs(task)]
    return max(failed or late, key=lambda t: (t.status.since_ns, t.created_ns, t.id), default=None)


def _runs(task: Task) -> bool:
    return task.status.state is TaskState.RUNNING and task.status.is_healthy


def evidence(
    task: Task, lines: Sequence[LogLine], nodes: Mapping[str, str], reported: str, problem: str = ""
) -> list[str]:
    """Why a task failed, unless that was `reported` already, and its last output, or the `problem`
    with reading it."""
    where = f" on {nodes.get(task.node_id, task.node_id)}" if task.node_id is not None else ""
    found = []
    error = task.status.error or task.status.message
    if error and error not in reported:
        found.append(printable(f"{task.name}{where}: {error}"))
    if lines:
        found.append(f"last output of {task.name} (task {short_id(task.id)}){where}:")
        found += [
            "    " + printable(line.text.decode(errors="backslashreplace").expandtabs())
            for line in lines
        ]
    elif problem:
        found.append(printable(f"the last output of {task.name}{where} can't be read: {problem}"))
    return found


def next_steps(
    error: ClientError, view: ServiceView, *, restart: bool = True, rollback: bool = True
) -> list[Step]:
    """Commands that help with an error, the likeliest first; no logs where there are none."""
    causes = remedies.causes(view)
    has_output = all(map(remedies.has_output, causes))
    steps = _next_steps(
        error, view.service, has_output=has_output, restart=restart, rollback=rollback
    )
    mend = _mend(view.service, causes)
    return [mend, *steps] if mend is not None else steps


def _mend(service: Service, causes: Sequence[Cause]) -> Step | None:
    """The change that a spec needs to run, if its problems say that."""
    change, task = f"skep service update {service.name}", service.spec.task
    if (remedy := remedies.remedy(causes)) is not None:
        return f"{change} {remedy.flags}", remedy.effect
    unplaced = [each.facts for each in causes if each.code is ProblemCode.NO_NODE]
    refusals = {name for facts in unplaced for name, _ in facts}
    if "constraints" in refusals:
        if len(task.placement.constraints) != 1:
            return None  # 'service why' knows which one no node meets.
        constraint = shlex.quote(task.placement.constraints[0])
        return f"{change} --constraint-rm {constraint}", "lets it run on other nodes, too"
    if "resources" in refusals:
        return f"{change} --reserve-cpu CPUS --reserve-memory SIZE", "reserves less for each task"
    if "ready" in refusals:
        return "skep node ls", "shows which nodes are down, drained or paused"
    return None


def _next_steps(
    error: ClientError, service: Service, *, has_output: bool, restart: bool, rollback: bool
) -> list[Step]:
    name = service.name
    why = (f"skep service why {name}", "explains it, slot by slot")
    logs = [(f"skep service logs {name}", "shows what its tasks have written")] * has_output
    update = service.update
    if isinstance(error, RolledBack) and update is not None:
        steps = [(f"skep service diff {name} {update.revision}", "shows what was changed back")]
        if update.state is UpdateState.ROLLBACK_PAUSED:
            steps.insert(0, (f"skep service update {name}", "goes on with the rollback"))
        return [*steps, *logs, why]
    if isinstance(error, UpdatePaused) and update is not None:
        resume = (f"skep service update {name}", "resumes it")
        back = (f"skep service rollback {name}", "goes back to what ran before")
        return [*[back] * rollback, resume, *logs, why]
    if isinstance(error, GivenUp):
        return [*logs, why, *[(f"skep service restart {name}", "tries again")] * restart]
    if isinstance(error, Superseded):
        return [(f"skep service history {name}", "lists the specs it has had")]
    return [why, (f"skep service ps {name}", "lists its tasks"), *logs]
