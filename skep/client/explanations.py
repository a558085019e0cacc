"""Reads all that explains why a service or a stack is as it is."""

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
from skep.explain.jobs import explain_any
from skep.explain.services import Scene
from skep.explain.stack_diagnosis import StackStory, explain


async def scene(caller: Caller, ref: str, at: str = "") -> Scene:
    """All that explains a service, or that of a task. `at` is what commands in the advice need to
    reach the cluster. Raises NotFound."""
    services, tasks = Services(caller), Tasks(caller)
    view = await _service(services, tasks, ref)
    spec, nodes = view.service.spec, await Nodes(caller).list()
    found = await tasks.list(service=view.service.id, is_all=True)
    lost = conflicts.findings(await conflicts.lost_by(services, [spec]), spec.name)
    return Scene(
        view=view,
        tasks=found,
        nodes=nodes,
        revisions=await _revisions(services, view),
        others=(*lost, *await slowness.findings_of(History(caller), view, found, nodes)),
        now_ns=caller.clock.wall(),
        at=at,
    )


async def of_stack(caller: Caller, ref: str, at: str = "") -> StackStory:
    """Why a stack is as it is, with `at` as above. Raises NotFound."""
    services = Services(caller)
    whole = await Stacks(caller).whole(ref)
    nodes = await Nodes(caller).list()
    tasks: dict[str, list[Task]] = {}
    for task in await Tasks(caller).list(stack=whole.stack.id, is_all=True):
        tasks.setdefault(task.service_id, []).append(task)
    lost = await conflicts.lost_by(services, [view.service.spec for view in whole.services])
    stories = [
        explain_any(
            Scene(
                view=view,
                tasks=tasks.get(view.service.id, ()),
                nodes=nodes,
                # Those of a service without problems wouldn't be named.
                revisions=() if is_settled(view) else await _revisions(services, view),
                others=conflicts.findings(lost, view.service.name),
                now_ns=caller.clock.wall(),
                at=at,
            )
        )
        for view in whole.services
    ]
    return explain(whole, stories, caller.clock.wall(), at)


async def _service(services: Services, tasks: Tasks, ref: str) -> ServiceView:
    try:
        return await services.get(ref)
    except NotFound:
        with contextlib.suppress(NotFound):
            return await services.get((await tasks.get(ref)).service_id)
        raise


async def _revisions(services: Services, view: ServiceView) -> tuple[Revision, ...]:
    # An older cluster keeps none; all the rest can be explained.
    with contextlib.suppress(Unsupported):
        return await services.history(view.service.id)
    return ()
