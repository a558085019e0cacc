"""Makes one copy of a volume consistent while it is read: `before`, stop, restart, `after`."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

from skep.domain.base import NodeId
from skep.domain.rows.backups import BackupRun
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service
from skep.domain.rows.operations import Operation, OperationPhase, WaitReason
from skep.manager.operations.backups.context import POLL_S, BackupContext
from skep.manager.operations.backups.core import sources, steps
from skep.manager.operations.backups.core.coverage import VolumeCopy
from skep.manager.operations.backups.core.runs import BackupFailed
from skep.manager.operations.backups.core.sources import NotReady, RunningTask
from skep.manager.operations.core.step import Step, list_states
from skep.manager.operations.driver import Job
from skep.manager.workloads.resources.core import holds

T = TypeVar("T")

STOP_LIMIT_S = 900.0
HOOK_LIMIT_S = 900.0
RESTART_LIMIT_S = 300.0


@dataclass(frozen=True)
class VolumeCapture:
    """The steps of a job that involve a volume's services. They raise BackupFailed or CallError."""

    context: BackupContext
    job: Job[BackupRun]
    find_copy: Callable[[], VolumeCopy | None]

    @property
    def run(self) -> BackupRun:
        """The operation's committed state."""
        operation = self.context.view.get(Operation, self.job.operation.id)
        return (operation and operation.backup) or self.job.state

    async def quiesce(self, copy: VolumeCopy, node_id: NodeId) -> None:
        """Run the `before` commands, and stop the tasks if required."""
        for name, task in sources.find_running(self.context.view, copy).items():
            if task.get_hook("after"):
                await self._set_hooks((*self.run.hook_services, name))
            await self._run_hook(task, "before")
        if copy.spec.stop and not copy.spec.dump:

            def stop(step: Step[BackupRun]) -> None:
                holds.hold_volume(step.tx, copy.volume.id, step.id, node_id=copy.node_id)
                step.update(has_stopped=True)
                step.enter(OperationPhase.STOPPING)

            await self.job.commit(stop)
            await self.wait_for(partial(self._check_stopped, copy, node_id), STOP_LIMIT_S)
        await self.job.commit(lambda step: step.enter(OperationPhase.COPYING))

    async def read(
        self, copy: VolumeCopy | None, node_id: NodeId, work: Coroutine[Any, Any, T]
    ) -> T:
        """Await `work`, unless the node or the service goes away first."""
        return await self.context.supervise(work, partial(self._why_abort, copy, node_id))

    async def release(self) -> BackupFailed | None:
        """Undo `quiesce`, however far it got. Return the failure of an `after` command."""

        def restart(step: Step[BackupRun]) -> None:
            holds.release(step.tx, step.id)
            if step.phase is not OperationPhase.REVERTING:
                step.enter(OperationPhase.STARTING)

        failure = None
        await self.job.commit(restart)
        while pending := self.run.hook_services:
            while self._is_held(pending[-1]):
                await self.context.env.clock.sleep(POLL_S)
            try:
                find_task = partial(self._find_hook_task, pending[-1])
                if task := await self.wait_for(find_task, RESTART_LIMIT_S):
                    await self._run_hook(task, "after")
            except BackupFailed as error:
                failure = error
            await self._set_hooks(pending[:-1])
        return failure

    async def wait_for(self, attempt: Callable[[], T], limit_s: float) -> T:
        """Call `attempt` until it no longer raises NotReady, for up to `limit_s` seconds."""
        env, wait = self.context.env, None
        started_at = env.now()
        while True:
            try:
                result = attempt()
                break
            except NotReady as problem:
                if env.now() - started_at >= limit_s:
                    raise
                is_new, wait = problem.wait != wait, problem.wait
            if is_new:
                await self.job.commit(partial(Step.wait, wait=wait))
            else:
                await env.clock.sleep(max(POLL_S, (env.now() - started_at) / 20))
        if wait is not None:
            await self.job.commit(lambda step: step.wait(None))
        return result

    def _check_stopped(self, copy: VolumeCopy, node_id: NodeId) -> None:
        if reason := self._why_abort(copy, node_id):
            raise BackupFailed(reason)
        if tasks := holds.running_tasks(self.context.view, self.job.operation.id):
            service = self.context.view.get(Service, tasks[0].service_id)
            reason = (service.budget_wait if service else "") or f"{tasks[0].name} has not stopped"
            raise NotReady(reason, WaitReason.TASK_EXIT, tasks[0].name)

    def _why_abort(self, copy: VolumeCopy | None, node_id: NodeId) -> str:
        if copy is None:
            return self._why_down(node_id)
        service = self.context.view.get(Service, copy.service.id)
        if service is None:
            return f"service {copy.service.name} was removed"
        before, now = copy.service.spec.backup, service.spec.backup
        if now is not None and now.is_disabled and now != before:
            return f"backups of {service.name} were disabled"
        return self._why_down(node_id)

    def _why_down(self, node_id: NodeId) -> str:
        node = self.context.view.get(Node, node_id)
        if node is None:
            return "the volume's node was removed"
        return f"node {node.name} is down" if node.state is NodeState.DOWN else ""

    def _is_held(self, service_name: str) -> bool:
        """Return whether the backup of another volume keeps a service stopped."""
        service = self.context.view.named(Service, service_name)
        run_ids = {operation.id for operation, _ in list_states(self.context.view, BackupRun)}
        return service is not None and any(
            hold.operation_id in run_ids and not hold.is_released for hold in service.holds
        )

    async def _set_hooks(self, services: tuple[str, ...]) -> None:
        await self.job.commit(lambda step: steps.set_pending_hooks(step, services))

    def _find_hook_task(self, service_name: str) -> RunningTask | None:
        """Return the task that ran `before`, or its replacement. Return None if none will exist."""
        view, copy = self.context.view, self.find_copy()
        if copy is None or copy.is_lost or view.named(Service, service_name) is None:
            return None
        # The claim must not delay the recovery of a lost node's volume.
        if copy.node_id is not None and (reason := self._why_down(copy.node_id)):
            raise BackupFailed(f"the 'after' command of {service_name} did not run: {reason}")
        task = sources.find_running(view, copy).get(service_name)
        if task is None or not self.context.backend.is_connected(task.node_id):
            message = f"{service_name} has no running task for the 'after' command"
            raise NotReady(message, WaitReason.TASK_HEALTH, service_name)
        return task

    async def _run_hook(self, task: RunningTask, name: str) -> None:
        if (command := task.get_hook(name)) is None:
            return
        env = self.context.env
        deadline = env.now() + HOOK_LIMIT_S
        try:
            await self.context.supervise(
                self.context.backend.run_hook(task, command),
                lambda: "timed out" if env.now() > deadline else self._why_down(task.node_id),
            )
        except BackupFailed as error:
            message = f"the '{name}' command failed in {task.task.name}: " + error.message
            raise BackupFailed(message, error.detail) from None
