"""Runs the engine calls of one task.

These calls can be in progress concurrently: one that changes the task (prepare, start, stop, remove
or a hook), one that waits for it to exit, and one for each check. A call that terminates the task
first cancels any preparation, start, health check or readiness check. The leader check is canceled
only by the task's removal. Results are sent to the agent as events.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from skep.domain.base import TaskId
from skep.domain.messages.session import Assignment
from skep.domain.options.templates import Secrets
from skep.domain.tasktext import TaskText, error_text, quote
from skep.errors import Rejected, Retryable
from skep.explain.outages import describe_outage
from skep.runtime.env import Env
from skep.worker.agent.outages import OutageMonitor
from skep.worker.core.calls import CHECK_CALLS, TERMINATING_CALLS
from skep.worker.core.checks import CHECK_NAMES
from skep.worker.core.events import (
    Call,
    CallBlocked,
    CallFailed,
    CallSucceeded,
    DrainProgressed,
    PrepareProgressed,
    StartCall,
    TaskEvent,
)
from skep.worker.core.final_status import ERROR_LIMIT
from skep.worker.core.health import builtin_equivalent
from skep.worker.core.hooks import KEYS, hooks_at, limit_s
from skep.worker.core.stopping import has_deployer_hooks, policy_of
from skep.worker.engine.adapters.pacing import AgentTime
from skep.worker.engine.core.causes import cause_of, quote_error
from skep.worker.engine.core.check_output import NotExecutable
from skep.worker.engine.core.quoted_values import (
    remove_secrets,
    remove_secrets_from_exit,
    remove_values,
)
from skep.worker.engine.dependencies import Dependencies
from skep.worker.engine.network import TaskNetwork
from skep.worker.engine.protocol import (
    Engine,
    Exit,
    Healthy,
    HookRun,
    NodeFacts,
    PortState,
    Prepared,
    Started,
)
from skep.worker.requests.exec import CheckVolumes
from skep.worker.volumes.shipper import FileConflict, Shipper
from skep.worker.volumes.tracker import CopyBlocked, CopyTracker

log = logging.getLogger(__name__)

_SUMMARIES = dict.fromkeys((Call.PREPARE, Call.START), "the task could not be started")
# These calls wait for an unavailable engine, so that an outage does not use up their attempts.
_STARTING_CALLS = frozenset({Call.PREPARE, Call.PRE_START, Call.START, Call.POST_START})
# A task that was prepared before a reboot has lost its secrets by the time that it starts.
_PROVIDING_CALLS = frozenset({Call.PREPARE, Call.PRE_START, Call.START})
_FINAL_CALLS = frozenset({Call.WAIT, Call.STOP, Call.REMOVE})

Outcome = CallSucceeded | CallFailed | CallBlocked
Result = Prepared | Started | Exit | Healthy | PortState | str | None
Report = Callable[[TaskEvent], Coroutine[Any, Any, None]]


@dataclass(eq=False)
class EngineCalls:
    """The in-progress engine calls of one task.

    `report` puts an event in the agent's inbox, blocking while it is full. If `network` is None,
    stopping a task does not wait for in-flight requests.
    """

    env: Env
    engines: Mapping[str, Engine]
    network: TaskNetwork | None
    facts: NodeFacts
    report: Report
    copies: CopyTracker
    time: AgentTime
    check_volumes: CheckVolumes | None = None
    outages: OutageMonitor | None = None
    shipper: Shipper | None = None
    dependencies: Dependencies = field(default_factory=Dependencies)
    save_log: Callable[[TaskId], Awaitable[None]] | None = None
    _secrets: Secrets = field(default_factory=dict, repr=False)
    _changing: asyncio.Task[None] | None = None
    _waiting: asyncio.Task[None] | None = None
    _probing: dict[Call, asyncio.Task[None]] = field(default_factory=dict)
    _progress: asyncio.Task[None] | None = None

    def start(self, effect: StartCall) -> None:
        """Start a call without blocking."""
        call = effect.call
        cancelled: list[asyncio.Task[None]] = []
        if call in TERMINATING_CALLS:
            cancelled = [self._changing] if self._changing else []
            cancelled += [
                task
                for check, task in self._probing.items()
                if check is not Call.LEADER_PROBE or call is Call.REMOVE
            ]
        elif call is Call.WATCH_PORTS and call in self._probing:
            cancelled = [self._probing[call]]
        name = f"task/{effect.assignment.task.id}/{call.value}"
        task = self.env.spawn(name, self._run(effect, cancelled))
        match call:
            case Call.WAIT:
                self._waiting = task
            case _ if call in CHECK_CALLS or call is Call.WATCH_PORTS:
                self._probing[call] = task
            case _:
                self._changing = task

    def close(self) -> list[asyncio.Task[None]]:
        """Cancel all calls and return their asyncio tasks. The task itself keeps running."""
        calls = (self._changing, self._waiting, *self._probing.values(), self._progress)
        tasks = [task for task in calls if task]
        for task in tasks:
            task.cancel()
        return tasks

    async def _run(self, effect: StartCall, cancelled: list[asyncio.Task[None]]) -> None:
        for task in cancelled:
            task.cancel()
        if cancelled:
            await asyncio.wait(cancelled)
        self.time.meter_output(effect.assignment.principal)
        event = _remove_secrets(await self._attempt(effect), self._secrets)
        if isinstance(event, CallSucceeded) and effect.call in _FINAL_CALLS:
            self.dependencies.variables.remove(event.task_id)
        await self.env.turn()
        await self.report(event)

    async def _attempt(self, effect: StartCall) -> Outcome:
        task_id, call = effect.assignment.task.id, effect.call
        try:
            if call in _PROVIDING_CALLS:
                self.dependencies.provide_variables(effect.assignment)
            # Calls that are in progress when the task exits still need them for their errors.
            self._secrets = self.dependencies.variables.get(task_id) or self._secrets
            return self._find_outage(effect) or _as_event(effect, await self._call(effect))
        except CopyBlocked as error:
            return CallBlocked(task_id, call, str(error)[:ERROR_LIMIT])
        except FileConflict as error:
            return CallFailed(task_id, call, str(error)[:ERROR_LIMIT], False, is_unattempted=True)
        except (Rejected, Retryable, OSError) as error:
            is_retryable = not isinstance(error, Rejected)
            reason = quote_error(error, _SUMMARIES.get(call, f"{call.value} failed"))
            reason = remove_values(reason, effect.assignment.spec.task.run)
            return CallFailed(task_id, call, reason[:ERROR_LIMIT], is_retryable, cause_of(error))
        except Exception as error:
            # A bug triggered by one task must not crash the agent. Its message may quote the task.
            name, frames = type(error).__name__, "".join(traceback.format_tb(error.__traceback__))
            log.error("task=%s call=%s crashed why=%s\n%s", task_id, call.value, name, frames)
            message = f"internal error: {name}: " + quote(error_text(error))
            # A bug in running a check is not a failure of the task.
            return CallFailed(task_id, call, message[:ERROR_LIMIT], call in CHECK_CALLS)

    def _find_outage(self, effect: StartCall) -> CallBlocked | None:
        """Return the event that postpones a call while its engine is unavailable, if it applies."""
        if self.outages is None or effect.call not in _STARTING_CALLS:
            return None
        engine = effect.assignment.spec.task.engine
        self.outages.ping_soon(engine)
        if (outage := self.outages.find(engine)) is None:
            return None
        return CallBlocked(effect.assignment.task.id, effect.call, describe_outage(outage))

    async def _call(self, effect: StartCall) -> Result:
        call, assignment = effect.call, effect.assignment
        task_id = assignment.task.id
        engine = self.engines.get(assignment.spec.task.engine)
        if engine is None:
            self._handle_missing_engine(call, assignment)
            return None
        match call:
            case Call.START:
                await self.copies.before_start(assignment)
                if self.network is not None:
                    await self.network.check_ports(assignment.spec)
                await self._write_shipments(assignment)
                return await engine.start(task_id)
            case Call.WAIT:
                return await self._wait(engine, task_id)
            case _ if call in CHECK_CALLS or call is Call.WATCH_PORTS:
                return await self._probe(engine, effect)
            case Call.PREPARE:
                return await self._prepare(engine, effect)
            case Call.PRE_START | Call.POST_START | Call.PRE_STOP:
                await self._run_hooks(engine, call, assignment)
            case Call.DRAIN:
                if self.network is not None:
                    await self.network.wait_until_idle(
                        assignment, lambda count: self.report(DrainProgressed(task_id, count))
                    )
            case Call.STOP:
                await engine.stop(task_id, policy_of(assignment))
                await self.copies.after_exit(task_id)
            case Call.REMOVE:
                await self._remove(engine, effect)
        return None

    async def _remove(self, engine: Engine, effect: StartCall) -> None:
        if self.save_log is not None:
            await self.save_log(effect.assignment.task.id)
        await engine.remove(effect.assignment.task.id, *effect.retained_volumes)

    async def _write_shipments(self, assignment: Assignment) -> None:
        if self.shipper is not None:
            await self.shipper.before_start(assignment)

    async def _wait(self, engine: Engine, task_id: TaskId) -> Exit:
        exit_ = await engine.wait(task_id)
        if watching := self._probing.get(Call.WATCH_PORTS):
            watching.cancel()
        if exit_.is_engine_silent and self.outages is not None:
            # The scheduler must learn of an outage before it places the task's replacement.
            self.outages.suspect(engine.name)
        # The task gets traffic until its exit is reported, and a hung engine blocks the copies.
        await self.copies.after_exit(task_id, should_wait=not exit_.is_engine_silent)
        return exit_

    async def _probe(self, engine: Engine, effect: StartCall) -> str | Healthy | PortState | None:
        task_id, check = effect.assignment.task.id, effect.health
        if effect.watch is not None:
            return await engine.watch_ports(task_id, effect.watch)
        assert check is not None, task_id
        await self.time.wait_to_check(effect.assignment.principal, check)
        is_added = effect.call is Call.STOP_PROBE and has_deployer_hooks(effect.assignment)
        if is_added and self.check_volumes:
            await self.check_volumes(task_id)
        if effect.call is Call.PROBE and (probe := builtin_equivalent(check, effect.assignment)):
            # An agent that is not root cannot inspect a container's sockets, and runs the command.
            with contextlib.suppress(Retryable):
                return await engine.probe(task_id, probe)
        return await engine.probe(task_id, check)

    async def _prepare(self, engine: Engine, effect: StartCall) -> Prepared | None:
        assignment = effect.assignment
        await self.time.wait_to_start(assignment.principal)
        await self.copies.before_prepare(assignment)
        if effect.is_repeated:
            await engine.remove(assignment.task.id, *effect.retained_volumes)
        prepared = await engine.prepare(
            assignment, self.facts, lambda progress: self._report_progress(assignment, progress)
        )
        await self.copies.after_prepare(assignment, prepared.volumes if prepared else ())
        return prepared

    async def _run_hooks(self, engine: Engine, call: Call, assignment: Assignment) -> None:
        """Run the hooks for a lifecycle phase in order, and raise Rejected if one fails.

        The stop signal is sent on schedule regardless of the outcome.
        """
        if call is Call.PRE_START:
            await self.copies.before_start(assignment)
            await self._write_shipments(assignment)
        if call is Call.PRE_STOP and self.check_volumes and has_deployer_hooks(assignment):
            await self.check_volumes(assignment.task.id)
        limit = limit_s(call, assignment)
        deadline = self.env.now() + limit
        hooks = hooks_at(call, assignment)
        for number, hook in enumerate(hooks):
            # The command is confidential.
            label = f"{KEYS[call]} hook {number + 1}" if len(hooks) > 1 else KEYS[call]
            run = HookRun(
                name=f"{KEYS[call]}.{number}",
                hook=hook,
                is_pre_start=call is Call.PRE_START,
                secrets=self._secrets,
            )
            running = engine.run_hook(assignment.task.id, run)
            try:
                if call is Call.PRE_STOP:
                    error = await running
                else:
                    error = await self.env.clock.within(
                        max(0.0, deadline - self.env.now()), running
                    )
            except TimeoutError:
                raise Rejected(f"{label} timed out after {limit:g} s") from None
            if error:
                raise Rejected(f"{label} failed: " + quote(error))

    def _report_progress(self, assignment: Assignment, progress: str) -> None:
        """Report preparation progress, unless the previous report is still pending."""
        if self._progress is None or self._progress.done():
            task_id = assignment.task.id
            event = PrepareProgressed(task_id, progress[:ERROR_LIMIT])
            self._progress = self.env.spawn(f"task/{task_id}/report", self.report(event))

    def _handle_missing_engine(self, call: Call, assignment: Assignment) -> None:
        """Handle a call to an engine that this node does not have.

        Stop and remove calls succeed, and all other calls are rejected.
        """
        if call not in (Call.STOP, Call.REMOVE):
            name, available = assignment.spec.task.engine, ", ".join(sorted(self.engines))
            raise Rejected(
                f"engine {name!r} not found on this node; available engines: {available}"
            )


def _remove_secrets(event: Outcome, secrets: Secrets) -> Outcome:
    """Remove a task's secrets from the text that an engine, a hook or a check has returned."""
    match event:
        case CallFailed() if secrets:
            return replace(event, reason=remove_secrets(event.reason, secrets)[:ERROR_LIMIT])
        case CallSucceeded(result=TaskText() as output):
            return replace(event, result=remove_secrets(output, secrets))
        case CallSucceeded(result=Exit() as exit_):
            return replace(event, result=remove_secrets_from_exit(exit_, secrets))
    return event


def _as_event(effect: StartCall, result: Result) -> CallSucceeded | CallFailed:
    """Return the event for a call's result. A string is the output of a failed check."""
    task_id, call = effect.assignment.task.id, effect.call
    if not isinstance(result, str):
        return CallSucceeded(task_id, call, result)
    output = quote(str(result), f"{CHECK_NAMES[call]} check failed")
    if isinstance(result, NotExecutable):
        return CallFailed(task_id, call, output, is_retryable=False, is_not_executable=True)
    return CallSucceeded(task_id, call, output)
