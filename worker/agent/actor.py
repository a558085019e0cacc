"""The agent actor, which connects `AgentCore` to the disk, engines, timers and the session.

The actor never blocks on the disk, an engine or the leader. Saves and engine calls run concurrently
and deliver their results as messages, so a hung operation cannot delay heartbeats or health checks.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from skep.domain.base import ClusterId, NodeId, TaskId
from skep.domain.messages.paths import PathStatus
from skep.domain.messages.session import Assignment, LeaderMessage, LogDirective, NodeDirective
from skep.domain.rows.nodes import NodeDescription, NodeRole
from skep.errors import Retryable
from skep.runtime.actor import Actor, InboxFull, Mailbox
from skep.runtime.env import Env, Timer
from skep.worker.agent.engine_calls import EngineCalls
from skep.worker.agent.lineage import Lineage
from skep.worker.agent.log_capture import LogCapture
from skep.worker.agent.outages import OutageMonitor, Ping
from skep.worker.agent.retained_logs import RetainedLogs
from skep.worker.agent.state_store import StateStore
from skep.worker.core.agent import AgentCore
from skep.worker.core.events import (
    AgentEffect,
    AgentEvent,
    Call,
    CallDue,
    ChangeSaved,
    CheckLeader,
    EventTime,
    ForgetTask,
    LeaderChecked,
    LeaveSession,
    LogTransition,
    MessageReceived,
    RaiseTerm,
    SaveChange,
    SaveDue,
    ScheduleCall,
    ScheduleSave,
    SendBatch,
    SessionClosed,
    SessionOpened,
    StartCall,
    UpdateDependencies,
)
from skep.worker.core.session import AgentStarted
from skep.worker.core.state import AgentState
from skep.worker.core.task import TaskMachine
from skep.worker.engine.adapters.pacing import AgentTime
from skep.worker.engine.dependencies import Dependencies
from skep.worker.engine.network import TaskNetwork
from skep.worker.engine.protocol import CheckImage, Engine, ImageResolver, NodeFacts
from skep.worker.logs.protocol import LogStore
from skep.worker.requests.exec import (
    CheckVolumes,
    Install,
    ReadQueue,
    ReceiveImages,
    StartStoreJob,
    WorkOnTask,
)
from skep.worker.requests.leader_requests import ReadMetrics
from skep.worker.session.actor import DuplicateRejected, SessionMessage, SessionRestarted
from skep.worker.session.leader_contact import LeaderContact
from skep.worker.storage.core.copies import CopyStore
from skep.worker.volumes.runner import CheckJobVolume, CheckMounts, StartJob
from skep.worker.volumes.shipper import ShippedFiles, Shipper
from skep.worker.volumes.tracker import CopyTracker, ListRunning

log = logging.getLogger(__name__)

# A node runs a few hundred tasks, each with at most three calls and a few timers.
AGENT_INBOX_LIMIT = 4096


@dataclass(frozen=True, slots=True)
class FromIncarnation:
    """An event addressed to one instance of the agent actor.

    Engine calls, saves and timers do not survive an actor restart.
    """

    incarnation: AgentActor
    event: AgentEvent


AgentMessage = AgentEvent | SessionRestarted | DuplicateRejected | FromIncarnation


@dataclass(frozen=True)
class AgentConfig:
    """Identity and configuration of this worker."""

    name: str
    node_id: NodeId
    cluster_id: ClusterId
    description: NodeDescription
    managers: tuple[str, ...]
    """Configured manager addresses, used until the cluster reports newer ones."""
    role: NodeRole = NodeRole.WORKER
    router: str = ""
    """Directory of the node's ingress router."""
    fingerprint: str = ""
    """Identifies the agent's state directory on this machine."""


@dataclass(frozen=True)
class AgentRuntime:
    """The engines and helpers that the agent uses to run tasks."""

    engines: Mapping[str, Engine]
    log_store: LogStore = field(kw_only=True)
    """Keeps the logs of removed tasks."""
    dependencies: Dependencies = field(default_factory=Dependencies)
    """Configs, secrets and registry credentials. The agent updates them; engines read them."""
    resolver: ImageResolver | None = None
    """Resolves image tags to digests."""
    network: TaskNetwork | None = None
    """Checks tasks for in-flight requests."""
    ensure_watchdogs: Callable[[Iterable[TaskMachine]], None] = lambda _: None
    """Ensures that at-most-once tasks are stopped even if the agent cannot stop them."""
    on_directive: Callable[[NodeDirective], None] = lambda _: None
    """Called with each directive from the leader."""
    install: Install | None = None
    """Upgrades the node."""
    volumes: StartJob | None = None
    """Runs operations on volume data."""
    tasks: WorkOnTask | None = None
    """Inspects tasks and copies their files."""
    images: ReceiveImages | None = None
    """Receives pushed images."""
    read_metrics: ReadMetrics | None = None
    """Reads the counters that the leader polls."""
    on_task_change: Callable[[], None] = lambda: None
    """Called on every task state change."""
    store: StartStoreJob | None = None
    """Serves the backups that this node stores."""
    queues: ReadQueue | None = None
    check_volumes: CheckVolumes | None = None
    check_job_volume: CheckJobVolume | None = None
    check_mounts: CheckMounts | None = None
    probe_paths: Callable[[Sequence[str]], Awaitable[tuple[PathStatus, ...]]] | None = None
    """Inspects host paths for the leader."""
    check_image: CheckImage | None = None
    """Queries registries for newer images."""
    copies: Mapping[str, CopyStore] = field(default_factory=dict)
    """Finds the copies of volumes, for each engine that can have any."""
    shipped_files: ShippedFiles | None = None
    """Compares and writes the project files in volumes."""
    pings: Mapping[str, Ping] = field(default_factory=dict)
    """Tests whether an engine responds, for each engine that has a daemon."""
    list_running: ListRunning | None = None
    """Asks the kernel which container tasks have processes."""
    list_unlisted: Callable[[], frozenset[TaskId]] = frozenset
    """Returns the running tasks whose containers their engine did not list last time."""


@dataclass
class AgentView:
    """The agent's current state machine and counters, exposed for metrics and tests.

    `on_step` is called after every step.
    """

    on_step: Callable[[AgentCore], None] = lambda _: None
    core: AgentCore | None = None
    transitions: int = 0
    saves: int = 0
    save_failures: int = 0
    messages: int = 0


@dataclass(frozen=True)
class AgentParts:
    """The agent actor's dependencies. `session` is the session actor's inbox."""

    config: AgentConfig
    runtime: AgentRuntime
    contact: LeaderContact
    view: AgentView
    session: Mailbox[SessionMessage]
    lineage: Lineage
    copies: CopyTracker
    outages: OutageMonitor
    shipper: Shipper
    retained_logs: RetainedLogs
    log_capture: LogCapture


class AgentActor(Actor[AgentMessage]):
    """Actor that feeds events to `AgentCore` and executes its effects."""

    def __init__(self, env: Env, mailbox: Mailbox[AgentMessage], parts: AgentParts) -> None:
        super().__init__(env, mailbox)
        self._parts = parts
        self._runtime = parts.runtime
        self._session = parts.session
        description = parts.config.description
        self._facts = NodeFacts(
            node_id=parts.config.node_id,
            hostname=description.hostname,
            address=description.address,
            os=description.os,
            arch=description.arch,
            router=parts.config.router,
        )
        self._core: AgentCore
        self._store: StateStore | None = None
        self._saving: asyncio.Task[None] | None = None
        self._last_save_error = ""
        self._calls: dict[TaskId, EngineCalls] = {}
        self._time = AgentTime(env)
        self._timers: dict[Hashable, Timer] = {}
        self._is_stopped = False

    async def started(self) -> None:
        """Recover the tasks on disk and in the engines, then register with the leader."""
        config = self._parts.config
        self._store = StateStore.open(self.env.disk, config.cluster_id, config.node_id)
        if not self._parts.lineage.confirmed.is_set():
            # The state directory may have been copied from another node, and must not start that
            # node's tasks. Running tasks are left alone and adopted once a leader assigns them.
            log.warning("state=unconfirmed why=last used on a different machine or address")
            saved = self._store.state
            self._store.state = AgentState(term=saved.term, position=saved.position)
        self._runtime.dependencies.clear()
        if self._runtime.network is not None:
            self._runtime.network.assignment_of = self._assignment_of
        engines = self._runtime.engines.values()
        existing = [task for engine in engines for task in await engine.existing()]
        existing = self._runtime.dependencies.variables.adopt(existing)
        self._core = self._parts.view.core = AgentCore(
            self._store.state, self._parts.copies.find_blocker
        )
        self._execute(self._core.start(self._now(), existing))
        await self._register()

    async def _register(self) -> None:
        claim = await self._parts.lineage.record_start()
        self._session.send(AgentStarted(self._core.highest_term, claim))

    async def stopped(self) -> None:
        """Wait for any disk write in progress, which cannot be canceled. Tasks keep running."""
        self._is_stopped = True
        for timer in self._timers.values():
            timer.cancel()
        pending = [call for calls in self._calls.values() for call in calls.close()]
        if self._saving is not None:
            pending.append(self._saving)
        if pending:
            await asyncio.wait(pending)
        if self._store is not None:
            self._store.close()

    async def handle(self, message: AgentMessage) -> None:
        self._parts.view.messages += 1
        match message:
            case SessionRestarted():
                self._step(SessionClosed())
                await self._register()
            case SessionOpened():
                self._parts.lineage.confirm()
                self._parts.copies.open_session()
                self._parts.retained_logs.open_session()
                self._step(message)
            case DuplicateRejected(was_node):
                # An agent with a possibly copied state directory has not started any tasks. If it
                # shares a host with the original agent, any tasks in its engines belong to the
                # original.
                if was_node or self._parts.lineage.confirmed.is_set():
                    self._execute(self._core.drop_all(self._now()))
            case FromIncarnation(incarnation, event):
                # The restarted actor repeats any operations that were in progress.
                if incarnation is self:
                    self._step(event)
            case MessageReceived(_, LeaderMessage(log_directive=LogDirective() as directive)):
                self._parts.retained_logs.apply_directive(directive)
            case MessageReceived():
                self._step(message)
                self._parts.shipper.check_running()
            case _:
                self._step(message)

    def _assignment_of(self, task_id: TaskId) -> Assignment | None:
        core = self._parts.view.core
        machine = None if core is None else core.task(task_id)
        return None if machine is None else machine.assignment

    def _now(self) -> EventTime:
        return EventTime(self.env.now(), self.env.wall())

    def _step(self, event: AgentEvent) -> None:
        self._execute(self._core.step(self._now(), event))

    def _execute(self, effects: list[AgentEffect]) -> None:
        for effect in effects:
            self._execute_one(effect)
        self._parts.view.on_step(self._core)

    def _execute_one(self, effect: AgentEffect) -> None:
        match effect:
            case StartCall():
                self._calls_of(effect.assignment.task.id).start(effect)
                if effect.call is Call.WAIT and effect.assignment.spec.task.is_exclusive:
                    # The task has just started, and the agent could die before its next check.
                    self._ensure_watchdogs()
            case ScheduleCall(call, task_id, due):
                self._set_timer((task_id, call), due, lambda: CallDue(task_id, call, due))
            case LogTransition(task_id, old, new, reason):
                self._parts.view.transitions += 1
                self._runtime.on_task_change()
                log.info("task=%s from=%s to=%s why=%s", task_id, old.value, new.value, reason)
            case ForgetTask(task_id):
                self._forget(task_id)
            case SaveChange():
                self._saving = self.env.spawn("agent/save", self._save(effect))
            case ScheduleSave(due):
                self._set_timer("save", due, SaveDue)
            case CheckLeader(due):
                self._ensure_watchdogs()
                silent_s = self._parts.contact.silent_s
                self._set_timer("leader", due, lambda: LeaderChecked(silent_s()))
            case SendBatch() | LeaveSession() | RaiseTerm():
                self._session.send(effect)
            case UpdateDependencies(change):
                self._runtime.dependencies.update(change)

    def _ensure_watchdogs(self) -> None:
        self._parts.contact.start_persisting()
        self._runtime.ensure_watchdogs(self._core.tasks)

    def _calls_of(self, task_id: TaskId) -> EngineCalls:
        if task_id not in self._calls:
            runtime = self._runtime
            self._calls[task_id] = EngineCalls(
                self.env,
                runtime.engines,
                runtime.network,
                self._facts,
                self._report,
                self._parts.copies,
                self._time,
                runtime.check_volumes,
                self._parts.outages,
                self._parts.shipper,
                runtime.dependencies,
                self._parts.log_capture.save,
            )
        return self._calls[task_id]

    def _forget(self, task_id: TaskId) -> None:
        if calls := self._calls.pop(task_id, None):
            calls.close()
        self._runtime.dependencies.variables.remove(task_id)
        self._parts.log_capture.forget(task_id)
        for key in [key for key in self._timers if isinstance(key, tuple) and key[0] == task_id]:
            self._timers.pop(key).cancel()
        log.info("task=%s forgotten", task_id)

    async def _report(self, event: AgentEvent) -> None:
        await self.mailbox.put(FromIncarnation(self, event))

    async def _save(self, effect: SaveChange) -> None:
        assert self._store is not None
        error_message = ""
        try:
            await self._store.save(effect.change)
            self._parts.view.saves += 1
        except (OSError, Retryable) as error:
            self._parts.view.save_failures += 1
            error_message = str(error) or type(error).__name__
            if (
                error_message != self._last_save_error
            ):  # On a full disk, the save is retried every second.
                log.error("save number=%d failed why=%s", effect.number, error_message)
        self._last_save_error = error_message
        await self.env.turn()
        if not self._is_stopped:
            await self._report(ChangeSaved(effect.number, error_message))

    def _set_timer(self, key: Hashable, due: float, make_event: Callable[[], AgentEvent]) -> None:
        if key in self._timers:
            self._timers[key].cancel()

        def fire() -> None:
            self._timers.pop(key, None)
            event = make_event()
            try:
                self.mailbox.send(FromIncarnation(self, event))
            except InboxFull:
                self.env.spawn("agent/timer", self._report(event))

        self._timers[key] = self.env.clock.call_at(due, fire)
