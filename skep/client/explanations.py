"""Fetches the objects needed to diagnose a service or a stack."""

from __future__ import annotations

import contextlib

from skep.client import conflicts, slowness
from skep.client.calls import Caller
from skep.client.errors import NotFound, Unsupported
from skep.client.history import History
from skep.client.objects import Nodes, Services, Tasks
from skep.client.stacks import Stacks
from skep.domain.messages.control import ServiceView
from skep.domain.rows.objects import Revision, Task
from skep.domain.stackstatus import is_settled
from skep.explain.jobs import diagnose
from skep.explain.services import DiagnosisInput
from skep.explain.stack_diagnosis import StackDiagnosis, explain


async def fetch_diagnosis_input(caller: Caller, ref: str, cli_flags: str = "") -> DiagnosisInput:
    """Fetch the diagnosis input for a service, or for a task's service; see `Services.why`."""
    services, tasks = Services(caller), Tasks(caller)
    view = await _find_service(services, tasks, ref)
    spec, nodes = view.service.spec, await Nodes(caller).list()
    service_tasks = await tasks.list(service=view.service.id, all=True)
    route_findings = conflicts.route_findings(
        await conflicts.fetch_shadowed_routes(services, [spec]), spec.name
    )
    return DiagnosisInput(
        view=view,
        tasks=service_tasks,
        nodes=nodes,
        revisions=await _fetch_revisions(services, view),
        extra_findings=(
            *route_findings,
            *await slowness.fetch_findings(History(caller), view, service_tasks, nodes),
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
    shadowed = await conflicts.fetch_shadowed_routes(
        services, [view.service.spec for view in stack_view.services]
    )
    diagnoses = [
        diagnose(
            DiagnosisInput(
                view=view,
                tasks=tasks.get(view.service.id, ()),
                nodes=nodes,
                # The diagnosis of a healthy service does not mention revisions.
                revisions=() if is_settled(view) else await _fetch_revisions(services, view),
                extra_findings=conflicts.route_findings(shadowed, view.service.name),
                now_ns=caller.clock.wall(),
                cli_flags=cli_flags,
            )
        )
        for view in stack_view.services
    ]
    return explain(stack_view, diagnoses, caller.clock.wall(), cli_flags)


async def _find_service(services: Services, tasks: Tasks, ref: str) -> ServiceView:
    try:
        return await services.get(ref)
    except NotFound:
        with contextlib.suppress(NotFound):
            return await services.get((await tasks.get(ref)).service_id)
        raise


async def _fetch_revisions(services: Services, view: ServiceView) -> tuple[Revision, ...]:
    # Older clusters do not store revisions. The rest of the diagnosis works without them.
    with contextlib.suppress(Unsupported):
        return await services.history(view.service.id)
    return ()
