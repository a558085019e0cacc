"""A worker's agent: two actors, their inboxes and their supervisor."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from skep.domain.address import KnownManagers
from skep.domain.base import TaskId, replace
from skep.domain.messages.paths import PathRequest, PathResponse
from skep.domain.messages.session import SESSION_FORMAT, RegisterRequest, VolumeDeleted
from skep.domain.rows.nodes import Node, NodeDescription
from skep.domain.rows.outages import AGENT, NodeOutage, OutageReport
from skep.domain.spec.storage import SHARED
from skep.runtime.actor import InboxFull, Mailbox, Overflow
from skep.runtime.env import Env
from skep.runtime.supervisor import Child, Supervisor
from skep.worker.agent.actor import (
    AGENT_INBOX_LIMIT,
    AgentActor,
    AgentConfig,
    AgentMessage,
    AgentParts,
    AgentRuntime,
    AgentView,
)
from skep.worker.agent.lineage import Lineage
from skep.worker.agent.log_capture import LogCapture
from skep.worker.agent.outages import PERIOD_S, OutageMonitor
from skep.worker.agent.retained_logs import RetainedLogs
from skep.worker.core.agent import AgentCore
from skep.worker.core.events import (
    ChecksExpired,
    ListingChanged,
    ProcessesKilled,
    TaskAbandoned,
    VolumesLost,
)
from skep.worker.core.held_tasks import list_held_tasks
from skep.worker.core.outages import StallDetector
from skep.worker.core.session import (
    CopiesReported,
    DescriptionChanged,
    LogOwnersQueried,
    OutagesChanged,
    SessionCore,
    VolumeReported,
)
from skep.worker.core.task import TaskMachine
from skep.worker.requests.exec import ExecRunner, OperationHandlers
from skep.worker.requests.leader_requests import LeaderRequests
from skep.worker.requests.logs import LogPublisher
from skep.worker.session import manager_addresses
from skep.worker.session.actor import (
    SESSION_INBOX_LIMIT,
    SessionActor,
    SessionMessage,
    SessionParts,
)
from skep.worker.session.leader_contact import LeaderContact
from skep.worker.volumes.runner import JobRunner
from skep.worker.volumes.shipper import Shipper
from skep.worker.volumes.tracker import CopyTracker, StrayTasks


class Agent:
    """A worker's agent.

    `on_escalate` is called when an actor keeps failing, after which the process or simulated node
    should exit. `on_step` is called with the core after every step.
    """

    def __init__(
        self,
        env: Env,
        config: AgentConfig,
        runtime: AgentRuntime,
        on_escalate: Callable[[BaseException], None],
        on_step: Callable[[AgentCore], None] = lambda _: None,
    ) -> None:
        self.view = AgentView(on_step)
        inbox: Mailbox[AgentMessage] = Mailbox("agent", AGENT_INBOX_LIMIT, Overflow.WAIT)
        self._inbox = inbox
        self._session: Mailbox[SessionMessage] = Mailbox("session", SESSION_INBOX_LIMIT)
        contact = LeaderContact(env)
        # In a mesh, a new address does not suggest that the state was copied.
        address = config.description.address if config.description.mesh is None else ""
        self._lineage = Lineage(env, config.fingerprint, address)
        self._env, self._runtime = env, runtime
        self._node = Node(
            id=config.node_id, name=config.name, role=config.role, description=config.description
        )
        self.copies = CopyTracker(
            env,
            runtime.copies,
            lambda: self._node,
            lambda: self.view.core,
            lambda report: self._session.send(CopiesReported(report)),
        )
        strays = self.copies.strays = StrayTasks(runtime.list_running, lambda: self.view.core)
        self.jobs = JobRunner(
            self.copies.inventories, runtime.check_job_volume, runtime.check_mounts, strays
        )
        self.outages = OutageMonitor(env, runtime.pings, self._report_outages)
        self._shipper = Shipper(env, runtime.shipped_files, lambda: self.view.core)
        self._stalls = StallDetector()
        self.retained_logs = RetainedLogs(
            env, runtime.log_store, lambda query: self._session.send(LogOwnersQueried(query))
        )
        self.log_capture = LogCapture(
            env, self.retained_logs, runtime.engines, runtime.pings, lambda: self.view.core
        )
        parts = AgentParts(
            config,
            runtime,
            contact,
            self.view,
            self._session,
            self._lineage,
            self.copies,
            self.outages,
            self._shipper,
            self.retained_logs,
            self.log_capture,
        )
        self._request = RegisterRequest(
            format=SESSION_FORMAT,
            cluster_id=config.cluster_id,
            node_id=config.node_id,
            name=config.name,
            role=config.role,
            description=config.description,
            instance_id=env.ids.new_id(),
        )
        self.logs = LogPublisher(
            env,
            config.cluster_id,
            config.node_id,
            runtime.engines,
            runtime.log_store,
            self.log_capture.list_pending,
        )
        execs = ExecRunner(
            env, config.cluster_id, config.node_id, runtime.engines, self._create_handlers()
        )
        session = SessionParts(
            config.node_id,
            inbox.put,
            LeaderRequests(
                env,
                self.logs,
                execs,
                runtime.resolver,
                runtime.on_directive,
                self._probe,
                runtime.read_metrics,
                runtime.check_image,
            ),
            contact,
            partial(manager_addresses.save, env.disk, config.cluster_id),
            on_escalate,
            self._add_state,
        )
        rng = env.fork_rng("session")

        def make_session() -> SessionActor:
            reported = manager_addresses.load(env.disk, config.cluster_id)
            core = SessionCore(self._request, KnownManagers(config.managers, reported), rng)
            return SessionActor(env, self._session, session, core)

        self.supervisor = Supervisor(
            env,
            "worker",
            (
                Child("agent", inbox, lambda: AgentActor(env, inbox, parts)),
                Child("session", self._session, make_session),
            ),
            on_escalate,
        )

    def _add_state(self, request: RegisterRequest) -> RegisterRequest:
        core = self.view.core
        assert core is not None, "the agent starts the session"
        tasks = list_held_tasks(core.tasks, core.orphans, self.copies.list_last_writers())
        return replace(request, position=core.position, tasks=tasks)

    def _report_outages(self, outages: tuple[NodeOutage, ...]) -> None:
        self._request = replace(self._request, outages=outages)
        self._session.send(OutagesChanged(OutageReport(outages=outages)))

    def _check_progress(self) -> None:
        """Expire old check results, and find the changes that the agent is failing to report."""
        if (core := self.view.core) is None:
            return
        self._shipper.check_running()
        tasks, now = core.tasks, self._env.now()
        if any(machine.has_expired_checks(now) for machine in tasks):
            with contextlib.suppress(InboxFull):
                self._inbox.send(ChecksExpired())
        unlisted = self._runtime.list_unlisted()
        if unlisted != {task.assignment.task.id for task in tasks if task.status.is_unlisted}:
            with contextlib.suppress(InboxFull):
                self._inbox.send(ListingChanged(unlisted))
        waiting_at = self.view.messages if len(self._inbox) else None
        reason, task_ids = self._stalls.check(core.list_unsaved(), tasks, waiting_at)
        self.outages.record(AGENT, reason, PERIOD_S, task_ids)

    def _create_handlers(self) -> OperationHandlers:
        runtime = self._runtime
        return OperationHandlers(
            runtime.install,
            runtime.volumes and partial(self.jobs.start, runtime.volumes),
            runtime.tasks,
            runtime.images,
            runtime.check_volumes,
            runtime.store,
            runtime.queues,
        )

    async def _probe(self, request: PathRequest) -> PathResponse:
        probe_paths = self._runtime.probe_paths
        # Each has a deadline just short of the leader's.
        probing = self._env.spawn("paths/volumes", self.copies.probe(request.volumes))
        checking = self._env.spawn("paths/used", self.copies.probe_paths(request.paths))
        comparing = self._env.spawn("paths/files", self._shipper.compare(request.comparisons))
        try:
            statuses = () if probe_paths is None else await probe_paths(request.paths)
            volumes, unavailable = await probing
            problems, comparisons = await checking, await comparing
        finally:
            checking.cancel()
            comparing.cancel()
            probing.cancel()
        return PathResponse(
            request_id=request.request_id,
            statuses=tuple(
                replace(status, problem=problems.get(path))
                for path, status in zip(request.paths, statuses, strict=False)
            ),
            volumes=volumes,
            unavailable_engines=unavailable,
            comparisons=comparisons,
        )

    def start(self) -> None:
        """Start the actors. Must be called on the event loop."""
        self.supervisor.start()
        self.copies.start()
        self.retained_logs.start()
        self.outages.start(self._check_progress)

    async def run_once_confirmed(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work` once the node's identity is confirmed.

        If the state directory may have been cloned, this waits for a leader to admit the agent.
        """
        await self._lineage.confirmed.wait()
        await work()

    @property
    def tasks(self) -> tuple[TaskMachine, ...]:
        """All tasks on this node."""
        return () if self.view.core is None else self.view.core.tasks

    def update_description(self, description: NodeDescription) -> None:
        """Update the node description, which triggers re-registration."""
        self._request = replace(self._request, description=description)
        self._node = replace(self._node, description=description)
        self._session.send(DescriptionChanged(description))

    def report_volume(self, deleted: VolumeDeleted) -> None:
        """Report the result of deleting a removed volume's data."""
        self._session.send(VolumeReported(deleted))

    def fail_shared_volume_tasks(self, reason: str) -> None:
        """Fail the tasks that have lost access to their shared volumes.

        The managers then replace them.
        """
        self._inbox.send(VolumesLost(SHARED, reason))

    def fail_task(self, task_id: TaskId, reason: str) -> None:
        """Stop a task with an error, if it is starting or running."""
        self._inbox.send(TaskAbandoned(task_id, reason))

    def record_oom_kills(self, counts: Mapping[TaskId, int]) -> None:
        """Record the number of OOM-killed processes in each task."""
        if counts:
            self._inbox.send(ProcessesKilled(counts))

    async def stop(self) -> None:
        """Stop the actors. Running tasks are not affected."""
        self.copies.stop()
        self._shipper.stop()
        self.outages.stop()
        await self.supervisor.stop()
        self.log_capture.stop()
        self.retained_logs.stop()
