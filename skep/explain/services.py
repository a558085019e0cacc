"""Diagnoses why a service has not converged, for `skep why`.

The findings cover failing slots, the update, published ports, and the affected nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import msgspec

from skep.domain.base import NodeId, lookup
from skep.domain.ingress import survives_drain
from skep.domain.members import find_leader
from skep.domain.messages.control import ServiceView
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Revision, Service, Task
from skep.domain.rows.outages import AGENT, NETPROXY, NodeOutage
from skep.domain.rows.problems import Phase, ProblemCode
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.spec.service import FailureAction, ServiceMode, UpdateOrder
from skep.explain import (
    canary,
    failing_requests,
    instances,
    listening,
    oneshots,
    outages,
    remedies,
    sleep,
    slots,
    state,
)
from skep.explain.advice import (
    Action,
    Advice,
    as_advice,
    command,
    join,
    logs_command,
    rollback_command,
)
from skep.explain.autoscale import describe_history
from skep.explain.checks import describe_budget_wait
from skep.explain.images import list_cache_warnings
from skep.explain.node_removal import advise_removal
from skep.explain.recovery import AHEAD_ADVICE
from skep.explain.text import format_duration, join_names, pluralize

# Additional findings are rarely read and usually repeat earlier findings.
FINDINGS_LIMIT = 12


@dataclass(frozen=True)
class Observation:
    """A `Finding` with unrendered advice."""

    subject: str
    message: str
    advice: Advice | str = ""


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """A problem or a contributing condition."""

    subject: str
    """The subject, such as a slot, a node, or "update"."""
    message: str
    """Description of the problem."""
    advice: str = ""
    """The suggested fix, if any."""
    actions: tuple[Action, ...] = ()
    """The commands in `advice` that have an equivalent in the web UI."""


class Diagnosis(msgspec.Struct, frozen=True, kw_only=True):
    """The diagnosis of one service. `is_healthy` means that it has converged and has no
    problems.
    """

    service: str
    is_healthy: bool
    summary: str
    findings: tuple[Finding, ...] = ()
    autoscaling: tuple[str, ...] = ()
    """For an autoscaled service, its range and targets, and then its decisions, latest first."""


@dataclass(frozen=True)
class DiagnosisInput:
    """The objects needed to diagnose a service."""

    view: ServiceView
    tasks: Sequence[Task]
    nodes: Sequence[Node]
    revisions: Sequence[Revision] = ()
    extra_findings: Sequence[Observation] = ()
    """Findings that were derived from other data, such as metrics."""
    now_ns: int = 0
    """The wall-clock time at which the objects were read."""
    cli_flags: str = ""
    """Flags to append to suggested commands, such as " --context test"."""
    name: str = field(init=False)
    nodes_by_id: dict[NodeId, Node] = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "name", self.view.service.name)
        object.__setattr__(self, "nodes_by_id", {node.id: node for node in self.nodes})

    @property
    def service(self) -> Service:
        """The service being diagnosed."""
        return self.view.service

    def tasks_by_age(self) -> list[Task]:
        """Return the service's tasks, oldest first."""
        return sorted(self.tasks, key=lambda task: (task.created_at_ns, task.version, task.id))


def explain(inputs: DiagnosisInput) -> Diagnosis:
    """Diagnose a service that is not a job, or any service that is being removed."""
    service = inputs.service
    if service.is_removing:
        return _diagnose_removal(inputs)
    findings = [
        *_data_findings(inputs),
        *_hold_findings(inputs),
        *_budget_findings(inputs),
        *_owner_findings(inputs),
        *(of_slots := _slot_findings(inputs)),
        *_update_findings(inputs),
        *_autoscale_problems(inputs),
        *_port_findings(inputs),
        *_node_findings(inputs),
        *inputs.extra_findings,
    ]
    has_no_nodes = service.spec.mode is ServiceMode.GLOBAL and not inputs.view.desired
    if not findings and (has_no_nodes or not inputs.view.is_converged):
        findings = [
            Observation(subject="service", message=what) for what in state.problems(inputs.view)
        ]
    findings += [*_route_findings(inputs), *path_findings(inputs.view), *_sleep_findings(inputs)]
    findings += (Observation("placement", text) for text in inputs.view.affinity_problems)
    if unused := listening.describe_unused_ports(inputs.view):
        findings.append(Observation(subject="ports", message=unused, advice=listening.ADVICE))
    if repeats := oneshots.describe_repeats(inputs.view):
        findings.append(Observation(subject="restart", message=repeats, advice=oneshots.ADVICE))
    # A one-shot service that has completed is explained, but is not a problem.
    is_done = inputs.view.phase is Phase.COMPLETED and service.spec.may_complete
    is_healthy = inputs.view.is_converged and (not findings or (is_done and findings == of_slots))
    summary = _summary(inputs, is_healthy=is_healthy)
    if (leader := find_leader(inputs.tasks)) is not None:
        summary += f"; {leader.name} is the leader"
    if verdict := canary.describe_verdict(service):
        summary += f"; {verdict}"
    if is_healthy and (last := slots.last_failure(inputs.tasks_by_age(), inputs.now_ns)):
        summary += f"; {last}"
    warnings = (*_disk_warnings(inputs), *_image_warnings(inputs.view))
    return Diagnosis(
        service=inputs.name,
        is_healthy=is_healthy,
        summary=summary,
        findings=render_findings((*findings, *warnings), inputs.cli_flags),
        autoscaling=describe_history(service, inputs.now_ns),
    )


def _owner_findings(inputs: DiagnosisInput) -> list[Observation]:
    return [
        Observation(
            subject=join_names(problem.slots),
            message=str(problem.text),
            advice=instances.advise_on(lookup(problem.cause.details, "owner") or ""),
        )
        for problem in inputs.view.problems
        if problem.cause.code is ProblemCode.OWNER and problem.is_unready
    ]


def _route_findings(inputs: DiagnosisInput) -> list[Observation]:
    return [
        Observation(
            subject=failing_requests.name_host(route),
            message=failing_requests.describe(route, inputs.now_ns),
            advice=failing_requests.advise(inputs.service, route),
        )
        for route in inputs.service.failing_routes
    ]


def render_findings(observations: Iterable[Observation], cli_flags: str) -> tuple[Finding, ...]:
    """Convert observations to findings, appending `cli_flags` to each suggested command."""
    findings = []
    for observation in observations:
        advice = as_advice(observation.advice)
        findings.append(
            Finding(
                subject=observation.subject,
                message=observation.message,
                advice=advice.render(cli_flags),
                actions=advice.actions,
            )
        )
    return tuple(findings)


def group_findings(verdicts: Iterable[tuple[str, slots.SlotProblem | None]]) -> list[Observation]:
    """Return one observation for each distinct problem, listing all slots that have it."""
    names: dict[slots.SlotProblem, list[str]] = {}
    for name, verdict in verdicts:
        if verdict is not None:
            names.setdefault(verdict, []).append(name)
    return [
        Observation(subject=join_names(about), message=what, advice=advice)
        for (what, advice), about in names.items()
    ]


def lines(diagnosis: Diagnosis) -> list[str]:
    """Format a diagnosis as a summary line followed by its findings."""
    output = [f"{diagnosis.service}: {diagnosis.summary}"]
    width = max((len(finding.subject) for finding in diagnosis.findings), default=0)
    for finding in diagnosis.findings:
        output.append(f"  {finding.subject.ljust(width)}  {finding.message}")
        if finding.advice:
            output.append(f"  {' ' * width}  -> {finding.advice}")
    if diagnosis.autoscaling:
        policy, *decisions = diagnosis.autoscaling
        output += (f"  autoscaling: {policy}", *(f"    {line}" for line in decisions))
    return output


def _summary(inputs: DiagnosisInput, *, is_healthy: bool) -> str:
    view, service = inputs.view, inputs.service
    text = f"{view.running} of {view.desired} running, revision {service.revision}"
    if view.phase is Phase.COMPLETED:
        text = text.replace(f"{view.running} of {view.desired} running", state.count_text(view))
    elif not view.desired:
        is_global = service.spec.mode is ServiceMode.GLOBAL
        state_text = "no eligible nodes" if is_global else "scaled to 0"
        state_text = "sleeping" if service.is_sleeping else state_text
        text = f"{state_text}, revision {service.revision}"
    if is_healthy:
        update = service.update
        if update is not None and update.finished_at_ns is not None:
            ago = format_duration(inputs.now_ns - update.finished_at_ns)
            if update.state is not UpdateState.ROLLBACK_COMPLETED:
                return f"{text}, updated {ago} ago; converged"
            # A rollback creates a new revision.
            if update.rollback_revision == service.revision:
                rollback = f"rolled back to revision {update.base_revision} {ago} ago"
                return f"{text}, {rollback}; converged"
        return f"{text}; converged"
    if view.is_converged:
        return f"{text}; {'degraded' if view.is_degraded else 'converged, with warnings'}"
    if view.phase is Phase.UPDATING:
        return f"{text}; {'awaiting promotion' if view.is_awaiting_promotion else 'updating'}"
    return f"{text}; not converged"


def _diagnose_removal(inputs: DiagnosisInput) -> Diagnosis:
    remaining = [task for task in inputs.tasks if not task.is_terminal]
    names = sorted({_node_name(inputs, task) for task in remaining if task.node_id})
    message = f"waiting for {pluralize(len(remaining), 'task')} to stop"
    if names:
        message += f" on {', '.join(names)}"
    finding = Observation(
        subject="removal",
        message=message,
        advice="no action needed: the service is removed once its tasks have stopped",
    )
    return Diagnosis(
        service=inputs.name,
        is_healthy=False,
        summary="being removed",
        findings=render_findings([finding], inputs.cli_flags),
    )


# -------------------------------------------------------------------------------- slots


def _slot_findings(inputs: DiagnosisInput) -> list[Observation]:
    """Return findings for failing slots. Slots with the same problem share a finding."""
    histories: dict[int, list[Task]] = {}
    for task in inputs.tasks_by_age():
        if task.desired_state is not DesiredState.REMOVE:
            histories.setdefault(task.slot, []).append(task)
    waits = (item for item in inputs.view.problems if item.cause.code is ProblemCode.OWNER)
    awaiting_owner = {name for problem in waits if problem.is_unready for name in problem.slots}
    findings = group_findings(
        (_slot_name(inputs, history[-1]), _diagnose_slot(inputs, history))
        for _, history in sorted(histories.items())
        if not inputs.service.hold_reason(history[-1].slot)
        if not (inputs.service.is_stopped and history[-1].is_terminal)
        if history[-1].name not in awaiting_owner or history[-1].status.error
    )
    missing = inputs.view.desired - len(histories)
    if missing > 0 and not _owner_findings(inputs):
        findings.append(
            Observation(
                subject="slots",
                message=f"{pluralize(missing, 'task')} not created yet",
                advice="if this persists, check the manager logs",
            )
        )
    if len(findings) > FINDINGS_LIMIT:
        more = len(findings) - FINDINGS_LIMIT
        rest = Observation(
            subject="…",
            message=f"and {more} more",
            advice=command(f"skep service ps {inputs.name}"),
        )
        findings = [*findings[:FINDINGS_LIMIT], rest]
    return findings


def _diagnose_slot(inputs: DiagnosisInput, history: Sequence[Task]) -> slots.SlotProblem | None:
    problem = slots.diagnose_slot(history, inputs.service, inputs.nodes_by_id, inputs.now_ns)
    node = inputs.nodes_by_id.get(history[-1].pinned_node_id or NodeId(""))
    cause = history[-1].status.cause
    if problem is None or node is None or not cause or cause.code is not ProblemCode.PORT_HELD:
        return problem
    # Only the ingress router has this problem.
    return problem[0], remedies.port_conflict_advice(node, cause) + "run the router on other nodes"


def _slot_name(inputs: DiagnosisInput, task: Task) -> str:
    """Return the display name of a task's slot. For a global service, it includes the node."""
    if task.pinned_node_id is None:
        return task.name
    node = inputs.nodes_by_id.get(task.pinned_node_id)
    return f"{inputs.name} on {node.name if node is not None else task.pinned_node_id}"


def _node_name(inputs: DiagnosisInput, task: Task) -> str:
    node = inputs.nodes_by_id.get(task.node_id) if task.node_id else None
    return node.name if node is not None else str(task.node_id)


# ------------------------------------------------------------------------------- update


def _sleep_findings(inputs: DiagnosisInput) -> Iterator[Observation]:
    if failure := sleep.find_recent_failure(inputs.service, inputs.now_ns):
        age = format_duration(inputs.now_ns - failure.at_ns)
        yield Observation("wake-up", f"{age} ago, {failure.message}", sleep.FAILURE_ADVICE)
    if reason := sleep.find_wake_blocker(inputs.service):
        yield Observation("wake-up", f"cannot wake: {reason}")
    if blocker := sleep.describe_blocker(inputs.service):
        yield Observation("autoscaling", blocker)


def _data_findings(inputs: DiagnosisInput) -> list[Observation]:
    problems = (item for item in inputs.view.problems if item.cause.code is ProblemCode.DATA)
    return [Observation(subject="data", message=str(problem.text)) for problem in problems]


def _hold_findings(inputs: DiagnosisInput) -> list[Observation]:
    reason = "" if inputs.service.is_stopped else inputs.service.hold_reason()
    advice = (
        "its tasks start automatically afterward; if 'skep operation ls' shows that the operation "
        f"is waiting for a lost node, run 'skep volume recover {inputs.name}'"
    )
    if all(hold.node_id for hold in inputs.service.holds):
        advice = AHEAD_ADVICE
    return [Observation(subject="on hold", message=reason, advice=advice)] if reason else []


def _autoscale_problems(inputs: DiagnosisInput) -> list[Observation]:
    status, findings = inputs.service.autoscale, []
    if status is not None and status.limit:
        findings.append(Observation("autoscaling", f"cannot scale up: {status.limit}"))
    if status is not None and status.missing_data:
        findings.append(Observation("autoscaling", f"not scaling down: {status.missing_data}"))
    return findings


def _budget_findings(inputs: DiagnosisInput) -> list[Observation]:
    wait = str(describe_budget_wait(inputs.service, inputs.tasks))
    is_checked = any(task.stop_check and task.is_wanted for task in inputs.tasks)
    condition = "the check passes" if is_checked else "enough members are available"
    advice = f"it continues automatically once {condition}"
    return [Observation(subject="budget", message=wait, advice=advice)] if wait else []


def _update_findings(inputs: DiagnosisInput) -> list[Observation]:
    update = inputs.service.update
    if update is None or update.state is UpdateState.COMPLETED:
        return []
    if update.state is UpdateState.ROLLBACK_COMPLETED and not inputs.service.is_rolled_back:
        # A user requested the rollback, or has changed the service since.
        return []
    describers = {
        UpdateState.UPDATING: _updating,
        UpdateState.PAUSED: _paused,
        UpdateState.ROLLBACK_STARTED: _rolling_back,
        UpdateState.ROLLBACK_PAUSED: _rollback_paused,
        UpdateState.ROLLBACK_COMPLETED: _rolled_back,
    }
    what, advice = describers[update.state](inputs, update)
    return [Observation(subject="update", message=what, advice=advice)]


def _updating(inputs: DiagnosisInput, update: UpdateStatus) -> tuple[str, Advice | str]:
    if release := canary.describe_progress(inputs.service):
        return release, join(canary.list_next_steps(inputs.service))
    policy = update.policy
    task_revision = inputs.service.task_revision
    healthy_tasks = [
        task
        for task in inputs.tasks
        if task.revision == task_revision and task.is_wanted and task.healthy_at_ns is not None
    ]
    order = "start-first" if policy.order is UpdateOrder.START_FIRST else "stop-first"
    if update.may_stop_first:
        order += " if capacity allows"
    parallelism = "all at once" if policy.parallelism == 0 else f"{policy.parallelism} at a time"
    what = (
        f"updating to {_revision_text(inputs, update.revision)} for "
        f"{format_duration(inputs.now_ns - update.started_at_ns)} ({parallelism}, {order}): "
        f"{len(healthy_tasks)} of {inputs.view.desired} slots updated and "
        f"healthy{_failed_slots_text(inputs, update)}{_reason_suffix(update)}"
    )
    if update.is_restoring:
        return what, "this is a rollback; if it is stuck, deploy a fix"
    threshold = f"if more than {policy.max_failure_ratio:.0%} of the slots fail"
    outcomes = {
        FailureAction.PAUSE: f"{threshold}, the update pauses",
        FailureAction.CONTINUE: "the update continues even if slots fail",
        FailureAction.ROLLBACK: (
            f"{threshold}, the service rolls back to {_revision_text(inputs, update.base_revision)}"
        ),
    }
    outcome = outcomes[policy.failure_action or FailureAction.PAUSE]
    return what, f"{outcome}; to roll back now: " + rollback_command(inputs.name)


def _paused(inputs: DiagnosisInput, update: UpdateStatus) -> tuple[str, Advice | str]:
    what = (
        f"update to {_revision_text(inputs, update.revision)} paused "
        f"{_ago(inputs, update)}{_failed_slots_text(inputs, update)}{_reason_suffix(update)}; "
        "manual action required"
    )
    return what, join(
        (
            "to resume: " + command(f"skep service update {inputs.name}", "resume", inputs.name),
            *["to roll back: " + rollback_command(inputs.name)] * (not update.is_restoring),
            "or " + remedies.fix_spec_advice(inputs.name, update.cause),
        )
    )


def _rolling_back(inputs: DiagnosisInput, update: UpdateStatus) -> tuple[str, Advice | str]:
    what = (
        f"rolling back from {_revision_text(inputs, update.revision)} to "
        f"{_revision_text(inputs, update.base_revision)} for "
        f"{format_duration(inputs.now_ns - update.started_at_ns)}"
        f"{_failed_slots_text(inputs, update)}{_reason_suffix(update)}"
    )
    if not remedies.may_have_logs(update.cause):
        return what, "no action needed"
    return what, "no action needed; check the logs of the failed revision: " + logs_command(
        inputs.name
    )


def _rollback_paused(inputs: DiagnosisInput, update: UpdateStatus) -> tuple[str, Advice | str]:
    what = (
        f"rollback from revision {update.revision} to {update.base_revision} also failed and "
        f"paused {_ago(inputs, update)}{_failed_slots_text(inputs, update)}{_reason_suffix(update)}"
    )
    return what, join(
        (
            "fix the spec and update again: " + command(f"skep service update {inputs.name} ..."),
            "list the revisions: " + command(f"skep history service/{inputs.name}"),
        )
    )


def _rolled_back(inputs: DiagnosisInput, update: UpdateStatus) -> tuple[str, Advice | str]:
    ended = "was aborted" if update.canary and update.canary.is_aborted_by_user else "failed"
    what = (
        f"the latest update, to {_revision_text(inputs, update.revision)}, {ended} "
        f"{_ago(inputs, update)}{_reason_suffix(update)}; rolled back to "
        f"{_revision_text(inputs, update.base_revision)}"
    )
    advice = remedies.fix_spec_advice(inputs.name, update.cause) + "; list the revisions: "
    advice += command(f"skep history service/{inputs.name}")
    if remedies.may_have_logs(update.cause):
        advice += "; check the logs: " + logs_command(inputs.name)
    return what, advice


def _revision_text(inputs: DiagnosisInput, number: int) -> str:
    """Format a revision number with its image, if known."""
    images = {revision.number: revision.spec.task.run.image for revision in inputs.revisions}
    return f"revision {number} ({images[number]})" if images.get(number) else f"revision {number}"


def _ago(inputs: DiagnosisInput, update: UpdateStatus) -> str:
    since = update.finished_at_ns if update.finished_at_ns is not None else update.started_at_ns
    return f"{format_duration(inputs.now_ns - since)} ago"


def _failed_slots_text(inputs: DiagnosisInput, update: UpdateStatus) -> str:
    if not update.failed_slots:
        return ""
    if inputs.service.spec.mode is ServiceMode.GLOBAL:
        names = {task.slot: _slot_name(inputs, task) for task in inputs.tasks}
        return f", {', '.join(names.get(n, str(n)) for n in update.failed_slots)} failed"
    noun = "slot" if len(update.failed_slots) == 1 else "slots"
    return f", {noun} {', '.join(map(str, update.failed_slots))} failed"


def _reason_suffix(update: UpdateStatus) -> str:
    return f": {update.reason}" if update.reason else ""


# ---------------------------------------------------------------------- ports and nodes


def path_findings(view: ServiceView) -> list[Observation]:
    """Return a finding for each failed data path that affects a service."""
    advice = "nodes prefer other tasks until this is fixed; to test it: " + command(
        "skep network doctor"
    )
    return [Observation(subject="data path", message=m, advice=advice) for m in view.path_problems]


def _port_findings(inputs: DiagnosisInput) -> list[Observation]:
    """Return findings for ports that netproxy could not publish or that are not allocated yet."""
    findings = []
    nodes = {node.name: node for node in inputs.nodes}
    for problem in inputs.view.problems:
        cause, name = problem.cause, lookup(problem.cause.details, "node")
        if cause.code in (ProblemCode.PORT, ProblemCode.PORT_HELD) and name in nodes:
            advice = "for details: " + command("skep network doctor")
            if lookup(cause.details, "ports"):
                advice = remedies.port_conflict_advice(nodes[name], cause)
                advice += "publish a different port" + remedies.republish_advice(
                    inputs.service, cause
                )
            findings.append(
                Observation(subject=f"port on {name}", message=str(problem.text), advice=advice)
            )
    for port in inputs.service.effective_ports:
        if port.published is None:
            findings.append(
                Observation(
                    subject=f"port {port.target}",
                    message="no published port has been allocated yet",
                )
            )
    return findings


def _image_warnings(view: ServiceView) -> list[Observation]:
    """Return warnings for images with too few copies. They do not make the service unhealthy."""
    advice = "until another node has a copy, replacing a lost node's tasks may need the registry"
    return [Observation("image", text, advice) for text in list_cache_warnings(view.cached_images)]


def _disk_warnings(inputs: DiagnosisInput) -> list[Observation]:
    """Return warnings for nearly full disks. They do not make the service unhealthy.

    This covers the nodes that run the service, or all nodes while it has pending tasks.
    """
    has_pending = any(t.is_wanted and t.status.state is TaskState.PENDING for t in inputs.tasks)
    node_ids = {task.node_id for task in inputs.tasks if task.is_wanted}
    return [
        Observation(
            subject=f"node {node.name}",
            message=node.description.disk_warning,
            advice=(
                "free up disk space or enlarge the disk; Skep never deletes volumes automatically"
            ),
        )
        for node in inputs.nodes
        if node.description.disk_warning
        and node.state is NodeState.READY
        and (has_pending or node.id in node_ids)
    ]


def _node_findings(inputs: DiagnosisInput) -> list[Observation]:
    """Return findings for nodes that are down, drained, paused, full, or have an outage.

    A node is reported only if it has tasks of the service, or the service has pending tasks.
    """
    findings = []
    has_pending = any(t.is_wanted and t.status.state is TaskState.PENDING for t in inputs.tasks)
    for node in inputs.nodes:
        if not node.runs_tasks:
            continue
        node_tasks = [t for t in inputs.tasks if t.node_id == node.id and not t.is_terminal]
        if not node_tasks and not has_pending:
            continue
        ago = format_duration(inputs.now_ns - node.updated_at_ns)
        tasks = (
            f"{pluralize(len(node_tasks), 'task')} affected"
            if node_tasks
            else "no tasks can be scheduled on it"
        )
        if node.is_ahead:
            if any(hold.node_id == node.id for hold in inputs.service.holds):
                continue
            what, advice = f"ahead of the managers; {tasks}", as_advice(AHEAD_ADVICE)
        elif node.state is not NodeState.READY:
            status = "down" if node.state is NodeState.DOWN else "not connected yet"
            reason = f": {node.message}" if node.message else ""
            what = f"{status} for {ago}{reason}; {tasks}"
            advice = "start the node, or remove it: " + advise_removal(node)
        elif node.is_unresponsive:
            what = f"unresponsive ({node.message}); {tasks}"
            advice = as_advice("check the machine and its network")
        elif node.description.disk_problem:
            what = f"{node.description.disk_problem}; {tasks}"
            advice = as_advice(
                "free up disk space; until then, tasks on this node cannot start or stop"
            )
        elif relevant := [item for item in node.current_outages if _needs(inputs.service, item)]:
            what = f"{outages.describe_outage(relevant[0])}; {tasks}"
            advice = as_advice(outages.advise(relevant[0].component))
        elif node.availability is Availability.DRAIN and not survives_drain(
            inputs.view.service.spec
        ):
            what = f"drained; {tasks}"
            advice = _activate_advice(node)
        elif node.availability is Availability.PAUSE and has_pending:
            what = "paused: not accepting new tasks"
            advice = _activate_advice(node)
        else:
            continue
        findings.append(Observation(subject=f"node {node.name}", message=what, advice=advice))
    return findings


def _needs(service: Service, outage: NodeOutage) -> bool:
    return outage.component in (service.spec.task.engine, NETPROXY, AGENT)


def _activate_advice(node: Node) -> Advice:
    line = f"skep node update {node.name} --availability active"
    return "to reactivate it: " + command(line, "availability", node.name, availability="active")
