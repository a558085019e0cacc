"""Web UI actions that stop, start and restart the services of a stack, and that run jobs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence

from skep.client import Cluster
from skep.domain.groups import find_groups, owners_of
from skep.domain.messages.control import ServiceView, StackServicesResponse
from skep.domain.rows.objects import Service
from skep.domain.rows.problems import Phase
from skep.domain.rows.stacks import Stack
from skep.domain.spec.modes import manual_run_error
from skep.domain.spec.order import DependencyGraph
from skep.explain.jobs import describe_last_run, describe_triggers, still_stopped_text
from skep.explain.stacks import not_in_stack_error
from skep.explain.text import join_names, to_seconds
from skep.ui.calls import BadRequest, Change, Params, Plan, Result, require_str
from skep.ui.core.schedules import describe_cron
from skep.ui.offers import Offer


def _can_stop(view: ServiceView) -> bool:
    service = view.service
    is_running = service.job is not None and bool(service.job.active)
    return is_running or (service.spec.is_continuous and not service.is_stopped)


def _can_start(view: ServiceView) -> bool:
    has_failed = view.phase is Phase.GAVE_UP and not view.service.spec.mode.is_job
    return view.service.is_stopped or has_failed


def offer_for_service(view: ServiceView, stack: str | None = None) -> Iterator[Offer]:
    """Offer what applies to a service or a job now. Pass `stack` for a row on its stack's page."""
    service, name = view.service, view.service.name

    def offer(label: str, change: str) -> Offer:
        title, scope = f"{label}: {name}", "" if stack else service.id
        return Offer(label, change, {"ref": name}, title=title, stack=stack, service=scope)

    if service.is_removing or service.one_off is not None:
        return
    if service.job is not None and not (manual_run_error(service.spec) or service.is_stopped):
        yield Offer(
            "Run now",
            "run-job",
            {"ref": name},
            title=f"Run now: {name}",
            service=service.id,
            revision=service.revision,
        )
    if service.job is not None and service.spec.is_scheduled:
        is_paused = service.job.is_paused
        yield offer("Resume", "resume-job") if is_paused else offer("Pause", "pause-job")
    if service.stack_id is not None and _can_start(view):
        yield offer("Start", "start")
    if service.stack_id is not None and _can_stop(view):
        yield offer("Stop", "stop")


def offer_for_stack(stack: Stack, views: Sequence[ServiceView]) -> Iterator[Offer]:
    """Offer to start, stop and restart a stack, as far as that would change a service."""
    for label, change, applies in (
        ("Start", "start-stack", _can_start),
        ("Stop", "stop-stack", _can_stop),
        ("Restart", "restart-stack", lambda view: not view.service.spec.mode.is_job),
    ):
        if not stack.is_down and any(map(applies, views)):
            title = f"{label} stack {stack.name}"
            yield Offer(label, change, {"ref": stack.name}, title=title, stack=stack.name)


def describe_job(view: ServiceView) -> dict[str, object] | None:
    """Return a job's schedule with its last and next runs, or None if the service is no job."""
    service, job = view.service, view.service.job
    if job is None:
        return None
    halt = "stopped" if service.is_stopped else "paused" if job.is_paused else ""
    schedule, triggers = service.spec.schedule, describe_triggers(view)
    if schedule is not None and schedule.cron:
        triggers = describe_cron(schedule.cron, schedule.zone)
    return {
        "schedule": triggers,
        "last": describe_last_run(view),
        "next": halt or to_seconds(job.next_at_ns) or "not scheduled",
    }


async def _find_member(cluster: Cluster, params: Params) -> tuple[Stack, ServiceView]:
    view = await cluster.services.get(require_str(params, "ref"))
    if view.service.stack_id is None:
        raise BadRequest(not_in_stack_error(view.service))
    return await cluster.stacks.get(view.service.stack_id), view


async def _find_stack(cluster: Cluster, params: Params) -> tuple[Stack, Sequence[ServiceView]]:
    stack = await cluster.stacks.get(require_str(params, "ref"))
    return stack, await cluster.services.list(stack=stack.id)


async def _list_related(
    cluster: Cluster, stack: Stack, names: set[str], is_wanted: Callable[[ServiceView], bool]
) -> list[str]:
    views = await cluster.services.list(stack=stack.id) if names else ()
    return _list_names([view for view in views if view.service.name in names], is_wanted)


def _list_names(
    views: Sequence[ServiceView], is_wanted: Callable[[ServiceView], bool]
) -> list[str]:
    return sorted(view.service.name for view in views if is_wanted(view))


def _is_stopped(view: ServiceView) -> bool:
    return view.service.is_stopped


def _find_bound(views: Sequence[ServiceView], name: str) -> set[str]:
    """Return a service and those that use its namespaces, which stop and start with it."""
    groups = find_groups(view.service.spec for view in views)
    return {name, *(row for g in groups for row in g.find_dependents(name))}


async def _report(
    request: Awaitable[StackServicesResponse], planned: Sequence[str], verb: str
) -> Result:
    """Report where the manager's decision differs from the plan."""
    changed = (await request).changed
    notes = []
    if extra := [name for name in changed if name not in planned]:
        notes.append(f"also being {verb}: {', '.join(extra)}")
    if skipped := [name for name in planned if name not in changed]:
        notes.append(f"needed no change: {', '.join(skipped)}")
    return Result(notes=tuple(notes))


async def _describe_stop(cluster: Cluster, stack: Stack, views: Sequence[ServiceView]) -> list[str]:
    names = _list_names(views, _can_stop)
    if not names:
        raise BadRequest("nothing to stop: no selected service is running")
    effects = [f"{join_names(names)} will be stopped; replica counts and volumes are kept"]
    if any(view.service.job is not None for view in views):
        effects.append("active job runs will be ended, and schedules will start no new runs")
    effects.append("a stopped service starts again when you start, change or deploy it")
    if await cluster.git.status(stack.name):
        effects.append("warning: new commits are not deployed while a service is stopped")
    return effects


async def stop(cluster: Cluster, params: Params) -> Plan:
    """Plan to stop one service of a stack."""
    stack, view = await _find_member(cluster, params)
    name, views = view.service.name, await cluster.services.list(stack=stack.id)
    bound = _find_bound(views, name)
    selected = [row for row in views if row.service.name in bound]
    effects, names = (
        await _describe_stop(cluster, stack, selected),
        _list_names(selected, _can_stop),
    )
    graph = DependencyGraph(stack.spec.dependencies)
    for member in names:
        dependents = graph.find_dependents(member) - bound
        if running := [other for other in _list_names(views, _can_stop) if other in dependents]:
            effects.append(f"warning: {member} is a dependency of {join_names(running)}")
    return Plan(
        effects=tuple(effects),
        command=f"skep stop service/{name}",
        apply=lambda: _report(cluster.stacks.stop(stack.id, [name]), names, "stopped"),
    )


async def stop_stack(cluster: Cluster, params: Params) -> Plan:
    """Plan to stop all services of a stack."""
    stack, views = await _find_stack(cluster, params)
    names = _list_names(views, _can_stop)
    return Plan(
        effects=tuple(await _describe_stop(cluster, stack, views)),
        command=f"skep stop -p {stack.name}",
        apply=lambda: _report(cluster.stacks.stop(stack.id), names, "stopped"),
    )


async def start(cluster: Cluster, params: Params) -> Plan:
    """Plan to start one service of a stack, and the services that it requires."""
    stack, view = await _find_member(cluster, params)
    name = view.service.name
    if not _can_start(view):
        raise BadRequest(f"{name} is not stopped")
    views = await cluster.services.list(stack=stack.id)
    bound = _find_bound(views, name) if view.service.is_stopped else {name}
    required = DependencyGraph(edge for edge in stack.spec.dependencies if edge.is_required)
    needed, specs = [*bound], {row.service.name: row.service.spec for row in views}
    for member in needed:
        owners = owners_of(specs[member]) if member in specs else ()
        needed += {*required.find_dependencies(member), *owners}.difference(needed)
    starting = [other for other in _list_names(views, _can_start) if other in needed]
    first = [other for other in starting if other not in bound]
    effect = f"{join_names([other for other in starting if other in bound])} will be started"
    return Plan(
        effects=(effect + (f" after {join_names(first)}" if first else ""),),
        command=f"skep start service/{name}",
        apply=lambda: _report(cluster.stacks.start(stack.id, [name]), starting, "started"),
    )


async def start_stack(cluster: Cluster, params: Params) -> Plan:
    """Plan to start the stopped services of a stack."""
    stack, views = await _find_stack(cluster, params)
    if not (names := _list_names(views, _can_start)):
        raise BadRequest(f"no service of stack {stack.name} is stopped")
    return Plan(
        effects=(f"{join_names(names)} will be started in dependency order",),
        command=f"skep start -p {stack.name}",
        apply=lambda: _report(cluster.stacks.start(stack.id), names, "started"),
    )


async def restart_stack(cluster: Cluster, params: Params) -> Plan:
    """Plan a rolling restart of a stack."""
    stack, views = await _find_stack(cluster, params)
    effects = [
        f"the tasks of {stack.name} will be replaced with rolling updates, in dependency order",
        "jobs, pre_start steps and completed services will not run again",
    ]

    async def apply() -> Result:
        changed = (await cluster.stacks.restart(stack.id)).changed
        return Result(notes=() if changed else ("no service was restarted",))

    return Plan(
        effects=tuple(effects),
        command=f"skep restart -p {stack.name}",
        starts=[view.service for view in views],
        apply=apply,
    )


async def _find_job(cluster: Cluster, params: Params) -> Service:
    service = (await cluster.services.get(require_str(params, "ref"))).service
    if service.job is None:
        raise BadRequest(f"{service.name} is not a job")
    return service


async def run_job(cluster: Cluster, params: Params) -> Plan:
    """Plan an immediate job run."""
    service = await _find_job(cluster, params)
    if error := manual_run_error(service.spec):
        raise BadRequest(error)
    effects = [f"{service.name} will run now, regardless of its schedule"]
    if service.job is not None and service.job.active:
        effects.append(f"warning: run {service.job.active[-1].number} has not finished")
    if service.stack_id is not None:
        stack = await cluster.stacks.get(service.stack_id)
        needed = DependencyGraph(stack.spec.dependencies).find_dependencies(service.name)
        if stopped := await _list_related(cluster, stack, needed, _is_stopped):
            effects.append(f"warning: stopped dependencies will not start: {join_names(stopped)}")
    return Plan(
        effects=tuple(effects),
        command=f"skep run -d --no-deps service/{service.name}",
        apply=lambda: cluster.jobs.start(service.id),
        identity=(effects, [run.number for run in service.job.runs[-1:]] if service.job else []),
    )


async def pause_job(cluster: Cluster, params: Params) -> Plan:
    """Plan the suspension of a job's schedule."""
    service = await _find_job(cluster, params)
    return Plan(
        effects=(
            f"the schedule of {service.name} will be paused; a run in progress will continue",
        ),
        command=f"skep job pause service/{service.name}",
        apply=lambda: cluster.jobs.pause(service.id),
    )


async def resume_job(cluster: Cluster, params: Params) -> Plan:
    """Plan the resumption of a job's schedule."""
    service = await _find_job(cluster, params)
    effects = [f"the schedule of {service.name} will resume at the next scheduled time"]
    if service.is_stopped:
        effects.append(f"warning: {still_stopped_text(service.name)}")
    return Plan(
        effects=tuple(effects),
        command=f"skep job resume service/{service.name}",
        apply=lambda: cluster.jobs.resume(service.id),
    )


CHANGES = (
    Change("stop", "Control/StopStack", stop),
    Change("start", "Control/StartStack", start),
    Change("stop-stack", "Control/StopStack", stop_stack),
    Change("start-stack", "Control/StartStack", start_stack),
    Change("restart-stack", "Control/RestartStack", restart_stack),
    Change("run-job", "Control/RunJob", run_job),
    Change("pause-job", "Control/PauseJob", pause_job),
    Change("resume-job", "Control/PauseJob", resume_job),
)
