"""Explains why one slot of a service isn't as specified, by its current and earlier tasks."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from skep.domain import wire_text
from skep.domain.base import NodeId
from skep.domain.options.constraints import is_met, parse_constraint
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.problems import ProblemCode
from skep.domain.rows.states import FAILURES, STARTING, DesiredState, TaskState
from skep.domain.spec.service import RestartCondition, UpdateOrder
from skep.domain.storage import has_writable_storage
from skep.explain import drains, memory, remedies
from skep.explain.advice import (
    Advice,
    command,
    join,
    logs_command,
    restart_command,
    rollback_command,
)
from skep.explain.text import clock, counted, short_id, span, times

_NODE_LABELS = "node.labels."

Verdict = tuple[str, Advice | str]
"""The problem, and what to do about it."""


def verdict(
    history: Sequence[Task], service: Service, nodes: Mapping[NodeId, Node], now_ns: int
) -> Verdict | None:
    """The problem of a slot; None without one. `history` has its tasks, the oldest first."""
    for place, each in enumerate(history, start=1):
        if _serves(each, service, nodes) and not _awaits_successor(each, history[place:]):
            return memory.verdict(each, service, now_ns)
    task = _lead(history, service)
    is_newest = task is history[-1]
    history = history[: history.index(task) + 1]
    if task.is_terminal:
        return _ended(history, service, now_ns, is_newest=is_newest)
    if not task.is_wanted:
        return f"{_task(task, nodes)} is stopping; a new one follows", ""
    if task.start_at_ns is not None and task.start_at_ns > now_ns:
        wait = f"restart delay: the next attempt starts in {span(task.start_at_ns - now_ns)}"
        return _and_failures(wait, history, service, now_ns)
    before = next((old for old in reversed(history[:-1]) if not old.is_terminal), None)
    is_kept = before is not None and before.is_wanted and before.lost_ns is None
    if before is not None and task.desired_state is DesiredState.READY and not is_kept:
        return waits(before, service, nodes, now_ns)
    state = task.status.state
    if state in (TaskState.NEW, TaskState.PENDING):
        what, advice = _unplaced(task, service, nodes, now_ns)
        if before is not None and before.lost_ns is not None and before.revision == task.revision:
            what += f"; {_task(before, nodes)} is kept if its node, which was lost, comes back"
        elif before is not None and is_kept:
            what = f"{_task(before, nodes)} continues meanwhile; its replacement {what}"
            is_start_first = service.spec.update.order is UpdateOrder.START_FIRST
            if is_start_first and "resources" in _refusals(task):
                option = "--update-order stop-first"
                advice += "; or stop the old task first: " + command(
                    f"skep service update {service.name} {option}"
                )
        return what, advice
    if state in STARTING:
        kept = before if is_kept else None
        return _starting(history, service, nodes, now_ns, kept)
    return _running(task, service, nodes, now_ns) or _looping(history, service, nodes, now_ns)


def _looping(
    history: Sequence[Task], service: Service, nodes: Mapping[NodeId, Node], now_ns: int
) -> Verdict | None:
    """A task that runs, though those before it have ended again and again; None for others."""
    task = history[-1]
    if not task.steady_after_ns:
        return None
    runs = span(now_ns - (task.healthy_ns or now_ns))
    what = (
        f"restarted {times(task.attempt)}; {_task(task, nodes)} has been running for {runs}, and "
        f"counts as steady after {span(task.steady_after_ns)}"
    )
    ended = [old for old in history if old.status.state is TaskState.COMPLETE]
    if ended and not any(old.status.state in FAILURES for old in history):
        what += f"; the last one ended by itself ({_end(ended[-1])})"
        return what, "a service's program must not end; if it does its work once, it is a job"
    return _and_failures(what, history, service, now_ns)


def _serves(task: Task, service: Service, nodes: Mapping[NodeId, Node]) -> bool:
    """Whether a task runs as the spec says, on a node where it can stay."""
    node = nodes.get(task.node_id) if task.node_id else None
    return (
        task.is_wanted
        and task.status.state is TaskState.RUNNING
        and task.status.is_healthy
        and task.lost_ns is None
        and task.revision == service.task_revision
        and not task.steady_after_ns
        and node is not None
        and node.state is not NodeState.DOWN
        and node.availability is not Availability.DRAIN
    )


def _awaits_successor(task: Task, later: Sequence[Task]) -> bool:
    """Whether a task waits for its successor among the `later` tasks of its slot: it is being
    restarted, or it must leave its node and no other one has room."""
    return any(
        other.is_wanted
        and other.revision == task.revision
        and (
            other.desired_state is DesiredState.READY
            or (other.status.state is TaskState.PENDING and other.status.error)
        )
        for other in later
    )


def _lead(history: Sequence[Task], service: Service) -> Task:
    """The task that explains the slot, which is none of an update that was rolled back."""
    right = [task for task in history if task.revision == service.task_revision]
    fallback = (right or history)[-1]
    wanted = next((task for task in reversed(history) if task.is_wanted), fallback)
    if wanted.lost_ns is None or not wanted.is_wanted:
        return wanted
    # An attempt to replace a lost task says more than the lost one.
    since = [task for task in history if task.created_ns >= wanted.lost_ns]
    return next((t for t in reversed(since) if t.revision == wanted.revision), wanted)


def _running(
    task: Task, service: Service, nodes: Mapping[NodeId, Node], now_ns: int
) -> Verdict | None:
    node = nodes.get(task.node_id) if task.node_id else None
    if node is None or node.state is NodeState.DOWN:
        name = task.node_id if node is None else node.name
        return f"its node {name} is down; {_after_loss(task)}", ""
    if not task.status.is_healthy:
        ago = span(now_ns - task.status.since_ns)
        return (
            f"{_task(task, nodes)} is unhealthy: its health check fails (it runs for {ago}); it is "
            "being replaced",
            "its output: " + logs_command(service.name),
        )
    if node.availability is Availability.DRAIN and task.is_at_work and node.jobs_end_ns:
        what = f"its node {node.name} is drained; it may end there until {clock(node.jobs_end_ns)}"
        return what, drains.end_jobs(node)
    if node.availability is Availability.DRAIN:
        what = "moved" if task.pinned_node_id is None else "stopped"
        return f"its node {node.name} is drained; it is being {what}", ""
    if task.revision == service.task_revision or task.run:
        return None
    update = service.update
    if update is not None and not update.state.is_paused and task.slot in update.failed_slots:
        return (
            f"runs the spec of revision {task.revision}: the update failed in this slot",
            "its output: " + logs_command(service.name),
        )
    if update is not None and update.state.is_paused:
        return f"runs the spec of revision {task.revision}; the update is paused", ""
    return f"runs the spec of revision {task.revision}; it is updated later", ""


def _after_loss(task: Task) -> str:
    is_bound = task.pinned_node_id is not None
    return "it continues when the node returns" if is_bound else "it is being replaced"


def waits(before: Task, service: Service, nodes: Mapping[NodeId, Node], now_ns: int) -> Verdict:
    """A replacement that waits until its predecessor has stopped."""
    node = nodes.get(before.node_id) if before.node_id else None
    if before.lost_ns is not None and service.spec.task.is_exclusive:
        return _waits_for_certainty(before, service, nodes, now_ns)
    if node is not None and node.state is NodeState.DOWN:
        return f"waits a while for {_task(before, nodes)}, whose node is down", ""
    if node is not None and node.description.disk_problem:
        return f"waits until {_task(before, nodes)} has stopped, whose node has a full disk", ""
    if problem := _engine_problem(before, service, nodes):
        return f"waits until {_task(before, nodes)} has stopped; {problem}", ""
    run = service.spec.task.run
    since = span(now_ns - before.updated_ns)
    return (
        f"waits until {_task(before, nodes)} has stopped: it has been stopping for {since}; open "
        f"requests have up to {span(run.drain_ns)}, then it has {span(run.stop_grace_ns)} to exit",
        "if it ignores its stop signal, a shorter --stop-grace-period helps; if clients never "
        "pause, a shorter --drain-timeout does",
    )


def _engine_problem(task: Task, service: Service, nodes: Mapping[NodeId, Node]) -> str:
    """Why the task's node offers its engine no more; "" if it does."""
    engine, node = service.spec.task.engine, nodes.get(task.node_id) if task.node_id else None
    if node is None or engine in node.description.engines:
        return ""
    return dict(node.description.notes).get(engine, "")


def _waits_for_certainty(
    before: Task, service: Service, nodes: Mapping[NodeId, Node], now_ns: int
) -> Verdict:
    """A replacement that must not start before a lost task has certainly ended."""
    since = span(now_ns - (before.lost_ns or now_ns))
    silence = span(service.spec.task.stop_after_disconnect_ns or 0)
    grace = span(service.spec.task.run.stop_grace_ns)
    return (
        f"waits until {_task(before, nodes)} has certainly ended, since it must never run twice: "
        f"its node was lost {since} ago, and stops it {silence} after losing the leader, with "
        f"{grace} of stop grace",
        "if that node comes back before, the task is kept",
    )


def _starting(
    history: Sequence[Task],
    service: Service,
    nodes: Mapping[NodeId, Node],
    now_ns: int,
    kept: Task | None,
) -> Verdict:
    """A task that gets ready or starts. An earlier one may be `kept` until it has."""
    task = history[-1]
    if kept is not None and task.status.state is TaskState.READY:
        what = f"{_task(task, nodes)} is ready, and starts when the update reaches this slot"
        return f"{what}; {_task(kept, nodes)} continues until then", ""
    since = span(now_ns - (task.status.since_ns or task.updated_ns))
    node = nodes.get(task.node_id) if task.node_id else None
    if node is not None and node.state is NodeState.DOWN:
        return f"its node {node.name} went down while it was to start; {_after_loss(task)}", ""
    is_held = task.desired_state is DesiredState.READY and task.status.state is TaskState.READY
    if is_held and has_writable_storage(service.spec, history):
        return (
            f"{_task(task, nodes)} has been ready for {since}, and starts when the service that "
            "had its storage before has stopped",
            "'" + command("skep service ls") + "' lists that service until then",
        )
    cause = task.status.cause
    may_start = cause is None or cause.code is not ProblemCode.PORT_HELD
    is_tested = may_start and service.spec.task.run.health is not None
    if task.status.state is TaskState.STARTING and is_tested:
        what = f"{_task(task, nodes)} was started {since} ago, and is not healthy yet"
        if task.status.message not in ("", TaskState.STARTING.value):
            what += f": {task.status.message}"
    else:
        state, message = task.status.state.value, task.status.message
        reason = f": {message}" if message not in ("", state) else ""
        what = f"{_task(task, nodes)} has been {state} for {since}{reason}"
    if (problem := _engine_problem(task, service, nodes)) and problem not in what:
        what += f"; {problem}"
    if kept is not None:
        what += f"; {_task(kept, nodes)} continues meanwhile"
    return _and_failures(what, history, service, now_ns)


def _ended(history: Sequence[Task], service: Service, now_ns: int, *, is_newest: bool) -> Verdict:
    """A slot without a living task: a new one follows, or the restart policy allows no more."""
    task = history[-1]
    # The rollback of an update replaces a task from before it.
    is_back = not is_newest and service.update is not None and service.update.state.is_active
    if task.is_wanted or task.revision != service.task_revision or is_back:
        what = f"ended {_when(task, now_ns)} ({_end(task)}); a new task follows"
        return _and_failures(what, history, service, now_ns)
    policy = service.spec.restart
    steps = [remedies.look(service.name, task.status.cause)]
    if not remedies.never_began(task.status.cause):
        steps.insert(0, "to run it once more: " + restart_command(service.name))
    again = join(steps)
    if task.status.state is TaskState.COMPLETE:
        what = f"done: it ended {_when(task, now_ns)} ({_end(task)})"
    else:
        what = f"given up {_when(task, now_ns)}: {_end(task)}"
    if policy.condition is RestartCondition.NONE:
        return f"{what}; its restart condition is none", again
    if policy.condition is RestartCondition.ON_FAILURE and task.status.state is TaskState.COMPLETE:
        return f"{what}; its restart condition is on-failure", again
    if policy.max_attempts:
        return f"{what}; its restart policy allows {counted(policy.max_attempts, 'attempt')}", again
    return f"{what}; its restart policy tries no more", again


def _and_failures(what: str, history: Sequence[Task], service: Service, now_ns: int) -> Verdict:
    """The problem, followed by how often the slot has failed with the current spec."""
    revision = history[-1].revision
    failed = [t for t in history if t.status.state in FAILURES and t.revision == revision]
    if not failed:
        return what, ""
    # Old tasks are removed from the history, but `attempt` counts all of them.
    last = history[-1]
    count = max(len(failed), last.attempt + (1 if last.is_terminal else 0))
    first_ns = failed[0].ended_ns or failed[0].status.since_ns
    often = f"failed {times(count)}"
    if len(failed) > 1:
        shown = "" if len(failed) == count else f", the last {len(failed)}"
        often += f"{shown} within {span(now_ns - first_ns)}"
    end, cause = _end(failed[-1]), failed[-1].status.cause
    # A job may take hours, and the command would wait for its end.
    restart = restart_command(service.name, detach=service.spec.mode.is_job)
    again = "after correcting that, to retry at once: " + restart
    steps: list[Advice | str] = [remedies.look(service.name, cause) or again]
    if remedies.has_output(cause):
        steps += remedies.name_server(service)
    if service.previous_revision is not None and not _ever_ran(history, revision):
        back = f"back to revision {service.previous_revision}"
        steps.append(f"{back}: " + rollback_command(service.name))
    if wire_text.without_attempts(end) not in what:
        often += f", last: {end}"
    return f"{what}; {often}", join(steps)


def _ever_ran(history: Sequence[Task], revision: int) -> bool:
    return any(t.revision == revision and t.healthy_ns is not None for t in history)


def _unplaced(task: Task, service: Service, nodes: Mapping[NodeId, Node], now_ns: int) -> Verdict:
    since = span(now_ns - (task.status.since_ns or task.created_ns))
    reason = task.status.error or task.status.message or "the managers haven't processed it yet"
    if task.status.state is TaskState.NEW:
        return f"waits for addresses and ports for {since}: {reason}", ""
    refusals = _refusals(task)
    advice = [words for name, words in _advice(service, nodes).items() if name in refusals]
    whose = "a" if task.pinned_node_id is None else "its"
    return f"waits for {whose} node for {since}: {reason}", join(advice)


def _refusals(task: Task) -> Collection[str]:
    """The scheduler's filters that refuse the task."""
    cause = task.status.cause
    return dict(cause.facts) if cause and cause.code is ProblemCode.NO_NODE else ()


def _advice(service: Service, nodes: Mapping[NodeId, Node]) -> dict[str, Advice | str]:
    """Advice against each filter of the scheduler."""
    task = service.spec.task
    reserved = []
    if task.reservations.cpu_nano:
        reserved.append(f"{task.reservations.cpu_nano / 1e9:g} CPUs")
    if task.reservations.memory_bytes:
        reserved.append(_size(task.reservations.memory_bytes))
    most = task.placement.max_replicas_per_node
    platforms = [f"{each.os or 'any'}/{each.arch or 'any'}" for each in task.placement.platforms]
    return {
        "ready": "start nodes that are down, or make drained and paused ones active",
        "resources": f"each task reserves {' and '.join(reserved) or 'nothing'}: reserve less, "
        "scale down, or add a node",
        "engine": f"no other node has the engine '{task.engine}'",
        "encryption": "install wireguard-go where the kernel has no WireGuard; each node says what "
        "it lacks: " + command("skep node inspect NODE --pretty"),
        "constraints": _unmet(task.placement.constraints, nodes.values()),
        "max replicas": f"at most {most} may run on one node: allow more, or add a node",
        "platform": f"its platforms: {', '.join(platforms)}",
        "host port": "a port in mode host is taken on the others: one task per node is all it "
        "allows",
    }


def _unmet(constraints: Sequence[str], nodes: Iterable[Node]) -> Advice:
    """Advice about constraints, by name about those that no node with an engine meets."""
    able = [node for node in nodes if node.description.engines]
    parsed = [(text, parse_constraint(text)) for text in constraints]
    impossible = [text for text, each in parsed if not any(is_met(each, node) for node in able)]
    if able and impossible:
        what = f"no node meets {' and '.join(impossible)}: change the constraints"
    else:
        what = f"its constraints are {' and '.join(constraints) or 'none'}: change them"
    line = "skep node update NODE --label-add KEY=VALUE"
    what += ", or a node's labels: "
    for text, constraint in parsed:
        is_named = text in impossible or not (able and impossible)
        if is_named and constraint.is_equal and constraint.key.startswith(_NODE_LABELS):
            key = constraint.key.removeprefix(_NODE_LABELS)
            return what + command(line, "label", key=key, value=constraint.value)
    return what + command(line)


def _size(size_bytes: int) -> str:
    if size_bytes < 2**30:
        return f"{size_bytes / 2**20:.0f} MiB"
    return f"{size_bytes / 2**30:.1f} GiB"


def _task(task: Task, nodes: Mapping[NodeId, Node]) -> str:
    node = nodes.get(task.node_id) if task.node_id else None
    where = f" on {node.name}" if node is not None else ""
    return f"task {short_id(task.id)}{where}"


def last_failure(tasks: Sequence[Task], now_ns: int) -> str:
    """Which of these tasks, the oldest first, failed last, when and why; "" if none did."""
    failed = [task for task in tasks if task.status.state in FAILURES]
    if not failed:
        return ""
    return f"{failed[-1].name} failed {_when(failed[-1], now_ns)}: {_end(failed[-1])}"


def _when(task: Task, now_ns: int) -> str:
    at_ns = task.ended_ns or task.status.since_ns or task.updated_ns
    return f"{span(now_ns - at_ns)} ago"


def _end(task: Task) -> str:
    """How a task ended."""
    status = task.status
    code = "" if status.exit_code is None else f"exit code {status.exit_code}"
    if not status.error:
        return code or status.message or status.state.value
    is_told = status.exit_code is None or wire_text.mentions_exit_code(
        status.error, status.exit_code
    )
    return status.error if is_told else f"{status.error} ({code})"
