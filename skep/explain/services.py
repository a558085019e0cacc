"""Diagnoses why a service has not converged, for `skep service why`.

The findings cover failing slots, the update, published ports, and the affected nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

import msgspec

from skep.domain import wire_text
from skep.domain.base import NodeId, lookup
from skep.domain.messages.control import ServiceView
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Revision, Service, Task
from skep.domain.rows.problems import Phase, ProblemCode
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.spec.service import FailureAction, ServiceMode, UpdateOrder
from skep.explain import remedies, slots, state
from skep.explain.advice import (
    Action,
    Advice,
    as_advice,
    command,
    join,
    logs_command,
    rollback_command,
)
from skep.explain.text import counted, listed, span

# Additional findings are rarely read and usually repeat earlier findings.
FINDINGS_LIMIT = 12


@dataclass(frozen=True)
class Observation:
    """A `Finding` before its advice is rendered for a particular cluster."""

    about: str
    what: str
    advice: Advice | str = ""


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """A problem or a contributing condition."""

    about: str
    """The subject, such as a slot, a node, or "update"."""
    what: str
    """Description of the problem."""
    advice: str = ""
    """The suggested fix, if any."""
    actions: tuple[Action, ...] = ()
    """The commands in `advice` that have an equivalent in the web UI."""


class Story(msgspec.Struct, frozen=True, kw_only=True):
    """The diagnosis of one service. `is_healthy` means that it has converged and has no
    problems.
    """

    service: str
    is_well: bool
    summary: str
    findings: tuple[Finding, ...] = ()


@dataclass(frozen=True)
class Scene:
    """The objects needed to diagnose a service."""

    view: ServiceView
    tasks: Sequence[Task]
    nodes: Sequence[Node]
    revisions: Sequence[Revision] = ()
    others: Sequence[Observation] = ()
    """Findings that were derived from other data, such as metrics."""
    now_ns: int = 0
    """The wall-clock time at which the objects were read."""
    at: str = ""
    """Flags to append to suggested commands, such as " --context test"."""
    name: str = field(init=False)
    by_id: dict[NodeId, Node] = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "name", self.view.service.name)
        object.__setattr__(self, "by_id", {node.id: node for node in self.nodes})

    @property
    def service(self) -> Service:
        """The service being diagnosed."""
        return self.view.service

    def by_age(self) -> list[Task]:
        """Return the service's tasks, oldest first."""
        return sorted(self.tasks, key=lambda task: (task.created_ns, task.version, task.id))


def explain(scene: Scene) -> Story:
    """Diagnose a service that is not a job, or any service that is being removed."""
    service = scene.service
    if service.is_removing:
        return _removing(scene)
    findings = [*_slots(scene), *_update(scene), *_ports(scene), *_nodes(scene), *scene.others]
    has_no_nodes = service.spec.mode is ServiceMode.GLOBAL and not scene.view.desired
    if not findings and (has_no_nodes or not scene.view.is_converged):
        findings = [Observation(about="service", what=what) for what in state.problems(scene.view)]
    is_healthy = scene.view.is_converged and not findings
    summary = _summary(scene, is_well=is_healthy)
    if is_healthy and (last := slots.last_failure(scene.by_age(), scene.now_ns)):
        summary += f"; {last}"
    return Story(
        service=scene.name,
        is_well=is_healthy,
        summary=summary,
        findings=with_context((*findings, *_disk_warnings(scene)), scene.at),
    )


def with_context(observations: Iterable[Observation], at: str) -> tuple[Finding, ...]:
    """Convert observations to findings, appending `cli_flags` to each suggested command."""
    findings = []
    for observation in observations:
        advice = as_advice(observation.advice)
        findings.append(
            Finding(
                about=observation.about,
                what=observation.what,
                advice=advice.render(at),
                actions=advice.actions,
            )
        )
    return tuple(findings)


def grouped(verdicts: Iterable[tuple[str, slots.Verdict | None]]) -> list[Observation]:
    """Return one observation for each distinct problem, listing all slots that have it."""
    names: dict[slots.Verdict, list[str]] = {}
    for name, verdict in verdicts:
        if verdict is not None:
            names.setdefault(verdict, []).append(name)
    return [
        Observation(about=listed(about), what=what, advice=advice)
        for (what, advice), about in names.items()
    ]


def lines(story: Story) -> list[str]:
    """Format a diagnosis as a summary line followed by its findings."""
    output = [story.summary]
    width = max((len(finding.about) for finding in story.findings), default=0)
    for finding in story.findings:
        output.append(f"  {finding.about.ljust(width)}  {finding.what}")
        if finding.advice:
            output.append(f"  {' ' * width}  -> {finding.advice}")
    return output


def _summary(scene: Scene, *, is_well: bool) -> str:
    view, service = scene.view, scene.service
    text = f"{scene.name}: {view.running} of {view.desired} running, revision {service.revision}"
    if not view.desired:
        is_global = service.spec.mode is ServiceMode.GLOBAL
        state_text = "no eligible nodes" if is_global else "scaled to 0"
        text = f"{scene.name}: {state_text}, revision {service.revision}"
    if is_well:
        update = service.update
        if update is not None and update.ended_ns is not None:
            ago = span(scene.now_ns - update.ended_ns)
            if update.state is not UpdateState.ROLLBACK_COMPLETED:
                return f"{text}, updated {ago} ago; converged"
            # A rollback creates a new revision.
            if update.revision + 1 == service.revision:
                rollback = f"rolled back to revision {update.base_revision} {ago} ago"
                return f"{text}, {rollback}; converged"
        return f"{text}; converged"
    if view.is_converged:
        return f"{text}; converged, with warnings"
    if view.phase is Phase.UPDATING:
        return f"{text}; updating"
    return f"{text}; not converged"


def _removing(scene: Scene) -> Story:
    remaining = [task for task in scene.tasks if not task.is_terminal]
    names = sorted({_node_name(scene, task) for task in remaining if task.node_id})
    message = f"waiting for {counted(len(remaining), 'task')} to stop"
    if names:
        message += f" on {', '.join(names)}"
    finding = Observation(
        about="removal",
        what=message,
        advice="no action needed: the service is removed once its tasks have stopped",
    )
    return Story(
        service=scene.name,
        is_well=False,
        summary=f"{scene.name}: being removed",
        findings=with_context([finding], scene.at),
    )


# -------------------------------------------------------------------------------- slots


def _slots(scene: Scene) -> list[Observation]:
    """Return findings for failing slots. Slots with the same problem share a finding."""
    histories: dict[int, list[Task]] = {}
    for task in scene.by_age():
        if task.desired_state is not DesiredState.REMOVE:
            histories.setdefault(task.slot, []).append(task)
    findings = grouped(
        (_slot_name(scene, history[-1]), _verdict(scene, history))
        for _, history in sorted(histories.items())
    )
    missing = scene.view.desired - len(histories)
    if missing > 0:
        findings.append(
            Observation(
                about="slots",
                what=f"{counted(missing, 'task')} not created yet",
                advice="if this persists, check the manager logs",
            )
        )
    if len(findings) > FINDINGS_LIMIT:
        more = len(findings) - FINDINGS_LIMIT
        rest = Observation(
            about="…", what=f"and {more} more", advice=command(f"skep service ps {scene.name}")
        )
        findings = [*findings[:FINDINGS_LIMIT], rest]
    return findings


def _verdict(scene: Scene, history: Sequence[Task]) -> slots.Verdict | None:
    problem = slots.verdict(history, scene.service, scene.by_id, scene.now_ns)
    node = scene.by_id.get(history[-1].pinned_node_id or NodeId(""))
    cause = history[-1].status.cause
    if problem is None or node is None or not cause or cause.code is not ProblemCode.PORT_HELD:
        return problem
    # Only the ingress router has this problem.
    return problem[0], remedies.other_program(node, cause) + "run the router on other nodes"


def _slot_name(scene: Scene, task: Task) -> str:
    """Return the display name of a task's slot. For a global service, it includes the node."""
    if task.pinned_node_id is None:
        return task.name
    node = scene.by_id.get(task.pinned_node_id)
    return f"{scene.name} on {node.name if node is not None else task.pinned_node_id}"


def _node_name(scene: Scene, task: Task) -> str:
    node = scene.by_id.get(task.node_id) if task.node_id else None
    return node.name if node is not None else str(task.node_id)


# ------------------------------------------------------------------------------- update


def _update(scene: Scene) -> list[Observation]:
    update = scene.service.update
    if update is None or update.state is UpdateState.COMPLETED:
        return []
    if update.state is UpdateState.ROLLBACK_COMPLETED and not scene.service.is_rolled_back:
        # A user requested the rollback, or has changed the service since.
        return []
    describers = {
        UpdateState.UPDATING: _updating,
        UpdateState.PAUSED: _paused,
        UpdateState.ROLLBACK_STARTED: _rolling_back,
        UpdateState.ROLLBACK_PAUSED: _rollback_paused,
        UpdateState.ROLLBACK_COMPLETED: _rolled_back,
    }
    what, advice = describers[update.state](scene, update)
    return [Observation(about="update", what=what, advice=advice)]


def _updating(scene: Scene, update: UpdateStatus) -> tuple[str, Advice | str]:
    policy = update.policy
    task_revision = scene.service.task_revision
    healthy_tasks = [
        task
        for task in scene.tasks
        if task.revision == task_revision and task.is_wanted and task.healthy_ns is not None
    ]
    order = "start-first" if policy.order is UpdateOrder.START_FIRST else "stop-first"
    if update.may_stop_first:
        order += " if capacity allows"
    parallelism = "all at once" if policy.parallelism == 0 else f"{policy.parallelism} at a time"
    what = (
        f"updating to {_named(scene, update.revision)} for "
        f"{span(scene.now_ns - update.started_ns)} ({parallelism}, {order}): {len(healthy_tasks)} "
        f"of {scene.view.desired} slots updated and "
        f"healthy{_failed(scene, update)}{_because(update)}"
    )
    threshold = f"if more than {policy.max_failure_ratio:.0%} of the slots fail"
    outcomes = {
        FailureAction.PAUSE: f"{threshold}, the update pauses",
        FailureAction.CONTINUE: "the update continues even if slots fail",
        FailureAction.ROLLBACK: (
            f"{threshold}, the service rolls back to {_named(scene, update.base_revision)}"
        ),
    }
    outcome = outcomes[policy.failure_action or FailureAction.PAUSE]
    return what, f"{outcome}; to roll back now: " + rollback_command(scene.name)


def _paused(scene: Scene, update: UpdateStatus) -> tuple[str, Advice | str]:
    what = (
        f"update to {_named(scene, update.revision)} paused "
        f"{_ago(scene, update)}{_failed(scene, update)}{_because(update)}; manual action required"
    )
    return what, join(
        (
            "to resume: " + command(f"skep service update {scene.name}"),
            "to roll back: " + rollback_command(scene.name),
            "or " + remedies.mend(scene.name, update.cause),
        )
    )


def _rolling_back(scene: Scene, update: UpdateStatus) -> tuple[str, Advice | str]:
    what = (
        f"rolling back from {_named(scene, update.revision)} to "
        f"{_named(scene, update.base_revision)} for "
        f"{span(scene.now_ns - update.started_ns)}{_failed(scene, update)}{_because(update)}"
    )
    if not remedies.has_output(update.cause):
        return what, "no action needed"
    return what, "no action needed; check the logs of the failed revision: " + logs_command(
        scene.name
    )


def _rollback_paused(scene: Scene, update: UpdateStatus) -> tuple[str, Advice | str]:
    what = (
        f"rollback from revision {update.revision} to {update.base_revision} also failed and "
        f"paused {_ago(scene, update)}{_failed(scene, update)}{_because(update)}"
    )
    return what, join(
        (
            "fix the spec and update again: " + command(f"skep service update {scene.name} ..."),
            "list the revisions: " + command(f"skep service history {scene.name}"),
        )
    )


def _rolled_back(scene: Scene, update: UpdateStatus) -> tuple[str, Advice | str]:
    what = (
        f"the latest update, to {_named(scene, update.revision)}, failed "
        f"{_ago(scene, update)}{_because(update)}; rolled back to "
        f"{_named(scene, update.base_revision)}"
    )
    advice = remedies.mend(scene.name, update.cause) + "; list the revisions: "
    advice += command(f"skep service history {scene.name}")
    if remedies.has_output(update.cause):
        advice += "; check the logs: " + logs_command(scene.name)
    return what, advice


def _named(scene: Scene, number: int) -> str:
    """Format a revision number with its image, if known."""
    images = {revision.number: revision.spec.task.run.image for revision in scene.revisions}
    return f"revision {number} ({images[number]})" if images.get(number) else f"revision {number}"


def _ago(scene: Scene, update: UpdateStatus) -> str:
    since = update.ended_ns if update.ended_ns is not None else update.started_ns
    return f"{span(scene.now_ns - since)} ago"


def _failed(scene: Scene, update: UpdateStatus) -> str:
    if not update.failed_slots:
        return ""
    if scene.service.spec.mode is ServiceMode.GLOBAL:
        names = {task.slot: _slot_name(scene, task) for task in scene.tasks}
        return f", {', '.join(names.get(n, str(n)) for n in update.failed_slots)} failed"
    noun = "slot" if len(update.failed_slots) == 1 else "slots"
    return f", {noun} {', '.join(map(str, update.failed_slots))} failed"


def _because(update: UpdateStatus) -> str:
    return f": {update.reason}" if update.reason else ""


# ---------------------------------------------------------------------- ports and nodes


def _ports(scene: Scene) -> list[Observation]:
    """Return findings for ports that netproxy could not publish or that are not allocated yet."""
    findings = []
    nodes = {node.name: node for node in scene.nodes}
    for problem in scene.view.problems:
        cause, name = problem.cause, lookup(problem.cause.facts, "node")
        if cause.code in (ProblemCode.PORT, ProblemCode.PORT_HELD) and name in nodes:
            advice = "for details: " + command("skep network doctor")
            if lookup(cause.facts, "ports"):
                advice = remedies.other_program(nodes[name], cause)
                advice += "publish a different port" + remedies.republish(scene.service, cause)
            findings.append(Observation(about=f"port on {name}", what=problem.text, advice=advice))
    for port in scene.service.shown_ports:
        if port.published is None:
            findings.append(
                Observation(
                    about=f"port {port.target}", what="no published port has been allocated yet"
                )
            )
    return findings


def _disk_warnings(scene: Scene) -> list[Observation]:
    """Return warnings for nearly full disks. They do not make the service unhealthy.

    This covers the nodes that run the service, or all nodes while it has pending tasks.
    """
    has_pending = any(t.is_wanted and t.status.state is TaskState.PENDING for t in scene.tasks)
    node_ids = {task.node_id for task in scene.tasks if task.is_wanted}
    return [
        Observation(
            about=f"node {node.name}",
            what=node.description.disk_warning,
            advice=(
                "free up disk space or enlarge the disk; Skep never deletes volumes automatically"
            ),
        )
        for node in scene.nodes
        if node.description.disk_warning
        and node.state is NodeState.READY
        and (has_pending or node.id in node_ids)
    ]


def _nodes(scene: Scene) -> list[Observation]:
    """Return findings for nodes that are down, drained, paused, or out of disk space.

    A node is reported only if it has tasks of the service, or the service has pending tasks.
    """
    findings = []
    has_pending = any(t.is_wanted and t.status.state is TaskState.PENDING for t in scene.tasks)
    for node in scene.nodes:
        if not node.runs_tasks:
            continue
        node_tasks = [t for t in scene.tasks if t.node_id == node.id and not t.is_terminal]
        if not node_tasks and not has_pending:
            continue
        ago = span(scene.now_ns - node.updated_ns)
        tasks = (
            f"{counted(len(node_tasks), 'task')} affected"
            if node_tasks
            else "no tasks can be scheduled on it"
        )
        if node.state is not NodeState.READY:
            status = "down" if node.state is NodeState.DOWN else "not connected yet"
            reason = f": {node.message}" if node.message else ""
            what = f"{status} for {ago}{reason}; {tasks}"
            advice = "start the node, or remove it: " + command(f"skep node rm {node.name}")
        elif node.description.disk_problem:
            what = f"{wire_text.without_advice(node.description.disk_problem)}; {tasks}"
            advice = as_advice(
                "free up disk space; until then, tasks on this node cannot start or stop"
            )
        elif node.availability is Availability.DRAIN and (node_tasks or has_pending):
            what = f"drained; {tasks}"
            advice = _activate(node)
        elif node.availability is Availability.PAUSE and has_pending:
            what = "paused: not accepting new tasks"
            advice = _activate(node)
        else:
            continue
        findings.append(Observation(about=f"node {node.name}", what=what, advice=advice))
    return findings


def _activate(node: Node) -> Advice:
    line = f"skep node update {node.name} --availability active"
    return "to reactivate it: " + command(line, "availability", node.name, availability="active")
