"""Fetches the objects needed to diagnose a service or a stack."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping, Sequence

from skep.client import conflicts
from skep.client.calls import Caller
from skep.client.errors import ClientError, NotFound
from skep.client.git_sources import GitSources
from skep.client.history import History
from skep.client.images import Images
from skep.client.objects import Networks, Nodes, Services, Tasks
from skep.client.stacks import Stacks
from skep.domain.crashes import CrashFinder
from skep.domain.messages.control import ServiceView, StackView
from skep.domain.messages.history import HistoryScope
from skep.domain.rows.images import Image, image_users
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.domain.stackstatus import is_settled
from skep.explain import encryption, releases
from skep.explain.images import find_lost_copies
from skep.explain.jobs import diagnose
from skep.explain.services import DiagnosisInput, Observation
from skep.explain.slowness import RELEASES, ServiceMetrics, findings
from skep.explain.stack_diagnosis import StackDiagnosis, explain
from skep.explain.text import pluralize

QUARTER_S, HOUR_S, DAY_S = 900, 3600, 86400


async def fetch_diagnosis_input(caller: Caller, ref: str, cli_flags: str = "") -> DiagnosisInput:
    """Fetch the diagnosis input for a service, or for a task's service; see `Services.why`."""
    services, tasks = Services(caller), Tasks(caller)
    view = await _find_service(services, tasks, ref)
    spec, nodes = view.service.spec, await Nodes(caller).list()
    service_tasks = await tasks.list(service=view.service.id, all=True)
    route_findings = await conflicts.fetch_route_findings(services, [spec])
    return DiagnosisInput(
        view=view,
        tasks=service_tasks,
        nodes=nodes,
        revisions=await services.history(view.service.id),
        extra_findings=(
            *route_findings.get(spec.name, ()),
            *await _fetch_encryption_findings(caller, view, nodes),
            *_image_findings(view, await _fetch_images(caller, [view]), nodes),
            *await _fetch_findings(History(caller), view, service_tasks, nodes),
        ),
        now_ns=caller.clock.wall(),
        cli_flags=cli_flags,
    )


async def diagnose_stack(caller: Caller, ref: str, cli_flags: str = "") -> StackDiagnosis:
    """Diagnose a stack; see `Stacks.why`."""
    services = Services(caller)
    stack_view = await Stacks(caller).status(ref)
    nodes = await Nodes(caller).list()
    tasks: dict[str, list[Task]] = {}
    for task in await Tasks(caller).list(stack=stack_view.stack.id, all=True):
        tasks.setdefault(task.service_id, []).append(task)
    route_findings = await conflicts.fetch_route_findings(
        services, [view.service.spec for view in stack_view.services]
    )
    images = await _fetch_images(caller, stack_view.services)
    diagnoses = [
        diagnose(
            DiagnosisInput(
                view=view,
                tasks=tasks.get(view.service.id, ()),
                nodes=nodes,
                # The diagnosis of a healthy service does not mention revisions.
                revisions=() if is_settled(view) else await services.history(view.service.id),
                extra_findings=(
                    *route_findings.get(view.service.name, ()),
                    *_image_findings(view, images, nodes),
                    *await _fetch_encryption_findings(caller, view, nodes),
                ),
                now_ns=caller.clock.wall(),
                cli_flags=cli_flags,
            )
        )
        for view in stack_view.services
    ]
    regressions = await _fetch_regressions(caller, stack_view, tasks, nodes)
    diagnosis = explain(stack_view, diagnoses, caller.clock.wall(), cli_flags, regressions)
    for source in await GitSources(caller).status(stack_view.stack.name):
        from skep.explain.following import extend_diagnosis

        diagnosis = extend_diagnosis(diagnosis, source, caller.clock.wall(), cli_flags)
    return diagnosis


async def _fetch_encryption_findings(
    caller: Caller, view: ServiceView, nodes: Sequence[Node]
) -> list[Observation]:
    """Report the nodes that a global service omits because they cannot encrypt."""
    spec = view.service.spec
    if not (skipped := encryption.find_skipped_nodes(spec, nodes)):
        return []
    networks = (item.network for item in await Networks(caller).list())
    if not encryption.uses_encryption(spec, networks):
        return []
    count = pluralize(len(skipped), "node")
    return [
        Observation(
            subject="service",
            message=f"has no task on {count} that cannot use its encrypted network",
            advice=encryption.describe_missing_encryption(skipped),
        )
    ]


async def _fetch_regressions(
    caller: Caller, view: StackView, tasks: Mapping[str, Sequence[Task]], nodes: Sequence[Node]
) -> list[Observation]:
    """Return the crashes and HTTP errors that can be attributed to a release."""
    services = {item.service.name: item.service for item in view.services}
    nodes_by_id = {str(node.id): node for node in nodes}
    revisions = await Stacks(caller).history(view.stack.id)
    origins = {name: releases.find_introduction(revisions, row) for name, row in services.items()}
    findings: list[Observation | None] = [
        *releases.describe_suspects(view.stack.name, list(services.values()), revisions)
    ]
    for name, release in origins.items():
        service = services[name]
        if release is None or service.spec.mode.is_job:
            continue
        changed = [other for other, origin in origins.items() if origin is release]
        # Services start while the release is rolled out, which is not a recovery from an outage.
        updates = (services[other].update for other in changed)
        since_ns = max(
            (update.started_at_ns for update in updates if update), default=release.created_at_ns
        )
        watch = view.stack.watch
        if watch is not None and watch.revision == release.number:
            since_ns = watch.started_at_ns
        finder = CrashFinder(
            view.stack.spec,
            changed,
            since_ns,
            services.get,
            lambda service_id: tasks.get(service_id, ()),
            nodes_by_id.get,
        )
        findings.append(releases.find_crash_regression(finder, service, release))
    return [finding for finding in findings if finding is not None]


async def _find_service(services: Services, tasks: Tasks, ref: str) -> ServiceView:
    try:
        return await services.get(ref)
    except NotFound:
        with contextlib.suppress(NotFound):
            return await services.get((await tasks.get(ref)).service_id)
        raise


async def _fetch_images(caller: Caller, views: Iterable[ServiceView]) -> tuple[Image, ...]:
    return await Images(caller).list() if image_users(view.service.spec for view in views) else ()


def _image_findings(
    view: ServiceView, images: Iterable[Image], nodes: Sequence[Node]
) -> list[Observation]:
    findings = find_lost_copies(view.service.spec, images, nodes)
    return [Observation("image", message, advice) for message, advice in findings]


async def _fetch_findings(
    history: History, view: ServiceView, tasks: Iterable[Task], nodes: Iterable[Node]
) -> list[Observation]:
    """Return performance findings for a running service, or none if metrics are unavailable."""
    if not view.running:
        return []
    name = view.service.name
    live = [task for task in tasks if not task.is_terminal]
    nodes_by_id = {node.id: node for node in nodes}
    slots = {
        f"{name}.{t.slot_name}": nodes_by_id[t.node_id] for t in live if t.node_id in nodes_by_id
    }
    is_blamed = any(route.release for route in view.service.failing_routes)
    with contextlib.suppress(ClientError):
        since_s, step_s = await _query_range(history, view)
        metrics = ServiceMetrics(
            service=await history.get(HistoryScope.SERVICES, name, since_s=since_s, step_s=step_s),
            hosts=await history.get(HistoryScope.HOSTS, name, since_s=since_s, step_s=step_s),
            tasks=await history.get(HistoryScope.TASKS, *slots, since_s=60, step_s=5),
            nodes=await history.get(
                HistoryScope.NODES, *{node.name for node in slots.values()}, since_s=60, step_s=5
            ),
        )
        return findings(name, metrics, slots, is_blamed=is_blamed)
    return []


async def _query_range(history: History, view: ServiceView) -> tuple[int, int]:
    """Return the `since_s` and `step_s` of a query that covers the service's latest update."""
    response = await history.get(
        HistoryScope.SERVICES, view.service.name, since_s=DAY_S, step_s=900
    )
    last_update_s = max(
        (mark.at_s for mark in response.annotations if mark.kind in RELEASES), default=0
    )
    return _range_covering(response.first_at_s + DAY_S - last_update_s)


def _range_covering(age_s: int) -> tuple[int, int]:
    if age_s < QUARTER_S:
        return 2 * QUARTER_S, 10
    return (HOUR_S, 60) if age_s < HOUR_S // 2 else (DAY_S, QUARTER_S)
