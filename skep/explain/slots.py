"""Diagnoses one slot of a service from its current and previous tasks."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from skep.domain.base import NodeId, replace
from skep.domain.ingress import survives_drain
from skep.domain.members import drain_timeout_ns
from skep.domain.options.constraints import is_met, parse_constraint
from skep.domain.rows.listening import Listening
from skep.domain.rows.nodes import (
    Availability,
    Node,
    NodeState,
)
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.problems import Cause, ProblemCode, TaskReason
from skep.domain.rows.states import FAILURES, STARTING, DesiredState, TaskState
from skep.domain.spec.service import RestartCondition, UpdateOrder
from skep.domain.storage import has_writable_storage
from skep.domain.system_memory import DEFAULT_SYSTEM_MEMORY_BYTES, SYSTEM_MEMORY_LABEL
from skep.domain.tasktext import Text
from skep.explain import drains, instances, listening, memory, remedies
from skep.explain.advice import (
    Advice,
    command,
    join,
    logs_command,
    restart_command,
    rollback_command,
)
from skep.explain.checks import describe_replacement, describe_unknown, with_check_error
from skep.explain.conditions import describe_delay, describe_status, omits_exit_code
from skep.explain.encryption import describe_missing_encryption
from skep.explain.mass_loss import PACED, PACED_ADVICE
from skep.explain.outages import describe_outage
from skep.explain.text import format_duration, format_time, pluralize, short_id, times

_NODE_LABELS = "node.labels."

SlotProblem = tuple[str, Advice | str]
"""A description of the problem, and the suggested fix."""


def diagnose_slot(
    history: Sequence[Task], service: Service, nodes: Mapping[NodeId, Node], now_ns: int
) -> SlotProblem | None:
    """Return a slot's problem, or None if it is healthy. `history` has its tasks, oldest first."""
    canary = service.canary
    if canary is None or not canary.phase.keeps_stable:
        return with_check_error(_diagnose_tasks(history, service, nodes, now_ns), history)
    # Each revision is diagnosed as if it were the only one.
    for revision in (canary.stable_revision, canary.revision):
        tasks = [task for task in history if task.revision == revision]
        is_needed = revision == canary.stable_revision or any(task.is_wanted for task in tasks)
        alone = replace(service, task_revision=revision, update=None)
        if tasks and is_needed and (problem := diagnose_slot(tasks, alone, nodes, now_ns)):
            return f"revision {revision}: {problem[0]}", problem[1]
    return None


def _diagnose_tasks(
    history: Sequence[Task], service: Service, nodes: Mapping[NodeId, Node], now_ns: int
) -> SlotProblem | None:
    for index, candidate in enumerate(history, start=1):
        if _is_serving(candidate, service, nodes) and not _awaits_replacement(
            candidate, history[index:]
        ):
            return memory.diagnose_oom(candidate, service, now_ns)
    task = _primary_task(history, service)
    is_latest = task is history[-1]
    history = history[: history.index(task) + 1]
    if task.is_terminal:
        return _diagnose_terminated(history, service, now_ns, is_latest=is_latest)
    if not task.is_wanted:
        return f"{_name_task(task, nodes)} is stopping and will be replaced", ""
    if problem := _diagnose_delay(history, service, nodes, now_ns):
        return problem
    previous = next((old for old in reversed(history[:-1]) if not old.is_terminal), None)
    is_retained = previous is not None and previous.is_wanted and previous.lost_at_ns is None
    if previous is not None and task.desired_state is DesiredState.READY and not is_retained:
        return diagnose_waiting(previous, service, nodes, now_ns)
    state = task.status.state
    if state in (TaskState.NEW, TaskState.PENDING):
        message, advice = _diagnose_pending(task, service, nodes, now_ns)
        if (
            previous is not None
            and previous.lost_at_ns is not None
            and previous.revision == task.revision
        ):
            message += f"; {_name_task(previous, nodes)} is kept if its node reconnects"
        elif previous is not None and is_retained:
            message = (
                f"{_name_task(previous, nodes)} is still running; its replacement is {message}"
            )
            is_start_first = service.spec.update.order is UpdateOrder.START_FIRST
            if is_start_first and {"resources", "free devices"} & set(_failed_filters(task)):
                option = "--update-order stop-first"
                advice += "; or stop the old task first: " + command(
                    f"skep service update {service.name} {option}"
                )
        return message, advice
    if state in STARTING and (task.status.is_healthy or not task.status.is_up):
        retained = previous if is_retained else None
        return _diagnose_starting(history, service, nodes, now_ns, retained)
    return _diagnose_running(task, service, nodes, now_ns) or _diagnose_crash_loop(
        history, service, nodes, now_ns
    )


def _diagnose_delay(
    history: Sequence[Task], service: Service, nodes: Mapping[NodeId, Node], now_ns: int
) -> SlotProblem | None:
    """Diagnose a task that waits for its restart delay or a dependency. Return None otherwise."""
    task = history[-1]
    if task.start_at_ns is not None and task.start_at_ns > now_ns:
        wait = f"back-off: restarting in {format_duration(task.start_at_ns - now_ns)}"
        return _with_failure_count(wait, history, service, now_ns)
    if task.awaited_dependency and task.node_id is not None:
        timeout = format_duration(service.spec.update.healthy_deadline_ns)
        return (
            f"{_name_task(task, nodes)} is {instances.describe_wait(task)}, for at most {timeout} "
            "(x-healthy-deadline)",
            instances.advise_on(task.awaited_dependency),
        )
    return None


def _diagnose_crash_loop(
    history: Sequence[Task], service: Service, nodes: Mapping[NodeId, Node], now_ns: int
) -> SlotProblem | None:
    """Diagnose a running task that is in a crash loop. Return None for other tasks."""
    task = history[-1]
    if not task.steady_after_ns:
        return None
    uptime = format_duration(now_ns - (task.healthy_at_ns or now_ns))
    message = (
        f"restarted {times(task.attempt)}; {_name_task(task, nodes)} has been running for "
        f"{uptime} and is considered stable after {format_duration(task.steady_after_ns)}"
    )
    completed = [old for old in history if old.status.state is TaskState.COMPLETE]
    if completed and not any(old.status.state in FAILURES for old in history):
        message += f"; the previous task exited ({_exit_reason(completed[-1])})"
        return message, (
            "a service's process must keep running; for one-time work, use a job, or set "
            "'restart: on-failure' in the stack file"
        )
    return _with_failure_count(message, history, service, now_ns)


def _is_serving(task: Task, service: Service, nodes: Mapping[NodeId, Node]) -> bool:
    """Return whether a task is available and up to date, and does not need to move."""
    node = nodes.get(task.node_id) if task.node_id else None
    return (
        task.is_wanted
        and task.is_available
        and task.lost_at_ns is None
        and task.revision == service.task_revision
        and not task.steady_after_ns
        and node is not None
        and node.state is not NodeState.DOWN
        and (node.availability is not Availability.DRAIN or survives_drain(service.spec))
    )


def _awaits_replacement(task: Task, later: Sequence[Task]) -> bool:
    """Return whether a task is waiting for one of the slot's `later` tasks to replace it.

    This happens during a restart, or if the task must leave its node and no other node has
    capacity.
    """
    return any(
        candidate.is_wanted
        and candidate.revision == task.revision
        and (
            candidate.desired_state is DesiredState.READY
            or (candidate.status.state is TaskState.PENDING and candidate.status.error)
        )
        for candidate in later
    )


def _primary_task(history: Sequence[Task], service: Service) -> Task:
    """Return the task that best represents the slot, ignoring tasks of a rolled-back update."""
    current = [task for task in history if task.revision == service.task_revision]
    fallback = (current or history)[-1]
    desired = next((task for task in reversed(history) if task.is_wanted), fallback)
    if desired.lost_at_ns is None or not desired.is_wanted:
        return desired
    # An attempt to replace a lost task is more informative than the lost task.
    later = [task for task in history if task.created_at_ns >= desired.lost_at_ns]
    return next((t for t in reversed(later) if t.revision == desired.revision), desired)


def _diagnose_running(
    task: Task, service: Service, nodes: Mapping[NodeId, Node], now_ns: int
) -> SlotProblem | None:
    node = nodes.get(task.node_id) if task.node_id else None
    if task.awaits_pacing:
        return f"{_name_task(task, nodes)} is lost; its {PACED}", PACED_ADVICE
    if node is None or node.state is NodeState.DOWN:
        name = task.node_id if node is None else node.name
        return f"node {name} is down; {_after_loss(task)}", ""
    if not task.status.is_healthy:
        ago = format_duration(now_ns - task.status.since_ns)
        return (
            f"{_name_task(task, nodes)} failed its health check (running for {ago}) and "
            + describe_replacement(task, now_ns),
            "check the logs: " + logs_command(service.name),
        )
    if node.availability is Availability.DRAIN and task.is_active_job_task and node.jobs_end_at_ns:
        deadline = format_time(node.jobs_end_at_ns)
        message = f"node {node.name} is drained; the task may run until {deadline}"
        return message, drains.stop_jobs_advice(node)
    if node.availability is Availability.DRAIN and not survives_drain(service.spec):
        if service.budget_wait:
            rule = "its safe-to-stop check" if task.stop_check else "the disruption budget"
            return f"node {node.name} is drained; the task is kept by {rule}", ""
        message = "moved" if task.pinned_node_id is None else "stopped"
        return f"node {node.name} is drained; the task is being {message}", ""
    if task.status.is_health_unknown:
        return _diagnose_unknown(task, service, nodes)
    if task.status.is_unready:
        since = format_duration(now_ns - (task.ready_changed_at_ns or task.updated_at_ns))
        return _diagnose_unready(f"has not been ready for {since}", task, service, nodes)
    if instances.is_incomplete(task):
        what = f"{_name_task(task, nodes)} is running, but is not ready"
        return f"{what}: {instances.describe_wait(task)}", instances.advise(task)
    is_current = task.revision == service.task_revision or task.run
    return None if is_current else _diagnose_outdated(task, service)


def _diagnose_outdated(task: Task, service: Service) -> SlotProblem:
    update = service.update
    if update is not None and not update.state.is_paused and task.slot in update.failed_slots:
        return (
            f"still on revision {task.revision}: the update failed in this slot",
            "check the logs: " + logs_command(service.name),
        )
    if update is not None and update.state.is_paused:
        return f"still on revision {task.revision}: the update is paused", ""
    return f"still on revision {task.revision}: waiting to be updated", ""


def _diagnose_unknown(task: Task, service: Service, nodes: Mapping[NodeId, Node]) -> SlotProblem:
    """Diagnose a running task for which a check's result has expired."""
    outage = _engine_problem(task, service, nodes)
    traffic = "traffic only if no task is healthy" if task.status.is_ready else "no traffic"
    message = (
        f"the health of {_name_task(task, nodes)} is unknown: "
        f"{outage or describe_unknown(task.status)}; it keeps running, and receives {traffic}"
    )
    if outage or not task.status.check_error:
        return message, ""
    return message, "if the check keeps failing to run: " + restart_command(service.name)


def _diagnose_unready(
    what: str, task: Task, service: Service, nodes: Mapping[NodeId, Node]
) -> SlotProblem:
    """Diagnose a task that fails its readiness check, or has no check and does not listen."""
    output = task.status.message
    has_check = task.status.listening is Listening.UNKNOWN
    advice = (
        "check what its readiness check depends on, and"
        if has_check
        else f"{listening.ADVICE}; see"
    )
    return (
        f"{_name_task(task, nodes)} {what} ({output}); it keeps running but receives no traffic",
        f"{advice} the logs: " + logs_command(service.name),
    )


def _after_loss(task: Task) -> str:
    is_pinned = task.pinned_node_id is not None
    return (
        "the task resumes when the node reconnects" if is_pinned else "the task is being replaced"
    )


def diagnose_waiting(
    previous: Task, service: Service, nodes: Mapping[NodeId, Node], now_ns: int
) -> SlotProblem:
    """Diagnose a replacement task that is waiting for the previous task to stop."""
    node = nodes.get(previous.node_id) if previous.node_id else None
    if previous.lost_at_ns is not None and service.spec.task.is_exclusive:
        return _diagnose_fencing(previous, service, nodes, now_ns)
    if node is not None and node.state is NodeState.DOWN:
        return f"waiting briefly for {_name_task(previous, nodes)}: the node is down", ""
    if node is not None and node.description.disk_problem:
        return f"waiting for {_name_task(previous, nodes)} to stop: the node's disk is full", ""
    if problem := _engine_problem(previous, service, nodes):
        return f"waiting for {_name_task(previous, nodes)} to stop; {problem}", ""
    run = service.spec.task.run
    since = format_duration(now_ns - previous.updated_at_ns)
    return (
        f"waiting for {_name_task(previous, nodes)} to stop: stopping for {since} (drain timeout "
        f"{format_duration(drain_timeout_ns(service.spec))}, then stop grace period "
        f"{format_duration(run.stop_grace_ns)})",
        "if the task ignores its stop signal, lower --stop-grace-period; if its connections are "
        "never idle, lower --drain-timeout",
    )


def _engine_problem(task: Task, service: Service, nodes: Mapping[NodeId, Node]) -> str:
    """Return why the service's engine is unavailable on the task's node, or "" if available."""
    engine, node = service.spec.task.engine, nodes.get(task.node_id) if task.node_id else None
    outage = None if node is None else node.find_outage(engine)
    return "" if outage is None else describe_outage(outage)


def _diagnose_fencing(
    previous: Task, service: Service, nodes: Mapping[NodeId, Node], now_ns: int
) -> SlotProblem:
    """Diagnose a replacement task that is waiting for a lost task to be fenced."""
    since = format_duration(now_ns - (previous.lost_at_ns or now_ns))
    fencing_timeout = format_duration(service.spec.task.stop_after_disconnect_ns or 0)
    grace = format_duration(service.spec.task.run.stop_grace_ns)
    return (
        f"waiting for {_name_task(previous, nodes)} to be fenced, because it must never run "
        f"twice: the node was lost {since} ago and stops the task {fencing_timeout} after losing "
        f"contact with the leader, plus a stop grace period of {grace}",
        "if the node reconnects before then, the task is kept",
    )


def _diagnose_starting(
    history: Sequence[Task],
    service: Service,
    nodes: Mapping[NodeId, Node],
    now_ns: int,
    retained: Task | None,
) -> SlotProblem:
    """Diagnose a task that is preparing or starting. `retained` is the old task, if still
    running.
    """
    task = history[-1]
    if retained is not None and task.status.state is TaskState.READY:
        what = f"{_name_task(task, nodes)} is ready and starts when the update reaches this slot"
        return f"{what}; {_name_task(retained, nodes)} keeps running until then", ""
    since = format_duration(now_ns - (task.status.since_ns or task.updated_at_ns))
    node = nodes.get(task.node_id) if task.node_id else None
    if node is not None and node.state is NodeState.DOWN:
        return f"node {node.name} went down while the task was starting; {_after_loss(task)}", ""
    is_held = task.desired_state is DesiredState.READY and task.status.state is TaskState.READY
    if is_held and has_writable_storage(service.spec, history):
        return (
            f"{_name_task(task, nodes)} has been ready for {since} and is waiting for the service "
            "that previously used its storage to stop",
            "'" + command("skep service ls") + "' lists that service until it has stopped",
        )
    cause = task.status.cause
    may_start = cause is None or cause.code is not ProblemCode.PORT_HELD
    has_health_check = may_start and service.spec.task.run.health is not None
    advice: Advice | str = ""
    if task.status.is_unready:
        what = f"started {since} ago and is not ready yet"
        what, advice = _diagnose_unready(what, task, service, nodes)
    elif task.status.state is TaskState.STARTING and has_health_check:
        what = f"{_name_task(task, nodes)} started {since} ago and is not healthy yet"
        if delay := describe_delay(task.status):
            what += f": {delay}"
    else:
        state, message = task.status.state.value, describe_delay(task.status)
        reason = f": {message}" if message else ""
        what = f"{_name_task(task, nodes)} has been {state} for {since}{reason}"
    # A task that cannot reach its engine reports that itself.
    is_retrying = task.status.reason in (TaskReason.RETRYING, TaskReason.BLOCKED)
    if not is_retrying and (problem := _engine_problem(task, service, nodes)):
        what += f"; {problem}"
    if retained is not None:
        what += f"; {_name_task(retained, nodes)} is still running"
    what, fix = _with_failure_count(what, history, service, now_ns)
    return what, fix or advice


def _diagnose_terminated(
    history: Sequence[Task], service: Service, now_ns: int, *, is_latest: bool
) -> SlotProblem:
    """Diagnose a slot with only terminated tasks, including whether it will be restarted."""
    task = history[-1]
    # A rollback replaces a task that predates the update.
    is_rolling_back = (
        not is_latest and service.update is not None and service.update.state.is_active
    )
    if task.is_wanted or task.revision != service.task_revision or is_rolling_back:
        message = f"exited {_exited_ago(task, now_ns)} ({_exit_reason(task)}) and will be replaced"
        return _with_failure_count(message, history, service, now_ns)
    policy = service.spec.restart
    steps = [remedies.fix_or_logs_advice(service.name, task.status.cause)]
    if not remedies.cannot_start(task.status.cause):
        steps.insert(0, "to run it again: " + restart_command(service.name))
    advice = join(steps)
    if task.status.state is TaskState.COMPLETE:
        message = f"completed {_exited_ago(task, now_ns)} ({_exit_reason(task)})"
    else:
        message = f"failed {_exited_ago(task, now_ns)}: {_exit_reason(task)}"
    if task.is_done:
        return f"{message}; not restarting: it is a one-shot service", advice
    if policy.condition is RestartCondition.NONE:
        return f"{message}; not restarting: the restart condition is none", advice
    if policy.condition is RestartCondition.ON_FAILURE and task.status.state is TaskState.COMPLETE:
        return f"{message}; not restarting: the restart condition is on-failure", advice
    if policy.max_attempts:
        return (
            f"{message}; not restarting: reached the limit of "
            f"{pluralize(policy.max_attempts, 'attempt')}",
            advice,
        )
    return f"{message}; not restarting because of the restart policy", advice


def _with_failure_count(
    message: str, history: Sequence[Task], service: Service, now_ns: int
) -> SlotProblem:
    """Append the slot's failure count for the current revision to `message`, and suggest a fix."""
    revision = history[-1].revision
    failed = [t for t in history if t.status.state in FAILURES and t.revision == revision]
    if not failed:
        return message, ""
    # Old tasks are pruned from the history, but `attempt` counts all of them.
    last = history[-1]
    count = max(len(failed), last.attempt + (1 if last.is_terminal else 0))
    first_at_ns = failed[0].finished_at_ns or failed[0].status.since_ns
    failures = f"failed {times(count)}"
    if len(failed) > 1:
        recent = "" if len(failed) == count else f", the last {len(failed)}"
        failures += f"{recent} within {format_duration(now_ns - first_at_ns)}"
    exit_reason, cause = _exit_reason(failed[-1]), failed[-1].status.cause
    # Detach for jobs, because the command would otherwise wait for a run that can take hours.
    restart = restart_command(service.name, detach=service.spec.mode.is_job)
    retry = "after fixing the cause, retry immediately: " + restart
    steps: list[Advice | str] = [remedies.fix_or_logs_advice(service.name, cause) or retry]
    status = failed[-1].status
    if service.spec.may_complete and status.has_image_check and status.exit_code == 0:
        steps.append(
            "if the service is meant to run once, turn off its image's health check with "
            "'healthcheck: {disable: true}'"
        )
    if remedies.may_have_logs(cause):
        steps += remedies.dns_port_advice(service)
    if service.previous_revision is not None and not _ever_ran(history, revision):
        rollback = f"to roll back to revision {service.previous_revision}"
        steps.append(f"{rollback}: " + rollback_command(service.name))
    # The caller already describes the slot's last task, which may be retrying after the same error.
    is_repeated = last.status.reason is TaskReason.RETRYING and last.status.cause == cause
    if not (last is failed[-1] or is_repeated):
        failures += f", last error: {exit_reason}"
    return f"{message}; {failures}", join(steps)


def _ever_ran(history: Sequence[Task], revision: int) -> bool:
    return any(t.revision == revision and t.healthy_at_ns is not None for t in history)


def _diagnose_pending(
    task: Task, service: Service, nodes: Mapping[NodeId, Node], now_ns: int
) -> SlotProblem:
    since = format_duration(now_ns - (task.status.since_ns or task.created_at_ns))
    reason = (
        task.status.error or describe_status(task.status) or "not processed by the managers yet"
    )
    if task.status.state is TaskState.NEW:
        return f"waiting for address and port allocation for {since}: {reason}", ""
    failed_filters = set(_failed_filters(task))
    if "free devices" in failed_filters:
        failed_filters.discard("devices")
    advice = [
        text for name, text in filter_advice(service, nodes).items() if name in failed_filters
    ]
    if _is_data_unavailable(task.status.cause, nodes):
        origin = task.as_origin().service_name
        recover = command(f"skep volume recover {origin}", "recover-service", origin)
        advice.append("to see the choices for all of its volumes: " + recover)
    return f"pending for {since}: {reason}", join(advice)


def _is_data_unavailable(cause: Cause | None, nodes: Mapping[NodeId, Node]) -> bool:
    """Return whether a pending task's data is lost, or on a node that is down."""
    if cause is None:
        return False
    holders = (nodes.get(node_id) for node_id in cause.data_node_ids)
    return cause.is_data_lost or any(node and node.state is NodeState.DOWN for node in holders)


def _failed_filters(task: Task) -> Collection[str]:
    """Return the names of the scheduler filters that rejected the task."""
    cause = task.status.cause
    return dict(cause.details) if cause and cause.code is ProblemCode.NO_NODE else ()


def _encryption_advice(nodes: Collection[Node]) -> Advice | str:
    return describe_missing_encryption(nodes) or (
        "on nodes without kernel WireGuard support, install wireguard-go and run systemctl restart "
        "skep-netproxy; to see what a node is missing: "
    ) + command("skep node inspect NODE --pretty")


def filter_advice(service: Service, nodes: Mapping[NodeId, Node]) -> dict[str, Advice | str]:
    """Return the suggested fix for each scheduler filter."""
    task = service.spec.task
    reserved = []
    if task.reservations.cpu_nano:
        reserved.append(f"{task.reservations.cpu_nano / 1e9:g} CPUs")
    if task.reservations.memory_bytes:
        reserved.append(_size(task.reservations.memory_bytes))
    max_replicas = task.placement.max_replicas_per_node
    platforms = [
        f"{platform.os or 'any'}/{platform.arch or 'any'}" for platform in task.placement.platforms
    ]
    return {
        "ready": "start the nodes that are down, or reactivate drained or paused nodes",
        "resources": (
            f"each task reserves {' and '.join(reserved) or 'nothing'}: lower the reservation, "
            "scale down, or add a node"
        ),
        "system memory": (
            f"nodes reserve {_size(DEFAULT_SYSTEM_MEMORY_BYTES)} for the system by default: lower "
            "the task's reservation, add a node, or change the amount: "
        )
        + command(f"skep node update NODE --label-add {SYSTEM_MEMORY_LABEL}=SIZE"),
        "engine": f"no other node has the '{task.engine}' engine",
        "engine outage": "restore the engine on the nodes that show it as unavailable: "
        + command("skep node ls"),
        "encryption": _encryption_advice(nodes.values()),
        "constraints": _constraint_advice(task.placement.constraints, nodes.values()),
        "affinity": (
            "running tasks do not make way: restart or scale down the other service, add a node, "
            "or set 'required: false' in the rule"
        ),
        "max replicas": f"max replicas per node is {max_replicas}: raise the limit, or add a node",
        "platform": (
            f"the service supports only these platforms: {', '.join(platforms)}"
            if platforms
            else f"the image is built only for {', '.join(task.run.image_architectures)}: add such "
            "a node, or use an image that is built for the other nodes"
        ),
        "devices": "attach the device, or generate its CDI specification; to see a node's devices: "
        + command("skep node inspect NODE --pretty"),
        "free devices": (
            "a device that a task reserves with a count is not shared: scale down, add a device, "
            "or use 'count: all' in the services that can share one"
        ),
        "host port": (
            "a host-mode port is already in use on the other nodes; it allows only one task per "
            "node"
        ),
    }


def _constraint_advice(constraints: Sequence[str], nodes: Iterable[Node]) -> Advice:
    """Suggest how to fix placement constraints, naming any that no eligible node satisfies."""
    usable = [node for node in nodes if node.description.engines]
    parsed = [(text, parse_constraint(text)) for text in constraints]
    unsatisfiable = [
        text for text, constraint in parsed if not any(is_met(constraint, node) for node in usable)
    ]
    if usable and unsatisfiable:
        message = f"no node satisfies {' and '.join(unsatisfiable)}: change the constraints"
    else:
        message = (
            f"change the placement constraints (currently {' and '.join(constraints) or 'none'})"
        )
    line = "skep node update NODE --label-add KEY=VALUE"
    message += ", or label a node: "
    for text, constraint in parsed:
        is_named = text in unsatisfiable or not (usable and unsatisfiable)
        if is_named and constraint.is_equal and constraint.key.startswith(_NODE_LABELS):
            key = constraint.key.removeprefix(_NODE_LABELS)
            return message + command(line, "label", key=key, value=constraint.value)
    return message + command(line)


def _size(size_bytes: int) -> str:
    if size_bytes < 2**30:
        return f"{size_bytes / 2**20:.0f} MiB"
    return f"{size_bytes / 2**30:.1f} GiB"


def _name_task(task: Task, nodes: Mapping[NodeId, Node]) -> str:
    node = nodes.get(task.node_id) if task.node_id else None
    location = f" on {node.name}" if node is not None else ""
    return f"task {short_id(task.id)}{location}"


def last_failure(tasks: Sequence[Task], now_ns: int) -> str:
    """Describe the most recent failure among `tasks` (oldest first), or return "" if none
    failed.
    """
    failed = [task for task in tasks if task.status.state in FAILURES]
    if not failed:
        return ""
    return f"{failed[-1].name} failed {_exited_ago(failed[-1], now_ns)}: {_exit_reason(failed[-1])}"


def _exited_ago(task: Task, now_ns: int) -> str:
    at_ns = task.finished_at_ns or task.status.since_ns or task.updated_at_ns
    return f"{format_duration(now_ns - at_ns)} ago"


def _exit_reason(task: Task) -> Text:
    """Describe why a task terminated."""
    status = task.status
    code = "" if status.exit_code is None else f"exit code {status.exit_code}"
    if not status.error:
        return code or describe_status(status) or status.state.value
    return f"{status.error} ({code})" if omits_exit_code(status) else status.error
