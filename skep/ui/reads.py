"""Reads for single things that a user opens on the page, beyond what all viewers see."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest

import msgspec

from skep.client import Cluster
from skep.domain.base import SECOND_NS, Struct
from skep.domain.messages.history import HistoryOf
from skep.domain.rows.images import image_users
from skep.domain.rows.objects import Revision, Task
from skep.domain.rows.people import Rights
from skep.domain.rows.stacks import StackRevision
from skep.explain import diagnosis
from skep.explain import diff as differ
from skep.explain.jobs import explain_any
from skep.explain.services import Finding
from skep.explain.stack_diagnosis import StackStory
from skep.explain.stacks import partial_note
from skep.ui import backfill, output, stacks
from skep.ui.accounts import compute
from skep.ui.calls import Calls, Given, Wrong, number, text
from skep.ui.core import viewmodels
from skep.ui.users import allowed_with

# The newest tasks of a service, ended ones included.
TASKS_SHOWN = 200
# Configs may be larger than a page can show.
CONTENT_SHOWN_BYTES = 64 * 1024


class PastTask(Struct, frozen=True, kw_only=True):
    """A task of a service, also one that has ended. `slot` is as people call it. The user may run
    programs in one that `has_terminal`."""

    id: str
    name: str
    slot: str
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


class PastRevision(Struct, frozen=True, kw_only=True):
    """A spec that a service has or had. `what` says what it changed, or where it came from. The
    user may return to one that `can_return`."""

    number: int
    created: float
    image: str
    what: str
    is_present: bool = False
    can_return: bool = False


class ServiceStory(Struct, frozen=True, kw_only=True):
    """All about one service. `may` is what the user may do with it; see `skep.ui.users`. Its
    `settings` are as a stack file has them."""

    id: str
    name: str
    summary: str
    is_well: bool
    may: tuple[str, ...]
    findings: tuple[Finding, ...]
    tasks: tuple[PastTask, ...]
    revisions: tuple[PastRevision, ...]
    spec: dict[str, object]
    settings: str


async def service(cluster: Cluster, given: Given) -> ServiceStory:
    """A service: why it is as it is, its tasks, and its revisions."""
    scene = await cluster.services.scene(text(given, "ref"), at=str(given.get("at", "")))
    service, story = scene.service, await compute(explain_any, scene)
    rights = await cluster.people.rights(service=service.id)
    names = {str(node.id): node.name for node in scene.nodes}
    newest = sorted(scene.tasks, key=lambda task: (task.is_terminal, task.slot, -task.created_ns))
    return ServiceStory(
        id=service.id,
        name=service.name,
        summary=story.summary,
        is_well=story.is_well,
        may=allowed_with(service, rights),
        findings=story.findings,
        tasks=tuple(_task(task, names, rights) for task in newest[:TASKS_SHOWN]),
        revisions=await compute(_revisions, scene.revisions, service.revision, rights),
        spec=msgspec.to_builtins(service.spec),
        settings=await compute(stacks.settings, service.spec),
    )


def _task(task: Task, nodes: dict[str, str], rights: Rights) -> PastTask:
    status = task.status
    ended_ns = task.ended_ns or task.healthy_ns or status.since_ns or task.created_ns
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
        created=viewmodels.seconds(task.created_ns),
        since=viewmodels.seconds(ended_ns),
        error=status.error or status.message,
        exit_code=status.exit_code,
        has_terminal=viewmodels.has_process(task) and task.revision in rights.program_revisions,
    )


def _revisions(kept: Sequence[Revision], present: int, rights: Rights) -> tuple[PastRevision, ...]:
    """Revisions with what each has changed, the newest first."""
    found = []
    for place, each in enumerate(kept):
        before = kept[place + 1] if place + 1 < len(kept) else None
        changes = differ.summary(differ.changes(before.spec, each.spec)) if before else ""
        found.append(
            PastRevision(
                number=each.number,
                created=viewmodels.seconds(each.created_ns),
                image=each.spec.task.run.image,
                what=each.note if each.note not in ("", "updated") else changes or each.note,
                is_present=each.number == present,
                can_return=each.number != present and each.number in rights.revisions,
            )
        )
    return tuple(found)


async def diff(cluster: Cluster, given: Given) -> dict[str, object]:
    """The lines that differ between two revisions of a service; by default the last two."""
    kept = await cluster.services.history(text(given, "ref"))
    specs = {each.number: each.spec for each in kept}
    new = number(given, "new") or max(specs)
    old = number(given, "old") or max((each for each in specs if each < new), default=new)
    for each in (old, new):
        if each not in specs:
            raise Wrong(f"revision {each} isn't kept; there are {', '.join(map(str, specs))}")
    changes = await compute(differ.changes, specs[old], specs[new])
    return {"old": old, "new": new, "lines": tuple(differ.lines(changes))}


class StackPage(Struct, frozen=True, kw_only=True):
    """All about one stack: why it is as it is, its revisions, and its present file. The user
    `can_deploy` another one."""

    name: str
    revision: int
    story: StackStory
    revisions: tuple[PastRevision, ...]
    file: str
    can_deploy: bool
    can_read_output: bool


async def stack(cluster: Cluster, given: Given) -> StackPage:
    """A stack."""
    found = await cluster.stacks.get(text(given, "ref"))
    rights = await cluster.people.rights(stack=found.name)
    kept = await cluster.stacks.history(found.id)
    return StackPage(
        name=found.name,
        revision=found.revision,
        story=await cluster.stacks.why(found.id, at=str(given.get("at", ""))),
        revisions=tuple(
            PastRevision(
                number=row.number,
                created=viewmodels.seconds(row.created_ns),
                image="",
                what=what,
                is_present=row.number == found.revision,
                can_return=row.number != found.revision and not rights.refusal,
            )
            for row, what in zip(kept, await compute(_describe_all, kept), strict=True)
        ),
        file=await compute(stacks.write, found.spec),
        can_deploy=not rights.refusal,
        can_read_output=rights.can_read_output,
    )


def _describe_all(revisions: Sequence[StackRevision]) -> list[str]:
    """Summarize the changes of each revision, given the latest first."""
    return [_describe(before, after) for after, before in zip_longest(revisions, revisions[1:])]


def _describe(before: StackRevision | None, after: StackRevision) -> str:
    changes = "" if before is None else differ.stack_summary(before.spec, after.spec)
    return "; ".join(filter(None, (after.note or changes, partial_note(after))))


async def network(cluster: Cluster, given: Given) -> dict[str, object]:
    """A network with its services, and whether all nodes have applied the managers' state."""
    view = await cluster.networks.get(text(given, "ref"))
    answer = await cluster.networks.diagnose()
    names = {str(node.id): node.name for node in await cluster.nodes.list()}
    report = diagnosis.report(answer, names, answer.version)
    nodes = [
        {
            "node": each.node,
            "plane": each.plane,
            "status": diagnosis.status(each, answer.version),
            "facts": each.facts,
        }
        for each in report.nodes
    ]
    return {
        "services": view.services,
        "tasks": view.tasks,
        "is_well": report.is_well,
        "nodes": nodes,
        "details": diagnosis.details(report),
    }


async def file(cluster: Cluster, given: Given) -> dict[str, object]:
    """A config with its content, or a secret without, and the services that use it."""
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
    """All volumes, with the nodes that have them."""
    names = {str(node.id): node.name for node in await cluster.nodes.list()}
    return [
        {
            "name": view.volume.name,
            "stack": view.volume.stack,
            "nodes": sorted({names.get(at.node_id, at.node_id) for at in view.volume.places}),
            "services": view.services,
        }
        for view in await cluster.volumes.list()
    ]


async def images(cluster: Cluster, given: Given) -> list[dict[str, object]]:
    """The images that the cluster keeps itself, with the nodes that have them."""
    names = {str(node.id): node.name for node in await cluster.nodes.list()}
    users = image_users(view.service.spec for view in await cluster.services.list())
    return [
        {
            "name": f"{image.name}:{image.tag}" if image.tag else image.name,
            "digest": image.digest,
            "size": image.size_bytes,
            "pushed": image.pushed_ns // SECOND_NS,
            "nodes": sorted(names.get(at.node_id, "") for at in image.copies if at.is_complete),
            "services": users.get(image.id, ()),
        }
        for image in await cluster.images.list()
    ]


async def history(cluster: Cluster, given: Given) -> dict[str, object]:
    """Curves of things of one kind, and their marks; of one thing if the page names it, and of some
    `measures`."""
    try:
        of = HistoryOf(text(given, "of"))
    except ValueError:
        raise Wrong(f"there is no history of {text(given, 'of')[:20]!r}") from None
    names = (text(given, "ref"),) if given.get("ref") else ()
    since_s, step_s = number(given, "since") or 3600, number(given, "step") or 60
    answer = await cluster.history.get(of, *names, since_s=since_s, step_s=step_s)
    measures = str(given.get("measures", "")).split(",")
    curves: dict[str, dict[str, tuple[float, ...]]] = {}
    for curve in answer.curves:
        if measures == [""] or curve.measure in measures:
            curves.setdefault(curve.name, {})[curve.measure] = curve.points
    # In JSON, points that are not a number are null.
    return {
        "first": answer.first_s,
        "step": answer.step_s,
        "curves": curves,
        "marks": answer.marks,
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
