"""The conditions of services, scheduled jobs and releases."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

from skep.domain.base import SECOND_NS
from skep.domain.crashes import CrashFinder, is_crash
from skep.domain.rows.auto_updates import AutoUpdateState
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.notifications import Incident
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import FAILURES, TaskState
from skep.domain.spec.jobs import RunState
from skep.domain.spec.service import StackSpec
from skep.domain.stackstatus import has_failed
from skep.explain import failing_requests
from skep.explain.auto_updates import describe_auto_update
from skep.explain.canary import describe_release
from skep.explain.instances import is_incomplete, list_awaited
from skep.manager.controllers.notifications.core.conditions import Condition, State
from skep.manager.controllers.notifications.core.diagnosis import describe_service
from skep.manager.controllers.notifications.core.spread import check_spread
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.orchestrator.core.slots import is_running, may_serve, slots_of
from skep.manager.orchestration.services.shared_networks import find_shared_network
from skep.manager.workloads.resources.core.readiness import as_alone
from skep.manager.workloads.stacks.core.releases.records import read_report

# Longer than a restart, and than the detection of a lost node that would explain the failure.
FAILURE_DELAY_S = 30.0
# Longer than an engine's outage takes to be reported and to have its tasks replaced.
UNKNOWN_DELAY_S = 60.0
# A rollout usually handles its own failures, which are then reported as a failed release.
ROLLOUT_DELAY_S = 120.0
# For tasks that are starting without errors, which may include pulling an image.
STARTUP_DELAY_S = 300.0
# A route counts as failing for 30 s after its last failure, so a burst does not last this long.
REQUESTS_DELAY_S = 45.0
# A backup, restore or move that stops a service for longer than this may be stuck.
HOLD_LIMIT_S = 1800.0
# Automatic updates must not stop silently, for example because credentials have expired.
AUTO_UPDATE_DELAY_S = 86_400.0


def is_node_down(view: View, node_id: str | None) -> bool:
    """Return whether a node exists and is down."""
    node = view.get(Node, node_id or "")
    return node is not None and node.state is NodeState.DOWN


class Workloads:
    """Evaluates the workloads once. Previews and one-off runs are not monitored."""

    def __init__(self, view: View, now_ns: int) -> None:
        self._view = view
        self._now_ns = now_ns
        self._is_interrupted: dict[str, bool] = {}

    def observe(self) -> Iterator[Condition]:
        """Yield all conditions. The view may change between two of them."""
        for stack in tuple(self._view.all(Stack)):
            if _is_monitored(stack):
                yield self._check_release(stack)
        for service in tuple(self._view.all(Service)):
            owner = self._view.get(Stack, service.stack_id or "")
            if not _is_monitored(owner, service):
                continue
            if service.spec.auto_update is not None:
                yield _check_auto_update(service)
            if service.spec.is_scheduled:
                yield self._check_job(service, owner)
            elif not service.spec.mode.is_job:
                yield self._check_update(service, owner)
                if service.update is not None and service.update.canary is not None:
                    yield _check_canary(service)
                if service.spec.replicas or service.is_sleeping or not service.spec.mode.is_counted:
                    yield (health := self._check_service(service, owner))
                    if service.failing_routes or self._view.get(Incident, f"route/{service.id}"):
                        yield self._check_routes(service, owner, health.state)
                    yield from check_spread(self._view, service, self._now_ns)

    def observe_release(self, row: Stack | Service) -> Condition | None:
        """Return the condition of a row's latest release, or None if it is not monitored."""
        if isinstance(row, Stack):
            return self._check_release(row) if _is_monitored(row) else None
        owner = self._view.get(Stack, row.stack_id or "")
        is_monitored = _is_monitored(owner, row) and not row.spec.mode.is_job
        return self._check_update(row, owner) if is_monitored else None

    def _describe(self, service: Service) -> partial[list[str]]:
        return partial(describe_service, self._view, service, self._now_ns)

    def _check_release(self, stack: Stack) -> Condition:
        key, update = f"release/{stack.id}", read_report(self._view, stack).stack.update
        deploy = stack.last_deploy
        if update and deploy and deploy.rollback_message and not update.failed:
            # The stack has the status of another release, which has outlasted that rollback.
            update = read_report(self._view, stack, deploy.revision).stack.update
        if update is None or update.state.is_active:
            return Condition(key, State.UNKNOWN)
        if not has_failed(update):
            title = f"Stack {stack.name} was deployed successfully (revision {stack.revision})"
            return Condition(key, State.HEALTHY, title)
        outcome = "was partially rolled back" if update.partial else "was rolled back"
        outcome = "is paused" if update.state.is_paused else outcome
        ended = "was aborted by a user" if update.is_aborted else "failed"

        def describe() -> list[str]:
            service = self._view.named(Service, update.failed)
            culprit = [f"Service {update.failed} {ended}."] if update.failed else []
            details = self._describe(service)()[:-1] if service else []
            return [*culprit, *details, f"Details: skep why -p {stack.name}"]

        title = f"Release of stack {stack.name} {ended} and {outcome}"
        return Condition(key, State.FAILING, title, describe, 0.0, str(update.revision))

    def _check_update(self, service: Service, stack: Stack | None) -> Condition:
        key, update = f"release/{service.id}", service.update
        if update is None or update.state.is_active:
            return Condition(key, State.UNKNOWN)
        if not update.state.is_paused and not service.is_rolled_back:
            return Condition(key, State.HEALTHY, f"Service {service.name} was updated successfully")
        if stack is not None and _is_reported_with_stack(service, update.started_at_ns, stack):
            return Condition(key, State.UNKNOWN)
        outcome = "is paused" if update.state.is_paused else "was rolled back"
        ended = "was aborted by a user" if service.is_aborted_by_user else "failed"
        title = f"Update of service {service.name} {ended} and {outcome}"
        describe = self._describe(service)
        return Condition(key, State.FAILING, title, describe, 0.0, str(update.revision))

    def _check_job(self, service: Service, stack: Stack | None) -> Condition:
        key, runs = f"job/{service.id}", service.job.runs if service.job else ()
        finished = [run for run in runs if run.state in (RunState.COMPLETE, RunState.FAILED)]
        if not finished:
            return Condition(key, State.UNKNOWN)
        run = max(finished, key=lambda run: (run.finished_at_ns or 0, run.number))
        if run.state is RunState.COMPLETE:
            return Condition(key, State.HEALTHY, f"Scheduled job {service.name} succeeded")
        if self._is_failure_expected(service, stack):
            return Condition(key, State.SUPPRESSED)
        title = f"Scheduled job {service.name} {run.status} (run {run.number})"
        return Condition(key, State.FAILING, title, self._describe(service), 0.0)

    def _check_service(self, service: Service, stack: Stack | None) -> Condition:
        key = f"service/{service.id}"
        tasks = list(self._view.tasks_of_service(service.id))
        if service.canary is not None and not service.canary.share:
            tasks = [task for task in tasks if not service.is_canary_task(task)]
        if any(map(is_incomplete, tasks)):
            tasks = self._without_other_members(service, tasks)
        is_up, is_looping = any(map(is_running, tasks)), _is_crash_looping(service, tasks)
        if service.is_sleeping or (is_up and not is_looping):
            return Condition(key, State.HEALTHY, f"Service {service.name} has recovered")
        for hold in service.holds:
            is_overdue = self._now_ns - hold.changed_at_ns > HOLD_LIMIT_S * SECOND_NS
            if is_overdue and not (is_up or hold.node_id) and not self._is_stranded(service):
                title = f"Service {service.name} is still stopped: {hold.reason}"
                return Condition(key, State.FAILING, title, self._describe(service))
        if self._is_failure_expected(service, stack):
            return Condition(key, State.SUPPRESSED)
        if not is_looping and any(map(may_serve, tasks)):
            title = f"The health of service {service.name} is unknown"
            return Condition(key, State.FAILING, title, self._describe(service), UNKNOWN_DELAY_S)
        slots = slots_of(tasks, service.task_revision).values()
        if slots and all(_has_completed(service, slot.current) for slot in slots):
            return Condition(key, State.HEALTHY, f"Service {service.name} has completed")
        if not is_looping and not any(_is_blocked(slot.tasks) for slot in slots):
            delay_s = STARTUP_DELAY_S
        elif service.update is not None and service.update.state.is_active:
            delay_s = ROLLOUT_DELAY_S
        else:
            delay_s = FAILURE_DELAY_S
        title = f"Service {service.name} is {'crash-looping' if is_looping else 'down'}"
        return Condition(key, State.FAILING, title, self._describe(service), delay_s)

    def _without_other_members(self, service: Service, tasks: list[Task]) -> list[Task]:
        """Return tasks without the problems that a dependent reports, or that a user has caused."""
        network = find_shared_network(self._view, service, service.spec)
        is_expected = network is not None and any(row.is_stopped for row in network.members)
        return [as_alone(task) if is_expected or list_awaited(task) else task for task in tasks]

    def _check_routes(self, service: Service, stack: Stack | None, health: State) -> Condition:
        key = f"route/{service.id}"
        if not service.failing_routes:
            title = f"Requests to service {service.name} are no longer failing"
            return Condition(key, State.HEALTHY, title, delay_s=REQUESTS_DELAY_S)
        if not failing_requests.is_failing(service):
            return Condition(key, State.UNKNOWN)  # The recovery is not confirmed yet.
        if health is not State.HEALTHY:
            return Condition(key, State.UNKNOWN)  # The service's own condition reports it.
        if self._is_failure_expected(service, stack):
            return Condition(key, State.SUPPRESSED)
        title = f"Service {service.name}: {failing_requests.summarize(service)}"
        return Condition(key, State.FAILING, title, self._describe(service), REQUESTS_DELAY_S)

    def _is_failure_expected(self, service: Service, stack: Stack | None) -> bool:
        """Return whether a lost node or a hold has stopped a service or one of its dependencies."""
        view = self._view
        finder = CrashFinder(
            stack.spec if stack else StackSpec(name=""),
            (),
            0,
            lambda name: view.named(Service, name),
            view.tasks_of_service,
            lambda node_id: view.get(Node, node_id),
        )
        for candidate in (service, *finder.find_dependencies(service.spec)):
            if candidate.id not in self._is_interrupted:
                is_held = bool(candidate.holds)
                self._is_interrupted[candidate.id] = is_held or self._is_stranded(candidate)
            if self._is_interrupted[candidate.id]:
                return True
        return False

    def _is_stranded(self, service: Service) -> bool:
        """Return whether every slot that ever ran has been out of service since its node was lost.

        The node's notification covers such a service, but must not hide later, unrelated failures.
        """
        tasks = self._view.tasks_of_service(service.id)
        slots = slots_of(filter(self._had_time_to_start, tasks), service.task_revision).values()
        return bool(slots) and all(is_node_down(self._view, s.tasks[-1].node_id) for s in slots)

    def _had_time_to_start(self, task: Task) -> bool:
        if task.node_id is None or task.is_canceled:
            return False
        return (
            task.healthy_at_ns is not None
            or task.lost_at_ns is not None
            or task.status.state in FAILURES
            or self._now_ns - task.created_at_ns > STARTUP_DELAY_S * SECOND_NS
        )


def _check_canary(service: Service) -> Condition:
    key, name, canary = f"canary/{service.id}", service.name, service.canary
    if canary is None or not canary.is_held:
        return Condition(key, State.HEALTHY, f"Release of service {name} is no longer paused")
    cause = "a suspected regression" if canary.is_withdrawn else "a lack of evidence"
    lines = (
        describe_release(service),
        f"Decide with: skep service approve {name}, or skep service rollback {name}",
    )
    title = f"Release of service {name} is paused for {cause}"
    return Condition(key, State.FAILING, title, lambda: lines, 0.0, f"{service.revision} {cause}")


def _check_auto_update(service: Service) -> Condition:
    key, status = f"auto-update/{service.id}", service.auto_update
    subject = f"Automatic update of service {service.name}"
    if status is None or not (status.error or status.state is AutoUpdateState.WAITING):
        return Condition(key, State.HEALTHY, f"{subject} is no longer blocked")
    lines = (describe_auto_update(status), "Details: skep image outdated")
    if status.error:
        return Condition(key, State.FAILING, f"{subject} failed", lambda: lines, stage="failed")
    title = f"{subject} has been waiting for a day"
    return Condition(key, State.FAILING, title, lambda: lines, AUTO_UPDATE_DELAY_S)


def _is_monitored(stack: Stack | None, service: Service | None = None) -> bool:
    if stack is not None and (
        stack.expires_at_ns is not None or stack.is_removing or stack.is_down
    ):
        return False
    if service is None:
        return True
    return not (service.is_removing or service.is_stopped) and service.one_off is None


def _is_reported_with_stack(service: Service, started_at_ns: int, stack: Stack) -> bool:
    """Return whether a service's failed update is part of, or superseded by, a stack's release."""
    release = stack.update
    if release is None:
        return False
    is_pending = release.state.is_active and service.name in release.list_names()
    is_restored = service.is_rolled_back and service.revision <= stack.revision
    if is_pending or is_restored or started_at_ns < release.started_at_ns:
        return True
    return has_failed(release) and started_at_ns <= (release.finished_at_ns or started_at_ns)


def _is_crash_looping(service: Service, tasks: Sequence[Task]) -> bool:
    slots = {t.slot for t in tasks if t.steady_after_ns and t.is_wanted and t.lost_at_ns is None}
    return bool(slots) and any(t.slot in slots and is_crash(service.spec, t) for t in tasks)


def _has_completed(service: Service, task: Task) -> bool:
    is_complete = task.status.state is TaskState.COMPLETE
    return task.is_done or (is_complete and not is_crash(service.spec, task))


def _is_blocked(history: Sequence[Task]) -> bool:
    """Return whether a slot without a running task is failing, rather than just starting."""
    status = history[-1].status
    return status.state in (TaskState.RUNNING, TaskState.COMPLETE) or any(
        task.status.error for task in history[-2:]
    )
