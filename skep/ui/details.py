"""The data of the pages of a service and of a stack."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec

from skep.client import Cluster
from skep.domain.base import Struct, replace
from skep.domain.members import find_leader
from skep.domain.rows.objects import Revision, Service, Task
from skep.domain.rows.users import Permissions
from skep.explain import diff as differ
from skep.explain import following, releases
from skep.explain.advice import Action
from skep.explain.canary import describe_progress
from skep.explain.changelog import Release, describe_revisions, list_releases
from skep.explain.conditions import describe_status
from skep.explain.jobs import diagnose
from skep.explain.services import Finding
from skep.ui import lifecycle, stacks
from skep.ui.accounts import compute
from skep.ui.calls import BadRequest, Params, Read, optional_int, require_str
from skep.ui.core import viewmodels
from skep.ui.offers import Offer
from skep.ui.services import offer_changes, offer_edit
from skep.ui.volumes import find_recovery_path

# Maximum number of tasks listed for a service, including terminal tasks.
MAX_TASKS = 200

LABELS: Mapping[str, str] = {
    "abort": "Abort",
    "availability": "Activate",
    "edit": "Edit",
    "label": "Label",
    "promote": "Promote",
    "recover-service": "Recover",
    "restart": "Restart task",
    "restart-service": "Restart",
    "resume": "Resume update",
    "rollback": "Roll back",
    "rollback-stack": "Roll back",
    "run-job": "Run now",
}
"""The button's text for each change that advice can suggest."""

LINKS = ("logs", "usage")


class TaskDetails(Struct, frozen=True, kw_only=True):
    """A current or past task, as shown on a service's detail page."""

    id: str
    name: str
    slot: str
    """The slot number, or the node name for a task that is pinned to a node."""
    node: str
    look: str
    state: str
    wanted: str
    revision: int
    created: float
    since: float
    error: str = ""
    exit_code: int | None = None
    has_terminal: bool = False
    """Whether the user can run commands in the task."""
    is_leader: bool = False
    offers: tuple[Offer, ...] = ()


class RevisionDetails(Struct, frozen=True, kw_only=True):
    """A service or stack revision, as shown on a detail page."""

    number: int
    created: float
    image: str
    what: str
    """Summary of the revision's changes or origin."""
    is_present: bool = False
    can_return: bool = False
    """Whether the revision can be restored."""
    offers: tuple[Offer, ...] = ()
    can_compare: bool = False
    """Whether a service's revision has a retained predecessor."""
    outcome: str = ""
    author: str = ""
    """This and the following fields are set only for a stack's revisions."""
    commit: str = ""
    message: str = ""
    failure: str = ""


class ServiceDetails(Struct, frozen=True, kw_only=True):
    """The data for a service's detail page."""

    id: str
    name: str
    summary: str
    is_healthy: bool
    can_read_logs: bool
    offers: tuple[Offer, ...]
    job: dict[str, object] | None
    findings: list[dict[str, object]]
    tasks: tuple[TaskDetails, ...]
    revisions: tuple[RevisionDetails, ...]
    spec: dict[str, object]
    settings: str
    """The service's spec in stack file format."""
    autoscaling: tuple[str, ...] = ()
    """See `Diagnosis.autoscaling`."""


async def service(cluster: Cluster, params: Params) -> ServiceDetails:
    """Return a service's diagnosis, tasks and revisions."""
    inputs = await cluster.services.diagnosis_input(
        require_str(params, "ref"), cli_flags=str(params.get("at", ""))
    )
    service, explanation = inputs.service, await compute(diagnose, inputs)
    permissions = await cluster.users.permissions(service=service.id)
    names = {str(node.id): node.name for node in inputs.nodes}
    sorted_tasks = sorted(
        inputs.tasks, key=lambda task: (task.is_terminal, task.slot, -task.created_at_ns)
    )
    leader = find_leader(inputs.tasks)
    remedies = Remedies(cluster, {service.name: service}, service_id=service.id)
    revisions = await compute(_build_revisions, inputs.revisions, service.revision)
    return ServiceDetails(
        id=service.id,
        name=service.name,
        summary=explanation.summary,
        is_healthy=explanation.is_healthy,
        can_read_logs=permissions.can_read_logs,
        offers=tuple(offer_changes(inputs.view, [row.number for row in inputs.revisions])),
        job=lifecycle.describe_job(inputs.view),
        # A release has its own section.
        findings=await remedies.attach(
            [item for item in explanation.findings if item.message != describe_progress(service)]
        ),
        tasks=tuple(
            _build_task(task, names, permissions, leader) for task in sorted_tasks[:MAX_TASKS]
        ),
        revisions=tuple(_offer_return(row, service.name, service.id) for row in revisions),
        spec=msgspec.to_builtins(service.spec),
        autoscaling=explanation.autoscaling,
        settings=await compute(stacks.settings, service.spec),
    )


def _build_task(
    task: Task, nodes: dict[str, str], permissions: Permissions, leader: Task | None
) -> TaskDetails:
    status = task.status
    changed_at_ns = (
        task.finished_at_ns or task.healthy_at_ns or status.since_ns or task.created_at_ns
    )
    look = viewmodels.display_state(task)
    pinned = nodes.get(task.pinned_node_id or "", "")
    title = f"Restart task {task.name}"
    restart = Offer("Restart", "restart", {"ref": task.id}, title=title, service=task.service_id)
    return TaskDetails(
        id=task.id,
        name=task.name,
        slot=pinned or str(task.slot),
        node=nodes.get(task.node_id or "", task.node_id or ""),
        look=look,
        state=status.state.value,
        wanted=task.desired_state.value,
        revision=task.revision,
        created=viewmodels.to_seconds(task.created_at_ns),
        since=viewmodels.to_seconds(changed_at_ns),
        error=str(status.error or describe_status(status)),
        exit_code=status.exit_code,
        has_terminal=viewmodels.has_process(task) and task.revision in permissions.exec_revisions,
        is_leader=task is leader,
        offers=() if look in ("failed", "done") else (restart,),
    )


def _offer_return(row: RevisionDetails, name: str, service_id: str = "") -> RevisionDetails:
    """Add the offer to restore a revision of a service, or else of the stack with this name."""
    offer = Offer(
        "Restore",
        "rollback" if service_id else "rollback-stack",
        {"ref": name, "revision": row.number},
        title=f"Restore revision {row.number}",
        stack=None if service_id else name,
        service=service_id,
        revision=row.number if service_id else None,
    )
    return replace(row, offers=(offer,)) if row.can_return else row


def _build_revisions(revisions: Sequence[Revision], current: int) -> tuple[RevisionDetails, ...]:
    """Return the revisions with a summary of their changes, latest first."""
    summaries = describe_revisions(revisions)
    return tuple(
        RevisionDetails(
            number=revision.number,
            created=viewmodels.to_seconds(revision.created_at_ns),
            image=revision.spec.task.run.image,
            what=summaries[revision.number],
            is_present=revision.number == current,
            can_return=revision.number != current,
            can_compare=revision.predecessor in summaries,
            outcome=releases.describe_outcome(revision.outcome),
        )
        for revision in revisions
    )


async def diff(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return the diff between two revisions of a service, by default the latest two."""
    revisions = await cluster.services.history(require_str(params, "ref"))
    specs = {revision.number: revision.spec for revision in revisions}
    new = optional_int(params, "new") or max(specs)
    old = optional_int(params, "old") or max(
        (revision for revision in specs if revision < new), default=new
    )
    for revision in (old, new):
        if revision not in specs:
            raise BadRequest(
                f"revision {revision} not found; available revisions: {', '.join(map(str, specs))}"
            )
    changes = await compute(differ.release_changes, specs[old], specs[new])
    caveats = differ.list_caveats((specs[old], specs[new]))
    return {"old": old, "new": new, "lines": (*differ.lines(changes), *caveats)}


class StackDetails(Struct, frozen=True, kw_only=True):
    """The data for a stack's detail page: its diagnosis, revisions and current stack file."""

    name: str
    revision: int
    offers: tuple[Offer, ...]
    findings: list[dict[str, object]]
    services: list[dict[str, object]]
    """For each service, its offers, its schedule, and its findings if it is a root cause."""
    revisions: tuple[RevisionDetails, ...]
    file: str
    can_read_logs: bool


async def stack(cluster: Cluster, params: Params) -> StackDetails:
    """Return a stack's diagnosis, revisions and stack file."""
    current = await cluster.stacks.get(require_str(params, "ref"))
    name, ref = current.name, {"ref": current.name}
    changes = await cluster.stacks.service_history(current.id)
    entries = await compute(list_releases, await cluster.stacks.history(current.id), changes)
    story = await cluster.stacks.why(current.id, cli_flags=str(params.get("at", "")))
    views = await cluster.services.list(stack=current.id)
    remedies = Remedies(cluster, {view.service.name: view.service for view in views}, name)
    causes = {item.service: item.findings for item in story.services}
    # The section on Git has the same information, and is live.
    own = [item for item in story.findings if item.subject != following.SUBJECT]
    return StackDetails(
        name=name,
        revision=current.revision,
        offers=(
            Offer("Edit", "deploy", stack=name, href=f"/deploy/{name}"),
            *lifecycle.offer_for_stack(current, views),
            *[Offer("Roll back", "rollback-stack", ref, stack=name)] * (len(entries) > 1),
            Offer("Remove", "remove-stack", ref, title=f"Remove stack {name}", stack=name),
        ),
        findings=await remedies.attach(own),
        services=[
            {
                "name": view.service.name,
                "offers": list(lifecycle.offer_for_service(view, name)),
                "job": lifecycle.describe_job(view),
                "findings": await remedies.attach(causes.get(view.service.name, ())),
            }
            for view in views
        ],
        revisions=tuple(_offer_return(_build_release(e, current.revision), name) for e in entries),
        file=await compute(stacks.write, current.spec),
        can_read_logs=(await cluster.users.permissions(stack=name)).can_read_logs,
    )


def _build_release(entry: Release, current: int) -> RevisionDetails:
    row = entry.revision
    return RevisionDetails(
        number=entry.number,
        created=viewmodels.to_seconds(entry.created_at_ns),
        image="",
        what=entry.changes,
        author=releases.describe_author(entry),
        commit=releases.describe_commit(row),
        message="" if row is None else row.message,
        outcome=releases.describe_outcome(entry.outcome),
        failure="" if row is None else str(row.failure),
        is_present=entry.number == current,
        can_return=row is not None and row.number != current,
    )


READS = (
    Read("service", "Control/GetService", service),
    Read("diff", "Control/ListRevisions", diff),
    Read("stack", "Control/GetStack", stack),
)


@dataclass(frozen=True)
class Remedies:
    """Adds remedies to the findings about one stack or one service."""

    cluster: Cluster
    services: Mapping[str, Service]
    """The services that the findings may refer to, by name."""
    stack: str | None = None
    service_id: str = ""

    async def attach(self, findings: Sequence[Finding]) -> list[dict[str, object]]:
        """Return the findings with their offers and links."""
        return [await self._attach(finding) for finding in findings]

    async def _attach(self, finding: Finding) -> dict[str, object]:
        actions = dict.fromkeys(finding.actions)
        return {
            "subject": finding.subject,
            "message": finding.message,
            "advice": finding.advice,
            "links": [action for action in actions if action.name in LINKS],
            "offers": [await self._offer(item) for item in actions if item.name not in LINKS],
        }

    async def _offer(self, action: Action) -> Offer:
        name, params = action.name, dict(action.arguments)
        label = "Stop jobs" if "job_deadline" in params else LABELS[name]
        if action.ref:
            params["ref"] = action.ref
        if name == "label":
            nodes = sorted(node.name for node in await self.cluster.nodes.list() if node.runs_tasks)
            text = f"Label {action.ref or 'a node'} {params['key']}={params['value']}"
            return Offer(text, name, params, options={"ref": nodes})
        target = self.services.get(action.ref)
        if target is None:
            return Offer(label, name, params, stack=self.stack, service=self.service_id)
        if name == "edit":
            return offer_edit(target)
        if name == "recover-service":
            path = await find_recovery_path(self.cluster, target.name)
            return Offer(label, name, service=target.id, href=path)
        # These changes run a spec that the user must be allowed to submit.
        revision = {"rollback": target.previous_revision, "run-job": target.revision}.get(name)
        return Offer(label, name, params, service=target.id, revision=revision)
