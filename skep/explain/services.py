"""Explains why a service isn't as specified.

There is a finding for each slot with a problem, for the update, for ports, and for nodes that are
involved.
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

# More of them are rarely read, and rarely different.
FINDINGS_LIMIT = 12


@dataclass(frozen=True)
class Observation:
    """A `Finding` before its advice is rendered for a particular cluster."""

    about: str
    what: str
    advice: Advice | str = ""


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """A problem, or something that explains one. `advice` says what to do, if anything."""

    about: str
    what: str
    advice: str = ""
    actions: tuple[Action, ...] = ()
    """The commands in `advice` that have an equivalent in the web UI."""


class Story(msgspec.Struct, frozen=True, kw_only=True):
    """The explanation of one service; `is_well` says that it is as specified, without problems."""

    service: str
    is_well: bool
    summary: str
    findings: tuple[Finding, ...] = ()


@dataclass(frozen=True)
class Scene:
    """The objects to explain, read at the wall time `now_ns`. `others` are findings that
    need more than these objects. `at` is what commands need to reach this cluster."""

    view: ServiceView
    tasks: Sequence[Task]
    nodes: Sequence[Node]
    revisions: Sequence[Revision] = ()
    others: Sequence[Observation] = ()
    now_ns: int = 0
    at: str = ""
    name: str = field(init=False)
    by_id: dict[NodeId, Node] = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "name", self.view.service.name)
        object.__setattr__(self, "by_id", {node.id: node for node in self.nodes})

    @property
    def service(self) -> Service:
        """The service itself."""
        return self.view.service

    def by_age(self) -> list[Task]:
        """The tasks, the oldest first."""
        return sorted(self.tasks, key=lambda task: (task.created_ns, task.version, task.id))


def explain(scene: Scene) -> Story:
    """Explains a service."""
    service = scene.service
    if service.is_removing:
        return _removing(scene)
    findings = [*_slots(scene), *_update(scene), *_ports(scene), *_nodes(scene), *scene.others]
    is_nowhere = service.spec.mode is ServiceMode.GLOBAL and not scene.view.desired
    if not findings and (is_nowhere or not scene.view.is_converged):
        findings = [Observation(about="service", what=what) for what in state.problems(scene.view)]
    is_well = scene.view.is_converged and not findings
    summary = _summary(scene, is_well=is_well)
    if is_well and (last := slots.last_failure(scene.by_age(), scene.now_ns)):
        summary += f"; {last}"
    return Story(
        service=scene.name,
        is_well=is_well,
        summary=summary,
        findings=with_context((*findings, *_disk_warnings(scene)), scene.at),
    )


def with_context(observations: Iterable[Observation], at: str) -> tuple[Finding, ...]:
    """Render observations, with commands that act on this cluster; see `Scene`."""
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
    """A finding for each verdict, about all slots that have it."""
    names: dict[slots.Verdict, list[str]] = {}
    for name, verdict in verdicts:
        if verdict is not None:
            names.setdefault(verdict, []).append(name)
    return [
        Observation(about=listed(about), what=what, advice=advice)
        for (what, advice), about in names.items()
    ]


def lines(story: Story) -> list[str]:
    """A story as text: a summary, and lines for each finding."""
    shown = [story.summary]
    room = max((len(each.about) for each in story.findings), default=0)
    for finding in story.findings:
        shown.append(f"  {finding.about.ljust(room)}  {finding.what}")
        if finding.advice:
            shown.append(f"  {' ' * room}  -> {finding.advice}")
    return shown


def _summary(scene: Scene, *, is_well: bool) -> str:
    view, service = scene.view, scene.service
    text = f"{scene.name}: {view.running} of {view.desired} run, revision {service.revision}"
    if not view.desired:
        is_global = service.spec.mode is ServiceMode.GLOBAL
        what = "no node can run it now" if is_global else "scaled to 0"
        text = f"{scene.name}: {what}, revision {service.revision}"
    if is_well:
        update = service.update
        if update is not None and update.ended_ns is not None:
            ago = span(scene.now_ns - update.ended_ns)
            if update.state is not UpdateState.ROLLBACK_COMPLETED:
                return f"{text}, complete for {ago}; as specified"
            # A rollback is a revision of its own.
            if update.revision + 1 == service.revision:
                back = f"back at the spec of revision {update.base_revision} for {ago}"
                return f"{text}, {back}; as specified"
        return f"{text}; as specified"
    if view.is_converged:
        return f"{text}; but:"
    if view.phase is Phase.UPDATING:
        return f"{text} (being updated)"
    return f"{text}; not as specified"


def _removing(scene: Scene) -> Story:
    left = [task for task in scene.tasks if not task.is_terminal]
    names = sorted({_node_name(scene, task) for task in left if task.node_id})
    what = f"{counted(len(left), 'task')} still to stop"
    if names:
        what += f" on {', '.join(names)}"
    finding = Observation(
        about="removal", what=what, advice="nothing to do: it is removed once they have stopped"
    )
    return Story(
        service=scene.name,
        is_well=False,
        summary=f"{scene.name}: is being removed",
        findings=with_context([finding], scene.at),
    )


# -------------------------------------------------------------------------------- slots


def _slots(scene: Scene) -> list[Observation]:
    """The problems of slots; slots with the same problem share a finding."""
    histories: dict[int, list[Task]] = {}
    for task in scene.by_age():
        if task.desired_state is not DesiredState.REMOVE:
            histories.setdefault(task.slot, []).append(task)
    found = grouped(
        (_slot_name(scene, history[-1]), _verdict(scene, history))
        for _, history in sorted(histories.items())
    )
    missing = scene.view.desired - len(histories)
    if missing > 0:
        found.append(
            Observation(
                about="slots",
                what=f"{counted(missing, 'task')} not made yet",
                advice="if this doesn't change, check the managers' logs",
            )
        )
    if len(found) > FINDINGS_LIMIT:
        more = len(found) - FINDINGS_LIMIT
        rest = Observation(
            about="…", what=f"and {more} more", advice=command(f"skep service ps {scene.name}")
        )
        found = [*found[:FINDINGS_LIMIT], rest]
    return found


def _verdict(scene: Scene, history: Sequence[Task]) -> slots.Verdict | None:
    found = slots.verdict(history, scene.service, scene.by_id, scene.now_ns)
    node = scene.by_id.get(history[-1].pinned_node_id or NodeId(""))
    cause = history[-1].status.cause
    if found is None or node is None or not cause or cause.code is not ProblemCode.PORT_HELD:
        return found
    # Only the ingress router has this problem.
    return found[0], remedies.other_program(node, cause) + "let the router run on other nodes"


def _slot_name(scene: Scene, task: Task) -> str:
    """The name of a task's slot, which is the node's for a global service."""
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
        # A user requested it, or has changed the service since.
        return []
    words = {
        UpdateState.UPDATING: _updating,
        UpdateState.PAUSED: _paused,
        UpdateState.ROLLBACK_STARTED: _rolling_back,
        UpdateState.ROLLBACK_PAUSED: _rollback_paused,
        UpdateState.ROLLBACK_COMPLETED: _rolled_back,
    }
    what, advice = words[update.state](scene, update)
    return [Observation(about="update", what=what, advice=advice)]


def _updating(scene: Scene, update: UpdateStatus) -> tuple[str, Advice | str]:
    policy = update.policy
    task_revision = scene.service.task_revision
    new = [
        task
        for task in scene.tasks
        if task.revision == task_revision and task.is_wanted and task.healthy_ns is not None
    ]
    order = "start first" if policy.order is UpdateOrder.START_FIRST else "stop first"
    if update.may_stop_first:
        order += " where there is room for both tasks"
    at_once = "all at once" if policy.parallelism == 0 else f"{policy.parallelism} at a time"
    what = (
        f"to {_named(scene, update.revision)} for {span(scene.now_ns - update.started_ns)} "
        f"({at_once}, {order}): {len(new)} of {scene.view.desired} slots have a healthy new task"
        f"{_failed(scene, update)}{_because(update)}"
    )
    allowed = f"if more than {policy.max_failure_ratio:.0%} of the slots fail"
    then = {
        FailureAction.PAUSE: f"{allowed}, it pauses",
        FailureAction.CONTINUE: "it continues whatever fails",
        FailureAction.ROLLBACK: f"{allowed}, it goes back to {_named(scene, update.base_revision)}",
    }
    outcome = then[policy.failure_action or FailureAction.PAUSE]
    return what, f"{outcome}; to go back now: " + rollback_command(scene.name)


def _paused(scene: Scene, update: UpdateStatus) -> tuple[str, Advice | str]:
    what = (
        f"to {_named(scene, update.revision)} paused {_ago(scene, update)}{_failed(scene, update)}"
        f"{_because(update)}; it waits for an operator"
    )
    return what, join(
        (
            "to resume: " + command(f"skep service update {scene.name}"),
            "to undo: " + rollback_command(scene.name),
            "or " + remedies.mend(scene.name, update.cause),
        )
    )


def _rolling_back(scene: Scene, update: UpdateStatus) -> tuple[str, Advice | str]:
    what = (
        f"{_named(scene, update.revision)} was given up; going back to "
        f"{_named(scene, update.base_revision)} for {span(scene.now_ns - update.started_ns)}"
        f"{_failed(scene, update)}{_because(update)}"
    )
    if not remedies.has_output(update.cause):
        return what, "nothing to do"
    return what, "nothing to do; the failed release's output: " + logs_command(scene.name)


def _rollback_paused(scene: Scene, update: UpdateStatus) -> tuple[str, Advice | str]:
    what = (
        f"going back from revision {update.revision} to {update.base_revision} failed as well, "
        f"and paused {_ago(scene, update)}{_failed(scene, update)}{_because(update)}"
    )
    return what, join(
        (
            "update it to a spec that works: " + command(f"skep service update {scene.name} ..."),
            "its revisions: " + command(f"skep service history {scene.name}"),
        )
    )


def _rolled_back(scene: Scene, update: UpdateStatus) -> tuple[str, Advice | str]:
    what = (
        f"{_named(scene, update.revision)}, the last one requested, was given up "
        f"{_ago(scene, update)}{_because(update)}; the spec of "
        f"{_named(scene, update.base_revision)} runs again"
    )
    advice = remedies.mend(scene.name, update.cause) + "; its revisions: "
    advice += command(f"skep service history {scene.name}")
    if remedies.has_output(update.cause):
        advice += "; its output: " + logs_command(scene.name)
    return what, advice


def _named(scene: Scene, number: int) -> str:
    """A revision with its image, if that is known."""
    images = {each.number: each.spec.task.run.image for each in scene.revisions}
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
    what = "slot" if len(update.failed_slots) == 1 else "slots"
    return f", {what} {', '.join(map(str, update.failed_slots))} failed"


def _because(update: UpdateStatus) -> str:
    return f": {update.reason}" if update.reason else ""


# ---------------------------------------------------------------------- ports and nodes


def _ports(scene: Scene) -> list[Observation]:
    """Ports that netproxies couldn't apply, or that have no published number."""
    found = []
    nodes = {node.name: node for node in scene.nodes}
    for problem in scene.view.problems:
        cause, name = problem.cause, lookup(problem.cause.facts, "node")
        if cause.code in (ProblemCode.PORT, ProblemCode.PORT_HELD) and name in nodes:
            advice = "for details: " + command("skep network doctor")
            if lookup(cause.facts, "ports"):
                advice = remedies.other_program(nodes[name], cause)
                advice += "publish another port" + remedies.republish(scene.service, cause)
            found.append(Observation(about=f"port on {name}", what=problem.text, advice=advice))
    for port in scene.service.shown_ports:
        if port.published is None:
            found.append(
                Observation(about=f"port {port.target}", what="it has no published port yet")
            )
    return found


def _disk_warnings(scene: Scene) -> list[Observation]:
    """Nearly full disks of nodes that run the service, or of any node while it needs one. They
    don't make a service unhealthy."""
    is_short = any(t.is_wanted and t.status.state is TaskState.PENDING for t in scene.tasks)
    node_ids = {task.node_id for task in scene.tasks if task.is_wanted}
    return [
        Observation(
            about=f"node {node.name}",
            what=node.description.disk_warning,
            advice="free some space there, or enlarge the disk; Skep never deletes volumes",
        )
        for node in scene.nodes
        if node.description.disk_warning
        and node.state is NodeState.READY
        and (is_short or node.id in node_ids)
    ]


def _nodes(scene: Scene) -> list[Observation]:
    """Nodes that are down, drained or paused, if they have tasks of the service or it needs a
    node."""
    found = []
    is_short = any(t.is_wanted and t.status.state is TaskState.PENDING for t in scene.tasks)
    for node in scene.nodes:
        if not node.runs_tasks:
            continue
        held = [t for t in scene.tasks if t.node_id == node.id and not t.is_terminal]
        if not held and not is_short:
            continue
        ago = span(scene.now_ns - node.updated_ns)
        tasks = f"{counted(len(held), 'task')} of it there" if held else "it gets no tasks"
        if node.state is not NodeState.READY:
            how = "down" if node.state is NodeState.DOWN else "not connected yet"
            reason = f": it was {node.message}" if node.message else ""
            what = f"{how} since {ago}{reason}; {tasks}"
            advice = "start it, or remove it: " + command(f"skep node rm {node.name}")
        elif node.description.disk_problem:
            what = f"{wire_text.without_advice(node.description.disk_problem)}; {tasks}"
            advice = as_advice("free some space there: until then its tasks neither start nor stop")
        elif node.availability is Availability.DRAIN and (held or is_short):
            what = f"drained; {tasks}"
            advice = _activate(node)
        elif node.availability is Availability.PAUSE and is_short:
            what = "paused: it takes no new tasks"
            advice = _activate(node)
        else:
            continue
        found.append(Observation(about=f"node {node.name}", what=what, advice=advice))
    return found


def _activate(node: Node) -> Advice:
    line = f"skep node update {node.name} --availability active"
    return "to use it again: " + command(line, "availability", node.name, availability="active")
