"""Waits for a stack rollout to succeed or fail, and displays the progress and the result."""

from __future__ import annotations

import contextlib

from skep import client
from skep.cli.cluster.service_wait import (
    WaitLimits,
    explain_failure,
    progress_lines,
    warn_of_skipped_nodes,
)
from skep.cli.errors import Failure
from skep.cli.terminal import output
from skep.cli.terminal.output import Progress
from skep.cli.views import convergence
from skep.client import Cluster, NotFound
from skep.client.convergence import is_stalled
from skep.client.wait import default_timeout_s, timeout_error
from skep.domain.base import SECOND_NS
from skep.domain.messages.control import DeployStackResponse, StackView
from skep.domain.rows.problems import Phase
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.jobs import RunState
from skep.domain.stackstatus import is_superseded
from skep.explain.stacks import warning_lines
from skep.explain.text import ago, format_duration, printable


async def wait(  # noqa: PLR0913 - three are options
    cluster: Cluster,
    stack: Stack,
    limits: WaitLimits,
    *,
    stable_s: float,
    quiet: bool = False,
    deploy: DeployStackResponse | None = None,
) -> StackView:
    """Wait until a stack's rollout succeeds, fails or awaits promotion, and print the result.

    `deploy` defaults to the stack's latest deploy.

    Raises:
        Failure: The rollout failed or timed out.
    """
    reporter = _Reporter(cluster, limits, stable_s, quiet=quiet)
    timeout_s = limits.total_s
    is_updating = stack.update is not None and stack.update.state.is_active
    if limits.is_default and (is_updating or deploy is None):
        # Without --timeout, wait longer than the manager's health deadlines.
        timeout_s = default_timeout_s(stack, timeout_s)
    try:
        view = await cluster.stacks.wait(
            stack.id,
            timeout_s=timeout_s,
            stable_s=stable_s,
            progress=reporter.report,
            revision=None if deploy is None else stack.revision,
            pause_for_budget=limits.is_default,
        )
    except client.WaitError as error:
        raise await _explain(cluster, error, reporter.stack or stack, deploy) from None
    finally:
        reporter.progress.keep()
    if deploy is not None and is_superseded(view.stack, stack.revision):
        reporter.progress.done(
            f"verify: revision {stack.revision} completed; "
            f"revision {view.stack.revision} has been deployed since"
        )
        return view
    if awaiting := view.select(view.awaiting_promotion):
        reporter.progress.done(convergence.converged_summary(awaiting))
        blocked = (f"{name} is deployed after the promotion" for name in view.waiting)
        for line in (*convergence.release_notes(awaiting), *blocked):
            output.note(line)
        return view
    tolerated = {warning.service for warning in view.warnings}
    converged = [
        service
        for service in view.services
        if service.phase is not Phase.REMOVING and service.service.name not in tolerated
    ]
    if deploy is not None:
        positions = {spec.name: index for index, spec in enumerate(stack.spec.services)}
        converged = [service for service in converged if service.service.name in positions]
        converged.sort(key=lambda service: positions[service.service.name])
    is_degraded = bool(tolerated) and not converged
    summary = f"verify: revision {view.stack.revision} completed with warnings"
    reporter.progress.done(summary if is_degraded else convergence.converged_summary(converged))
    unchanged = () if deploy is None else deploy.unchanged
    changed = [service for service in view.services if service.service.name not in unchanged]
    notes = convergence.release_notes(changed)
    for line in (*notes, *convergence.warnings(converged), *convergence.kill_warnings(changed)):
        output.note(line)
    await warn_of_skipped_nodes(cluster, converged)
    for line in warning_lines(view):
        output.note(printable(f"skep: warning: {line}"))
    watch = view.stack.active_watch
    if deploy is not None and not quiet and watch and watch.started_at_ns >= stack.updated_at_ns:
        duration = format_duration(watch.ends_at_ns - watch.started_at_ns)
        if watch.can_act:
            output.note(f"revision {watch.revision} is watched for crash loops for {duration}")
    return view


class _Reporter:
    """Displays a stack's progress, and detects stalls while no update is active."""

    def __init__(
        self, cluster: Cluster, limits: WaitLimits, stable_s: float, *, quiet: bool
    ) -> None:
        self.progress = Progress(quiet=quiet)
        self.stack: Stack | None = None
        self._cluster = cluster
        self._stuck_limit_s = limits.leftover_s
        self._stable_s = stable_s
        self._quiet = quiet
        self._started = self._unstuck_at = cluster.clock.now()

    async def report(self, view: StackView) -> None:
        """Display the stack's current progress. Raises NotConverged if it has stalled for too
        long.
        """
        self.stack, update, now = view.stack, view.stack.update, self._cluster.clock.now()
        active = update if update is not None and update.state.is_active else None
        if not self._quiet:
            changes = () if active is None else active.services
            waiting = {change.name: change.message for change in changes if change.message}
            moving = (service for service in view.services if service.service.name not in waiting)
            lines = await progress_lines(self._cluster, moving, 0.0 if active else self._stable_s)
            lines += [printable(f"{name}: {reason}") for name, reason in waiting.items()]
            self.progress.lines(lines)
        # The manager enforces the deadlines of an active update, so never treat one as stalled.
        if active or not view.causes or not all(map(is_stalled, view.select(view.causes))):
            self._unstuck_at = now
        elif self._stuck_limit_s is not None and now - self._unstuck_at >= self._stuck_limit_s:
            raise timeout_error(view, round(now - self._started))


async def _explain(
    cluster: Cluster, error: client.WaitError, stack: Stack, deploy: DeployStackResponse | None
) -> Failure:
    """Convert a wait error to a `Failure` that includes task logs and next steps for the stack."""
    update = stack.update
    partial = None if update is None else update.partial
    is_rollback = update is not None and update.state.is_rollback
    # Changing a single service would make it drift from the stack's spec.
    failure = await explain_failure(
        cluster, error, restart=partial is None and not is_rollback, rollback=partial is None
    )
    if deploy is not None and is_rollback:
        failure.evidence += await _completed_job_notes(cluster, deploy.stack)
    if partial is not None:
        step = (
            f"skep stack rollback {stack.name} --to {partial.rollback_to}",
            f"roll back {', '.join(partial.services)}, if the earlier version can read the data",
        )
        failure.steps = (step, *failure.steps) if partial.failed else (*failure.steps, step)
    elif not is_rollback and (target := _rollback_target(stack, deploy)):
        command = f"skep stack rollback {stack.name} --to {target}"
        failure.steps += ((command, "roll back all services of this deploy"),)
    return failure


def _rollback_target(stack: Stack, deploy: DeployStackResponse | None) -> int:
    """Return the revision to suggest for a manual rollback, or 0 if there is none."""
    update = stack.update
    base = 0 if update is None else update.base_revision or 0
    if deploy is None:
        return 0 if update is None or update.state is UpdateState.COMPLETED else base
    has_changed = bool(deploy.created or deploy.updated or deploy.removed)
    return base if has_changed else 0


async def _completed_job_notes(cluster: Cluster, stack: Stack) -> tuple[str, ...]:
    """Return a note for each job that completed during the update, since rollbacks do not undo
    jobs.
    """
    notes, started_at_ns = [], 0 if stack.update is None else stack.update.started_at_ns
    for name in (spec.name for spec in stack.spec.services if spec.mode.is_job):
        with contextlib.suppress(NotFound):
            job = (await cluster.services.get(name)).service.job
            runs = () if job is None else job.runs
            if any(
                run.state is RunState.COMPLETE and run.started_at_ns >= started_at_ns
                for run in runs
            ):
                notes.append(f"job {name} already completed; its effects are not rolled back")
    return tuple(notes)


async def completed_job_suffixes(cluster: Cluster, response: DeployStackResponse) -> dict[str, str]:
    """Return a suffix, such as "(completed ...)", for each completed job.

    Only jobs that the deploy left unchanged are included.
    """
    suffixes = {}
    for spec in response.stack.spec.services:
        if spec.mode.is_job and spec.name in response.unchanged:
            run = (await cluster.services.get(spec.name)).service.latest_run
            if (
                run is not None
                and run.state is RunState.COMPLETE
                and run.finished_at_ns is not None
            ):
                when = ago(run.finished_at_ns / SECOND_NS)
                suffixes[spec.name] = f" (completed {when}, not run again)"
    return suffixes
