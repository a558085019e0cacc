"""On-demand reads for detail pages, which need more than the live state provides."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest

import msgspec

from skep.client import Cluster
from skep.domain.base import SECOND_NS, Struct
from skep.domain.messages.history import HistoryOf
from skep.domain.rows.images import image_users
from skep.domain.rows.objects import Revision, Task
from skep.domain.rows.stacks import StackRevision
from skep.domain.rows.users import Permissions
from skep.explain import diagnosis
from skep.explain import diff as differ
from skep.explain.jobs import diagnose
from skep.explain.services import Finding
from skep.explain.stack_diagnosis import StackDiagnosis
from skep.explain.stacks import partial_note
from skep.ui import backfill, output, stacks
from skep.ui.accounts import compute
from skep.ui.calls import Calls, Given, Wrong, number, text
from skep.ui.core import viewmodels
from skep.ui.users import allowed_with

# Maximum number of tasks listed for a service, including terminal tasks.
TASKS_SHOWN = 200
# Larger configs are truncated for display.
CONTENT_SHOWN_BYTES = 64 * 1024


class PastTask(Struct, frozen=True, kw_only=True):
    """A current or past task of a service."""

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


class PastRevision(Struct, frozen=True, kw_only=True):
    """A revision of a service or stack."""

    number: int
    created: float
    image: str
    what: str
    """Summary of the revision's changes or origin."""
    is_present: bool = False
    can_return: bool = False
    """Whether the user can roll back to this revision."""


class ServiceStory(Struct, frozen=True, kw_only=True):
    """The data for a service's detail page."""

    id: str
    name: str
    summary: str
    is_well: bool
    may: tuple[str, ...]
    """Actions that the user can perform on the service. See `skep.ui.users`."""
    findings: tuple[Finding, ...]
    tasks: tuple[PastTask, ...]
    revisions: tuple[PastRevision, ...]
    spec: dict[str, object]
    settings: str
    """The service's spec in stack file format."""


async def service(cluster: Cluster, given: Given) -> ServiceStory:
    """Return a service's diagnosis, tasks and revisions."""
    inputs = await cluster.services.diagnosis_input(
        text(given, "ref"), cli_flags=str(given.get("at", ""))
    )
    service, explanation = inputs.service, await compute(diagnose, inputs)
    permissions = await cluster.users.permissions(service=service.id)
    names = {str(node.id): node.name for node in inputs.nodes}
    sorted_tasks = sorted(
        inputs.tasks, key=lambda task: (task.is_terminal, task.slot, -task.created_at_ns)
    )
    return ServiceStory(
        id=service.id,
        name=service.name,
        summary=explanation.summary,
        is_well=explanation.is_healthy,
        may=allowed_with(service, permissions),
        findings=explanation.findings,
        tasks=tuple(_task(task, names, permissions) for task in sorted_tasks[:TASKS_SHOWN]),
        revisions=await compute(_revisions, inputs.revisions, service.revision, permissions),
        spec=msgspec.to_builtins(service.spec),
        settings=await compute(stacks.settings, service.spec),
    )


def _task(task: Task, nodes: dict[str, str], rights: Permissions) -> PastTask:
    status = task.status
    changed_at_ns = (
        task.finished_at_ns or task.healthy_at_ns or status.since_ns or task.created_at_ns
    )
    look = viewmodels.look_of(task)
    pinned = nodes.get(task.pinned_node_id or "", "")
    return PastTask(
        id=task.id,
        name=task.name,
        slot=pinned or str(task.slot),
        node=nodes.get(task.node_id or "", task.node_id or ""),
        look=look,
        state=status.state.value,
        wanted=task.desired_state.value,
        revision=task.revision,
        created=viewmodels.seconds(task.created_at_ns),
        since=viewmodels.seconds(changed_at_ns),
        error=status.error or status.message,
        exit_code=status.exit_code,
        has_terminal=viewmodels.has_process(task) and task.revision in rights.exec_revisions,
    )


def _revisions(
    kept: Sequence[Revision], present: int, rights: Permissions
) -> tuple[PastRevision, ...]:
    """Return the revisions with a summary of their changes, latest first."""
    details = []
    for index, revision in enumerate(kept):
        previous = kept[index + 1] if index + 1 < len(kept) else None
        changes = differ.summary(differ.changes(previous.spec, revision.spec)) if previous else ""
        details.append(
            PastRevision(
                number=revision.number,
                created=viewmodels.seconds(revision.created_at_ns),
                image=revision.spec.task.run.image,
                what=revision.note
                if revision.note not in ("", "updated")
                else changes or revision.note,
                is_present=revision.number == present,
                can_return=revision.number != present and revision.number in rights.revisions,
            )
        )
    return tuple(details)


async def diff(cluster: Cluster, given: Given) -> dict[str, object]:
    """Return the diff between two revisions of a service, by default the latest two."""
    revisions = await cluster.services.history(text(given, "ref"))
    specs = {revision.number: revision.spec for revision in revisions}
    new = number(given, "new") or max(specs)
    old = number(given, "old") or max(
        (revision for revision in specs if revision < new), default=new
    )
    for revision in (old, new):
        if revision not in specs:
            raise Wrong(
                f"revision {revision} not found; available revisions: {', '.join(map(str, specs))}"
            )
    changes = await compute(differ.changes, specs[old], specs[new])
    return {"old": old, "new": new, "lines": tuple(differ.lines(changes))}


class StackPage(Struct, frozen=True, kw_only=True):
    """The data for a stack's detail page: its diagnosis, revisions and current stack file."""

    name: str
    revision: int
    story: StackDiagnosis
    revisions: tuple[PastRevision, ...]
    file: str
    can_deploy: bool
    can_read_output: bool


async def stack(cluster: Cluster, given: Given) -> StackPage:
    """Return a stack's diagnosis, revisions and stack file."""
    current = await cluster.stacks.get(text(given, "ref"))
    permissions = await cluster.users.permissions(stack=current.name)
    revisions = await cluster.stacks.history(current.id)
    return StackPage(
        name=current.name,
        revision=current.revision,
        story=await cluster.stacks.why(current.id, cli_flags=str(given.get("at", ""))),
        revisions=tuple(
            PastRevision(
                number=row.number,
                created=viewmodels.seconds(row.created_at_ns),
                image="",
                what=summary,
                is_present=row.number == current.revision,
                can_return=row.number != current.revision and not permissions.refusal,
            )
            for row, summary in zip(revisions, await compute(_describe_all, revisions), strict=True)
        ),
        file=await compute(stacks.write, current.spec),
        can_deploy=not permissions.refusal,
        can_read_output=permissions.can_read_logs,
    )


def _describe_all(revisions: Sequence[StackRevision]) -> list[str]:
    """Summarize the changes of each revision, given the latest first."""
    return [_describe(before, after) for after, before in zip_longest(revisions, revisions[1:])]


def _describe(before: StackRevision | None, after: StackRevision) -> str:
    changes = "" if before is None else differ.stack_summary(before.spec, after.spec)
    return "; ".join(filter(None, (after.note or changes, partial_note(after))))


async def network(cluster: Cluster, given: Given) -> dict[str, object]:
    """Return a network's services and whether every node has applied the desired state."""
    view = await cluster.networks.get(text(given, "ref"))
    response = await cluster.networks.diagnose()
    names = {str(node.id): node.name for node in await cluster.nodes.list()}
    report = diagnosis.build_report(response, names, response.version)
    nodes = [
        {
            "node": node_report.node,
            "plane": node_report.plane,
            "status": diagnosis.status(node_report, response.version),
            "facts": node_report.facts,
        }
        for node_report in report.nodes
    ]
    return {
        "services": view.services,
        "tasks": view.tasks,
        "is_well": report.is_healthy,
        "nodes": nodes,
        "details": diagnosis.details(report),
    }


async def file(cluster: Cluster, given: Given) -> dict[str, object]:
    """Return a config or secret and the services that use it. Secret data is never included."""
    if given.get("is_secret"):
        secret = await cluster.secrets.get(text(given, "ref"))
        return {"services": secret.services, "labels": dict(secret.labels)}
    view = await cluster.configs.get(text(given, "ref"))
    data, spec = view.config.spec.data, view.config.spec
    return {
        "services": view.services,
        "labels": dict(spec.labels),
        "content": data[:CONTENT_SHOWN_BYTES].decode(errors="replace"),
        "size": len(data),
    }


async def volumes(cluster: Cluster, given: Given) -> list[dict[str, object]]:
    """Return all volumes and the nodes that store them."""
    names = {str(node.id): node.name for node in await cluster.nodes.list()}
    return [
        {
            "name": view.volume.name,
            "stack": view.volume.stack,
            "nodes": sorted(
                {
                    names.get(location.node_id, location.node_id)
                    for location in view.volume.locations
                }
            ),
            "services": view.services,
        }
        for view in await cluster.volumes.list()
    ]


async def images(cluster: Cluster, given: Given) -> list[dict[str, object]]:
    """Return the images in the built-in registry and the nodes that store them."""
    names = {str(node.id): node.name for node in await cluster.nodes.list()}
    users = image_users(view.service.spec for view in await cluster.services.list())
    return [
        {
            "name": f"{image.name}:{image.tag}" if image.tag else image.name,
            "digest": image.digest,
            "size": image.size_bytes,
            "pushed": image.pushed_at_ns // SECOND_NS,
            "nodes": sorted(
                names.get(replica.node_id, "") for replica in image.copies if replica.is_complete
            ),
            "services": users.get(image.id, ()),
        }
        for image in await cluster.images.list()
    ]


async def history(cluster: Cluster, given: Given) -> dict[str, object]:
    """Return time series and annotations for one kind of object.

    The optional `ref` and `measures` parameters select a single object and specific metrics.
    """
    try:
        kind = HistoryOf(text(given, "of"))
    except ValueError:
        raise Wrong(f"unknown history type {text(given, 'of')[:20]!r}") from None
    names = (text(given, "ref"),) if given.get("ref") else ()
    since_s, step_s = number(given, "since") or 3600, number(given, "step") or 60
    response = await cluster.history.get(kind, *names, since_s=since_s, step_s=step_s)
    measures = str(given.get("measures", "")).split(",")
    series_by_name: dict[str, dict[str, tuple[float, ...]]] = {}
    for series in response.series:
        if measures == [""] or series.measure in measures:
            series_by_name.setdefault(series.name, {})[series.measure] = series.points
    # NaN points are encoded as null in JSON.
    return {
        "first": response.first_s,
        "step": response.step_s,
        "curves": series_by_name,
        "marks": response.annotations,
    }


READS: Calls = {
    "history": history,
    "images": images,
    "lines": output.around,
    "past": backfill.past,
    "service": service,
    "diff": diff,
    "stack": stack,
    "network": network,
    "file": file,
    "volumes": volumes,
}
