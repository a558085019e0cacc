"""The data of the pages of a service and of a stack."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from skep.client import Cluster
from skep.domain.base import Struct, replace
from skep.domain.confidential import conceal
from skep.domain.members import find_leader
from skep.domain.messages.control import ServiceUrl, ServiceView, StackView
from skep.domain.rows.objects import Revision, Task
from skep.domain.rows.stacks import StackRevision
from skep.domain.rows.updates import RevisionOutcome, UpdateState
from skep.domain.rows.users import Permissions
from skep.explain import diff as differ
from skep.explain import following, releases
from skep.explain.changelog import Release, describe_revisions, list_releases
from skep.explain.conditions import describe_status
from skep.explain.jobs import diagnose
from skep.explain.services import Finding
from skep.explain.stack_diagnosis import StackDiagnosis
from skep.explain.stacks import waiting_reasons
from skep.ui import lifecycle, rollouts, stacks
from skep.ui.accounts import compute
from skep.ui.calls import BadRequest, Params, Read, optional_int, require_str
from skep.ui.core import viewmodels
from skep.ui.diagnosis import (
    Alert,
    Remedies,
    describe_failure,
    find_node_loss,
    is_routine,
    name_release,
    without_repeats,
)
from skep.ui.offers import Offer
from skep.ui.services import offer_changes

# Maximum number of tasks listed for a service, including terminal tasks.
MAX_TASKS = 200

_UNDONE = (
    RevisionOutcome.ROLLED_BACK,
    RevisionOutcome.PARTIALLY_ROLLED_BACK,
    RevisionOutcome.ABORTED,
)


class TaskDetails(Struct, frozen=True, kw_only=True, omit_defaults=False):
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


class RevisionDetails(Struct, frozen=True, kw_only=True, omit_defaults=False):
    """A service or stack revision, as shown on a detail page."""

    number: int
    created: float
    image: str
    what: str
    """Summary of the revision's changes or origin."""
    can_return: bool = False
    """Whether the revision can be restored."""
    offers: tuple[Offer, ...] = ()
    can_compare: bool = False
    """Whether a service's revision has a retained predecessor."""
    outcome: str = ""
    author: str = ""
    message: str = ""
    commit: str = ""
    """This and the following fields are set only for a stack's revisions."""
    is_dirty: bool = False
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
    rollout: rollouts.Rollout | None
    alert: Alert | None
    """Absent unless something is wrong or slow."""
    last_release: int
    """The revision that an alert about a release refers to."""
    findings: tuple[Finding, ...]
    """The whole diagnosis, which is shown on request."""
    tasks: tuple[TaskDetails, ...]
    revisions: tuple[RevisionDetails, ...]
    spec: dict[str, object]
    """Without confidential values."""
    settings: str
    """The service's spec in stack file format."""
    masked_settings: str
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
    deploys = await cluster.stacks.history(service.stack_id) if service.stack_id else ()
    revisions = await compute(_build_revisions, inputs.revisions, deploys, service.revision)
    rollout = rollouts.describe_services([service])
    shown = () if rollout is None else rollout.offers
    loss = find_node_loss(inputs.view, inputs.tasks, inputs.nodes)
    is_quiet = is_routine(inputs.view, inputs.tasks, inputs.now_ns)
    alert = await remedies.build_alert(
        () if is_quiet else explanation.findings,
        shown,
        describe_failure(service.update, _name_releases(deploys), [inputs.view]),
        loss if inputs.view.is_converged or _is_short(inputs.view) else None,
    )
    offers = offer_changes(inputs.view, [row.number for row in inputs.revisions])
    return ServiceDetails(
        id=service.id,
        name=service.name,
        summary=explanation.summary,
        is_healthy=explanation.is_healthy,
        can_read_logs=permissions.can_read_logs,
        offers=without_repeats(offers, (*shown, *(() if alert is None else alert.offers))),
        job=lifecycle.describe_job(inputs.view),
        rollout=rollout,
        alert=alert,
        last_release=service.update.revision if service.update else 0,
        findings=explanation.findings,
        tasks=tuple(
            _build_task(task, names, permissions, leader) for task in sorted_tasks[:MAX_TASKS]
        ),
        revisions=tuple(_offer_return(row, service.name, service.id) for row in revisions),
        spec=msgspec.to_builtins(conceal(service.spec)),
        autoscaling=explanation.autoscaling,
        settings=await compute(stacks.settings, service.spec),
        masked_settings=await compute(stacks.settings, conceal(service.spec)),
    )


def _is_short(view: ServiceView) -> bool:
    return view.running < view.desired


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


def _build_revisions(
    revisions: Sequence[Revision], deploys: Sequence[StackRevision], current: int
) -> tuple[RevisionDetails, ...]:
    """Return a service's revisions, latest first, named like the deploys that created them."""
    summaries, messages = describe_revisions(revisions), _name_releases(deploys)
    authors = {row.number: releases.describe_author(row) for row in deploys}
    return tuple(
        RevisionDetails(
            number=revision.number,
            created=viewmodels.to_seconds(revision.created_at_ns),
            image=revision.spec.task.run.image,
            what=summaries[revision.number],
            message=messages.get(revision.number, ""),
            author=authors.get(revision.number, ""),
            can_return=revision.number != current,
            can_compare=revision.predecessor in summaries,
            outcome=releases.describe_outcome(revision.outcome),
        )
        for revision in revisions
    )


def _name_releases(deploys: Sequence[StackRevision]) -> dict[int, str]:
    """Return each revision's message. A rollback without one is named after what it restores."""
    messages = {row.number: row.message for row in deploys}
    for row in deploys:
        if row.restores and not row.message:
            kind = "Automatic rollback" if row.is_automatic else "Rollback"
            kind = kind if row.partial is None else "Partial rollback"
            messages[row.number] = f"{kind} to {name_release(row.restores, messages)}"
    return messages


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
    pair = specs[old], specs[new]
    changes, caveats = await compute(differ.release_changes, *pair), differ.list_caveats(pair)
    masked = await compute(differ.conceal_changes, changes, *pair)
    return {
        "old": old,
        "new": new,
        "lines": (*differ.lines(changes), *caveats),
        "masked_lines": (*differ.lines(masked), *caveats),
    }


class StackDetails(Struct, frozen=True, kw_only=True):
    """The data for a stack's page. See `ServiceDetails` for the fields that both have."""

    name: str
    revision: int
    current_release: int | None
    """The latest release that has completed. Absent during a rollback, and after `skep down`."""
    urls: tuple[ServiceUrl, ...]
    offers: tuple[Offer, ...]
    removal: Offer
    rollout: rollouts.Rollout | None
    alert: Alert | None
    last_release: int
    findings: tuple[Finding, ...]
    services: list[dict[str, object]]
    """The offers and the schedule of each service."""
    revisions: tuple[RevisionDetails, ...]
    file: str
    masked_file: str
    """The stack file without its confidential values."""
    can_read_logs: bool


async def stack(cluster: Cluster, params: Params) -> StackDetails:
    """Return a stack's status, diagnosis, releases and stack file."""
    view = await cluster.stacks.status(require_str(params, "ref"))
    current, views = view.stack, view.services
    name, ref = current.name, {"ref": current.name}
    changes = await cluster.stacks.service_history(current.id)
    deploys = await cluster.stacks.history(current.id)
    entries, messages = await compute(list_releases, deploys, changes), _name_releases(deploys)
    rows = (
        _build_release(item, messages.get(item.number, ""), current.revision) for item in entries
    )
    diagnosis = await cluster.stacks.why(current.id, cli_flags=str(params.get("at", "")))
    tasks = () if diagnosis.is_healthy else await cluster.tasks.list(stack=current.id, all=True)
    problems, progress = _split_findings(view, diagnosis, tasks, cluster.clock.wall())
    rollout = rollouts.describe_stack(view, {row.number for row in deploys if row.restores})
    shown = () if rollout is None else rollout.offers
    remedies = Remedies(cluster, {item.service.name: item.service for item in views}, name)
    nodes = await cluster.nodes.list() if problems else ()
    losses = (find_node_loss(item, tasks, nodes) for item in views if _is_short(item))
    alert = await remedies.build_alert(
        problems,
        shown,
        describe_failure(current.update, messages, views),
        next(filter(None, losses), None),
    )
    can_undo = rollout is None and _has_release_to_undo(entries)
    offers = (
        Offer("Edit", "deploy", stack=name, href=f"/deploy/{name}"),
        *lifecycle.offer_for_stack(current, views),
        *[Offer("Roll back", "rollback-stack", ref, stack=name)] * can_undo,
    )
    return StackDetails(
        name=name,
        revision=current.revision,
        current_release=_find_current_release(entries),
        urls=view.urls,
        offers=without_repeats(offers, () if alert is None else alert.offers),
        removal=Offer("Remove", "remove-stack", ref, title=f"Remove stack {name}", stack=name),
        rollout=rollout,
        alert=alert,
        findings=(*problems, *progress),
        last_release=current.update.revision if current.update else 0,
        services=[
            {
                "name": item.service.name,
                "offers": list(lifecycle.offer_for_service(item, name)),
                "job": lifecycle.describe_job(item),
            }
            for item in views
        ],
        revisions=tuple(_offer_return(row, name) for row in rows),
        file=await compute(stacks.write, current.spec),
        masked_file=await compute(stacks.write, conceal(current.spec)),
        can_read_logs=(await cluster.users.permissions(stack=name)).can_read_logs,
    )


def _has_release_to_undo(entries: Sequence[Release]) -> bool:
    if len(entries) < 2:
        return False
    # After an automatic rollback, a button would seem to undo the release that has failed.
    deploy = entries[0].revision
    return not (entries[1].outcome in _UNDONE if deploy is None else deploy.is_automatic)


def _find_current_release(entries: Sequence[Release]) -> int | None:
    for entry in entries:
        # A release is superseded as soon as the next one starts.
        if entry.outcome in (RevisionOutcome.CURRENT, RevisionOutcome.SUPERSEDED):
            return entry.number
        if entry.outcome in (*_UNDONE, RevisionOutcome.DOWN):
            break
    return None


def _split_findings(
    view: StackView, diagnosis: StackDiagnosis, tasks: Sequence[Task], now_ns: int
) -> tuple[list[Finding], list[Finding]]:
    """Return the findings about problems, most important first, and those about mere progress."""
    update = view.stack.update
    is_updating = update is not None and update.state is UpdateState.UPDATING
    expected = {*waiting_reasons(view), *["update"] * is_updating}
    problems, progress = list[Finding](), list[Finding]()
    for finding in diagnosis.findings:
        # The page takes the state of Git from the live state.
        if finding.subject != following.SUBJECT:
            (progress if finding.subject in expected else problems).append(finding)
    routine = {item.service.name for item in view.services if is_routine(item, tasks, now_ns)}
    for service in diagnosis.services:
        for finding in service.findings:
            if not finding.subject.startswith(service.service):
                finding = replace(finding, subject=f"{service.service} {finding.subject}")
            (progress if service.service in routine else problems).append(finding)
    return problems, progress


def _build_release(entry: Release, message: str, current: int) -> RevisionDetails:
    row = entry.revision
    return RevisionDetails(
        number=entry.number,
        created=viewmodels.to_seconds(entry.created_at_ns),
        image="",
        what=entry.changes,
        author=releases.describe_author(entry),
        commit="" if row is None else row.git_commit,
        is_dirty=row is not None and row.is_dirty,
        message=message,
        outcome=releases.describe_outcome(entry.outcome),
        failure="" if row is None else viewmodels.shorten_failure(row.failure),
        can_return=row is not None and row.number != current,
    )


READS = (
    Read("service", "Control/GetService", service),
    Read("diff", "Control/ListRevisions", diff),
    Read("stack", "Control/GetStack", stack),
)
