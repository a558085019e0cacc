"""Waiting until a deploy of a whole stack is over, with progress on the terminal."""

from __future__ import annotations

import contextlib

from skep import client
from skep.cli.cluster.service_wait import Limits, explained, progress_lines, until_stack_runs
from skep.cli.errors import Failure
from skep.cli.terminal import output
from skep.cli.terminal.output import Progress
from skep.client import Cluster, NotFound
from skep.client.convergence import LeftoverWait
from skep.client.stackupdates import patience_s, wait_updated
from skep.domain.base import SECOND_NS
from skep.domain.messages.control import DeployStackResponse, ServiceView
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.jobs import RunState
from skep.domain.spec.order import optional
from skep.domain.spec.service import ServiceSpec
from skep.explain.state import problems
from skep.explain.text import ago, printable


async def of_deploy(cluster: Cluster, answer: DeployStackResponse, failure: Failure) -> Failure:
    """The failure of a deploy, with steps that are right for the whole stack."""
    has_changed = bool(answer.created or answer.updated or answer.removed)
    base = answer.stack.revision - 1 if has_changed else 0
    stack = await cluster.stacks.get(answer.stack.id)
    if stack.update is not None and stack.update.state.is_rollback:
        failure.evidence += await _done(cluster, answer.stack)
    return _of_stack(failure, stack, base)


def _of_stack(failure: Failure, stack: Stack, base: int) -> Failure:
    """The failure with steps for the stack. One that was taken back has its earlier specs again;
    one that wasn't can be, to its last complete revision or else to `base`, unless that is 0."""
    update = stack.update
    if update is not None and update.partial is not None:
        back = f"skep stack rollback {stack.name} --to {update.partial.rollback_to}"
        names = ", ".join(update.partial.services)
        effect = f"rolls back {names}, if the earlier version can read the data"
        # Changing a single service would leave it different from the stack's spec.
        hidden = ("service restart", "service rollback")
        steps = [step for step in failure.steps if not any(word in step[0] for word in hidden)]
        steps.insert(0 if update.partial.failed else len(steps), (back, effect))
        failure.steps = tuple(steps)
    elif update is not None and update.state.is_rollback:
        failure.steps = tuple(step for step in failure.steps if "service restart" not in step[0])
    elif base:
        if update is not None and update.base_revision is not None:
            base = update.base_revision
        back = f"skep stack rollback {stack.name} --to {base}"
        failure.steps += ((back, "takes back this deploy, all services together"),)
    return failure


async def _done(cluster: Cluster, stack: Stack) -> tuple[str, ...]:
    """The jobs that an update has completed, which no rollback can take back, in words."""
    found, began_ns = [], 0 if stack.update is None else stack.update.started_ns
    for name in (spec.name for spec in stack.spec.services if spec.mode.is_job):
        with contextlib.suppress(NotFound):
            job = (await cluster.services.get(name)).service.job
            runs = () if job is None else job.runs
            if any(run.state is RunState.COMPLETE and run.started_ns >= began_ns for run in runs):
                found.append(f"{name} was completed; what it has done stays done")
    return tuple(found)


async def updated(
    cluster: Cluster, stack: Stack, limits: Limits, *, is_quiet: bool = False
) -> Stack:
    """Wait for the end of a stack's update with a line of progress for each service. Raises
    Failure, with the last output of the task that it failed with."""
    progress = Progress(is_quiet=is_quiet)
    is_given = limits.leftover_s is None
    leftovers = (
        None if limits.leftover_s is None else LeftoverWait(limits.leftover_s, cluster.clock)
    )

    async def report(stack: Stack, views: tuple[ServiceView, ...]) -> None:
        changes = () if stack.update is None else stack.update.services
        waiting = {change.name: change.message for change in changes if change.message}
        if not is_quiet:
            moving = tuple(view for view in views if view.service.name not in waiting)
            lines = await progress_lines(cluster, moving)
            lines += [printable(f"{name}: {why}") for name, why in waiting.items()]
            progress.lines(lines)
        if leftovers is not None and not waiting:
            leftovers.check(views)

    total_s = limits.total_s if is_given else patience_s(stack, limits.total_s)
    try:
        return await wait_updated(cluster, stack, timeout_s=total_s, progress=report)
    except client.WaitError as error:
        raise await explained(cluster, error) from None
    finally:
        progress.keep()


async def ends(cluster: Cluster, answer: DeployStackResponse) -> dict[str, str]:
    """When the jobs that a deploy hasn't changed were completed, in words to follow their names."""
    found = {}
    for spec in answer.stack.spec.services:
        if spec.mode.is_job and spec.name in answer.unchanged:
            run = (await cluster.services.get(spec.name)).service.newest_run
            if run is not None and run.state is RunState.COMPLETE and run.ended_ns is not None:
                when = ago(run.ended_ns / SECOND_NS)
                found[spec.name] = f", which was completed {when}, and isn't run again"
    return found


async def needed(cluster: Cluster, deployed: DeployStackResponse) -> list[ServiceSpec]:
    """The services that must run once a deploy is over. Warns of those that have failed, and that
    others can do without."""
    stack = deployed.stack
    found, others = [], optional(stack.spec.dependencies)
    for spec in stack.spec.services:
        if spec.name in deployed.jobs_kept:
            continue  # A rollback neither runs nor recreates a job.
        view = await cluster.services.get(spec.name) if spec.name in others else None
        if view is None or view.is_converged:
            found.append(spec)
            continue
        why = "; ".join(problems(view)) or "it isn't healthy"
        text = f"skep: warning: {spec.name} has failed, and others can do without it: {why}"
        output.note(printable(text))
    return found


async def running(
    cluster: Cluster, stack: Stack, limits: Limits, *, stable_s: float, is_quiet: bool = False
) -> None:
    """Wait until a stack runs as it was last deployed; see `Stacks.wait`. Raises Failure."""
    try:
        await until_stack_runs(cluster, stack.id, limits, stable_s=stable_s, is_quiet=is_quiet)
    except Failure as failure:
        stack = await cluster.stacks.get(stack.id)
        if stack.update is None or stack.update.state is UpdateState.COMPLETED:
            raise
        raise _of_stack(failure, stack, stack.update.base_revision or 0) from None
