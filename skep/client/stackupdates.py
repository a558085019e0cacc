"""Waiting for the update of a whole stack."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING

from skep.client.convergence import PATIENCE_LEAST_S, counts_text
from skep.client.errors import (
    GivenUp,
    NotConverged,
    NotFound,
    OutcomeUnknown,
    RolledBack,
    Superseded,
    Unavailable,
    UpdatePaused,
    WaitError,
)
from skep.domain.base import SECOND_NS
from skep.domain.messages.control import ServiceView
from skep.domain.rows.problems import Phase
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import StackUpdate, UpdateState
from skep.domain.spec.service import ServiceSpec

if TYPE_CHECKING:
    from skep.client.cluster import Cluster

LOOK_PERIOD_S = 0.25
# A job may run for as long as it needs, and so does the wait for it.
JOB_PATIENCE_S = 4 * 3600.0

Progress = Callable[[Stack, tuple[ServiceView, ...]], Awaitable[None] | None]


async def wait_updated(
    cluster: Cluster, stack: Stack, *, timeout_s: float, progress: Progress | None = None
) -> Stack:
    """Wait until the update of a stack is over that a deploy has begun, as its answer has it.
    `progress` is called with the stack and its services each time they are read.

    Raises, each with the services as last seen: RolledBack when all services are back at their
    earlier specs, except those that stay on a new version to protect their data; UpdatePaused, also
    when such a service has failed; GivenUp when a job, or a service that isn't restarted, has
    failed; Superseded by a newer deploy; NotConverged after `timeout_s`."""
    wanted = stack.update
    if wanted is None or not wanted.state.is_active:
        # The deploy has changed nothing.
        return stack
    clock, views = cluster.clock, tuple[ServiceView, ...]()
    ends = clock.now() + timeout_s
    while True:
        try:
            stack = await cluster.stacks.get(stack.id)
            views = await cluster.services.list(stack=stack.name)
        except (Unavailable, OutcomeUnknown):
            if clock.now() >= ends:
                raise
            await clock.sleep(LOOK_PERIOD_S)
            continue
        except NotFound:
            raise Superseded(f"{stack.name}: it was removed meanwhile", views) from None
        if progress is not None and (waited := progress(stack, views)) is not None:
            await waited
        if is_over(stack, wanted, views):
            return stack
        if clock.now() >= ends:
            failed = tuple(view for view in views if not view.is_converged)
            text = f"not updated after {timeout_s:g} s: {late(stack, failed)}"
            raise NotConverged(text, views, failed)
        await clock.sleep(min(LOOK_PERIOD_S, max(0.0, ends - clock.now())))


def is_over(stack: Stack, wanted: StackUpdate, views: tuple[ServiceView, ...]) -> bool:
    """Whether an update has ended well. Raises the error that it ended with otherwise."""
    update = stack.update
    if update is None or update.revision != wanted.revision:
        raise Superseded(
            f"{stack.name}: revision {wanted.revision}, which was waited for, was replaced by "
            f"revision {stack.revision} meanwhile",
            views,
        )
    if update.state.is_active:
        return False
    if update.state is UpdateState.COMPLETED:
        return True
    raise failure(stack, update, views)


def failure(stack: Stack, update: StackUpdate, views: tuple[ServiceView, ...]) -> WaitError:
    """The error that the end of an update means."""
    failed = tuple(view for view in views if view.service.name == update.failed)
    is_job = any(view.service.spec.mode.is_job for view in failed)
    # RolledBack means that the stack works again, which is not so if a retained service has failed.
    is_restored = update.state.is_rollback and not (update.partial and update.partial.failed)
    kind: type[WaitError] = RolledBack if is_restored else UpdatePaused
    # A first deploy has no update that could go on, or be taken back.
    is_first = update.base_revision is None
    if is_job or is_first or any(view.phase is Phase.GAVE_UP for view in failed):
        kind = GivenUp
    return kind(f"{stack.name}: {update.message}", views, failed)


def late(stack: Stack, views: Iterable[ServiceView]) -> str:
    """The services that an update still waits for, and those that wait for them, in words."""
    changes = () if stack.update is None else stack.update.services
    waiting = {change.name: change.message for change in changes if change.is_waiting}
    moving = [counts_text(view) for view in views if view.service.name not in waiting]
    return ", ".join((*moving, *(f"{name} {why}" for name, why in waiting.items())))


def patience_s(stack: Stack, services_s: float) -> float:
    """How long an update may take, if its slowest service takes `services_s`: those that wait for
    others take their turns. Managers decide first whether a service is late."""
    has_jobs = any(spec.mode.is_job for spec in stack.spec.services)
    turns = len({each.service for each in stack.spec.dependencies}) + 1
    deadlines_s = [deadline_s(spec) for spec in stack.spec.services if not spec.mode.is_job]
    services_s = max(services_s, PATIENCE_LEAST_S + max(deadlines_s, default=0.0))
    return max(turns * services_s, JOB_PATIENCE_S if has_jobs else 0.0)


def deadline_s(spec: ServiceSpec) -> float:
    """The time in which a new service must be healthy."""
    health = spec.task.run.health
    start_ns = 0 if health is None else health.start_bound_ns
    return (start_ns + spec.update.healthy_deadline_ns) / SECOND_NS
