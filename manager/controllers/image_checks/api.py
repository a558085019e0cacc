"""The API handler that checks images on demand. It only writes rows, to which the actor reacts."""

from __future__ import annotations

from functools import partial

from skep.domain.rows.image_checks import CheckImagesRequest, CheckImagesResponse, ImageCheck
from skep.domain.rows.objects import Service
from skep.errors import CallError, Code, Retryable
from skep.manager.cluster.context import ApiContext
from skep.manager.controllers.image_checks.core import schedule
from skep.manager.database.rpc.pauses import with_pauses
from skep.manager.database.store.store import OutcomeUnknown
from skep.manager.orchestration.services.revisions import stack_name

# Long enough for each of three nodes to give up on a registry.
WAIT_S = 40.0
POLL_INTERVAL_S = 0.2
BATCH = 100


async def check_images(context: ApiContext, request: CheckImagesRequest) -> CheckImagesResponse:
    """Request the checks of the caller's services, and wait for them."""
    env, store, user = context.env, context.store, context.user
    uses: dict[str, schedule.TagUse] = {}
    async for service in with_pauses(env, tuple(store.tables.all(Service))):
        stack = stack_name(store.tables, service)
        if request.stack in ("", stack) and (user is None or user.covers(stack)):
            schedule.add_use(store.tables, service, uses)
    ids, pending, started_at_ns = list(uses), list[str](), store.wall_ns
    try:
        for start in range(0, len(ids), BATCH):
            batch = {id_: uses[id_] for id_ in ids[start : start + BATCH]}
            pending += await store.update(partial(schedule.request_checks, uses=batch))
    except (Retryable, OutcomeUnknown) as error:
        raise CallError(Code.UNAVAILABLE, f"failed to request the checks: {error}") from None

    def is_pending(id_: str) -> bool:
        check = store.tables.get(ImageCheck, id_)
        if check is None:
            return False
        return schedule.is_requested(check) and check.attempted_at_ns < started_at_ns

    deadline = env.now() + WAIT_S
    while (pending := list(filter(is_pending, pending))) and env.now() < deadline:
        if not context.leader.is_leader:
            raise CallError(Code.UNAVAILABLE, "leadership has changed")
        await env.clock.sleep(POLL_INTERVAL_S)
    return CheckImagesResponse(pending=len(pending))
