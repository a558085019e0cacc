"""On-demand reads for detail pages, which need data beyond the live state."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from skep.client import Cluster
from skep.domain.base import Struct
from skep.domain.members import find_leader
from skep.domain.messages.history import HistoryScope
from skep.domain.rows.objects import Revision, Task
from skep.domain.rows.users import Permissions
from skep.explain import diagnosis, releases
from skep.explain import diff as differ
from skep.explain.changelog import Release, describe_revisions, list_releases
from skep.explain.conditions import describe_status
from skep.explain.jobs import diagnose
from skep.explain.series import has_other_protocols
from skep.explain.services import Finding
from skep.explain.stack_diagnosis import StackDiagnosis
from skep.ui import backfill, operations, output, rotation, stacks
from skep.ui.accounts import compute
from skep.ui.calls import BadRequest, Params, Read, optional_int, require_str
from skep.ui.core import viewmodels
from skep.ui.users import allowed_service_actions

# Maximum number of tasks listed for a service, including terminal tasks.
MAX_TASKS = 200
# Larger configs are truncated for display.
MAX_CONTENT_BYTES = 64 * 1024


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


class RevisionDetails(Struct, frozen=True, kw_only=True):
    """A service or stack revision, as shown on a detail page."""

    number: int
    created: float
    image: str
    what: str
    """Summary of the revision's changes or origin."""
    is_present: bool = False
    can_return: bool = False
    """Whether the user can roll back to this revision."""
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
    may: tuple[str, ...]
    """Actions that the user can perform on the service. See `skep.ui.users`."""
    findings: tuple[Finding, ...]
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
    return ServiceDetails(
        id=service.id,
        name=service.name,
        summary=explanation.summary,
        is_healthy=explanation.is_healthy,
        may=allowed_service_actions(service, permissions),
        findings=explanation.findings,
        tasks=tuple(
            _build_task(task, names, permissions, leader) for task in sorted_tasks[:MAX_TASKS]
        ),
        revisions=await compute(_build_revisions, inputs.revisions, service.revision, permissions),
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
    )


def _build_revisions(
    revisions: Sequence[Revision], current: int, permissions: Permissions
) -> tuple[RevisionDetails, ...]:
    """Return the revisions with a summary of their changes, latest first."""
    summaries = describe_revisions(revisions)
    return tuple(
        RevisionDetails(
            number=revision.number,
            created=viewmodels.to_seconds(revision.created_at_ns),
            image=revision.spec.task.run.image,
            what=summaries[revision.number],
            is_present=revision.number == current,
            can_return=revision.number != current and revision.number in permissions.revisions,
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
    story: StackDiagnosis
    revisions: tuple[RevisionDetails, ...]
    file: str
    can_deploy: bool
    can_read_logs: bool


async def stack(cluster: Cluster, params: Params) -> StackDetails:
    """Return a stack's diagnosis, revisions and stack file."""
    current = await cluster.stacks.get(require_str(params, "ref"))
    permissions = await cluster.users.permissions(stack=current.name)
    services = await cluster.stacks.service_history(current.id)
    entries = await compute(list_releases, await cluster.stacks.history(current.id), services)
    return StackDetails(
        name=current.name,
        revision=current.revision,
        story=await cluster.stacks.why(current.id, cli_flags=str(params.get("at", ""))),
        revisions=tuple(_build_release(entry, current.revision, permissions) for entry in entries),
        file=await compute(stacks.write, current.spec),
        can_deploy=not permissions.denial_reason,
        can_read_logs=permissions.can_read_logs,
    )


def _build_release(entry: Release, current: int, permissions: Permissions) -> RevisionDetails:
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
        can_return=row is not None and row.number != current and not permissions.denial_reason,
    )


async def network(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return a network's services and whether every node has applied the desired state."""
    view = await cluster.networks.get(require_str(params, "ref"))
    response = await cluster.networks.diagnose()
    names = {str(node.id): node.name for node in await cluster.nodes.list()}
    report = diagnosis.build_report(response, names, response.version)
    nodes = [
        {
            "node": node_report.node,
            "plane": node_report.plane,
            "status": diagnosis.status(node_report, response.version),
            "details": node_report.details,
        }
        for node_report in report.nodes
    ]
    return {
        "services": view.services,
        "tasks": view.tasks,
        "is_healthy": report.is_healthy,
        "nodes": nodes,
        "details": diagnosis.details(report),
    }


async def file(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return a config or secret and the services that use it. Secret data is never included."""
    if params.get("is_secret"):
        secret = await cluster.secrets.get(require_str(params, "ref"))
        rotate = rotation.list_offers(secret)
        return {"services": secret.services, "labels": dict(secret.labels), "rotate": rotate}
    view = await cluster.configs.get(require_str(params, "ref"))
    data, spec = view.config.spec.data, view.config.spec
    return {
        "services": view.services,
        "labels": dict(spec.labels),
        "content": data[:MAX_CONTENT_BYTES].decode(errors="replace"),
        "size": len(data),
    }


async def history(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return time series and annotations for one kind of object.

    The optional `ref` and `measures` parameters select a single object and specific metrics.
    """
    try:
        kind = HistoryScope(require_str(params, "of"))
    except ValueError:
        raise BadRequest(f"unknown history type {require_str(params, 'of')[:20]!r}") from None
    names = (require_str(params, "ref"),) if params.get("ref") else ()
    since_s, step_s = optional_int(params, "since") or 3600, optional_int(params, "step") or 60
    response = await cluster.history.get(kind, *names, since_s=since_s, step_s=step_s)
    measures = str(params.get("measures", "")).split(",")
    series_by_name: dict[str, dict[str, tuple[float, ...]]] = {}
    is_redundant = kind is HistoryScope.PROTOCOLS and not has_other_protocols(response.series)
    for series in () if is_redundant else response.series:
        if measures == [""] or series.measure in measures:
            series_by_name.setdefault(series.name, {})[series.measure] = series.points
    # NaN points are encoded as null in JSON.
    return {
        "first": response.first_at_s,
        "step": response.step_s,
        "series": series_by_name,
        "annotations": response.annotations,
    }


READS = (
    Read("history", "Control/GetHistory", history),
    Read("lines", "Control/ReadLogs", output.read_context),
    Read("past", "Control/Watch", backfill.read_steps),
    Read("service", "Control/GetService", service),
    Read("diff", "Control/ListRevisions", diff),
    Read("stack", "Control/GetStack", stack),
    Read("network", "Control/DiagnoseNetwork", network),
    Read("file", "Control/GetConfig", file),
    Read("operations", "Control/ListOperations", operations.operations),
)
