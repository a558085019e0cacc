"""The actor that watches a manager's endpoint stream and applies it to the node's network.

Endpoints are persisted to disk and applied at startup, before any manager responds, so a node that
restarts while the managers are unreachable keeps serving traffic.
"""

from __future__ import annotations

import asyncio
import logging
import math
from dataclasses import dataclass, field

from skep.api import codec
from skep.domain.address import KnownManagers
from skep.domain.base import ClusterId, NodeId, encode, replace
from skep.domain.messages.endpoints import (
    ENDPOINT_FORMAT,
    Diagnosis,
    EndpointUpdate,
    FollowRequest,
    LostNodes,
    NetproxyApplied,
    NetproxyMessage,
    NetworkQuery,
    RouterFiles,
)
from skep.domain.messages.netproxy_errors import NetproxyError, all_ports_error
from skep.domain.messages.sleep import ActivityReport
from skep.domain.rows.datapaths import PathReport, PathSuspects
from skep.errors import DUPLICATE, CallError, Code, Rejected, Retryable, StreamBroken
from skep.netproxy.core.dataplane import ROUTER_PAUSED, Network
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.endpoint_watcher.core import endpoints, selector
from skep.netproxy.endpoint_watcher.core.endpoints import RetryReached
from skep.netproxy.endpoint_watcher.saved import STATE_FILE, STATE_FORMAT, SavedState, load
from skep.runtime.actor import Actor, Mailbox, Overflow
from skep.runtime.env import Env, Stream

log = logging.getLogger(__name__)

FOLLOW_METHOD = "skep.v1.Endpoints/Follow"
# A rolling update changes the endpoints many times per second, and each save costs an fsync. Stale
# state on disk is harmless because the first manager to respond corrects it.
SAVE_PERIOD_S = 1.0
# Frames are handled immediately. A manager that sends faster is subject to backpressure.
INBOX_LIMIT = 64
# Activity is repeated, because a manager that lags discards the entries that it cannot verify yet.
ACTIVITY_PERIOD_S = 3.0


@dataclass(frozen=True, slots=True)
class StreamOpened:
    """Stream `number` is ready."""

    number: int
    stream: Stream


@dataclass(frozen=True, slots=True)
class FrameReceived:
    """A frame arrived on stream `number`."""

    number: int
    frame: bytes


@dataclass(frozen=True, slots=True)
class StreamEnded:
    """Stream `number` failed to open or was closed."""

    number: int
    reason: str


@dataclass(frozen=True, slots=True)
class DeadlineReached:
    """The manager selector's deadline has passed."""


@dataclass(frozen=True, slots=True)
class RootDropped:
    """A root certificate is no longer trusted.

    The connected manager could be an impostor with a certificate signed by that root, so the
    watcher reconnects to verify it again.
    """


@dataclass(frozen=True, slots=True)
class ActivityChanged:
    """`Progress.activity` has changed."""


@dataclass(frozen=True, slots=True)
class ApplyFinished:
    """The task that applies a snapshot has returned or failed."""

    task: asyncio.Task[endpoints.PlaneApplied]


Message = (
    StreamOpened
    | FrameReceived
    | StreamEnded
    | DeadlineReached
    | RetryReached
    | RootDropped
    | ActivityChanged
    | ApplyFinished
)


def make_mailbox() -> Mailbox[Message]:
    """Create the actor's mailbox. Senders block while it is full."""
    return Mailbox("netproxy", INBOX_LIMIT, Overflow.WAIT)


@dataclass(frozen=True, slots=True)
class Identity:
    """The identity of this netproxy instance and its configured manager addresses."""

    cluster_id: ClusterId
    node_id: NodeId
    managers: tuple[str, ...]
    instance_id: str = ""
    """Random ID that changes on every start."""
    address: str = ""
    boot_id: str = ""


@dataclass(slots=True)
class Progress:
    """Watcher state exported as metrics. It survives actor restarts."""

    held_version: int = 0
    applied_version: int = 0
    is_connected: bool = False
    leader_heard_at: float = -math.inf
    """When the last frame arrived, if its manager is known to have had a leader."""
    is_duplicate: bool = False
    """Whether a manager has rejected this machine as a copy of its node since the last frame."""
    errors: tuple[NetproxyError, ...] = ()
    streams: int = 0
    activity: ActivityReport = field(default_factory=ActivityReport)
    """The connection holder's latest report. Send `ActivityChanged` after setting it."""


class EndpointWatcher(Actor[Message]):
    """Keeps this node's data plane in sync with the endpoints that the managers publish."""

    def __init__(
        self,
        env: Env,
        mailbox: Mailbox[Message],
        identity: Identity,
        network: Network,
        progress: Progress,
    ) -> None:
        super().__init__(env, mailbox)
        self._identity = identity
        self._network = network
        self._progress = progress
        self._table = endpoints.EndpointTable()
        self._managers = KnownManagers(identity.managers)
        self._selector = selector.ManagerSelector(self._managers, env.fork_rng("netproxy"))
        self._outbox: Mailbox[NetproxyMessage] | None = None
        self._has_leader = False
        self._router_files, self._lost = RouterFiles(), LostNodes()
        self._files_version: int | None = None
        self._reported_paths = PathReport()
        self._reported_activity, self._activity_due_at = ActivityReport(), 0.0
        self._save_requested = asyncio.Event()
        self._last_save_error = ""
        self._receiver: asyncio.Task[None] | None = None
        self._sender: asyncio.Task[None] | None = None
        self._deadline: asyncio.Task[None] | None = None
        self._retry: asyncio.Task[None] | None = None
        self._saver: asyncio.Task[None] | None = None
        self._diagnosis: asyncio.Task[None] | None = None
        self._applier: asyncio.Task[endpoints.PlaneApplied] | None = None
        self._notifier: asyncio.Task[None] | None = None

    async def started(self) -> None:
        """Apply the saved endpoints, then connect to a manager."""
        saved = load(self.env.disk, self._identity.cluster_id, self._identity.node_id)
        self._saver = self.env.spawn("netproxy-saver", self._save_loop())
        if saved is not None:
            self._managers.reported, self._table.position = saved.managers, saved.position
            self._table.needs_full_sync = not saved.has_readiness
            self._network.departures.add(saved.departed)
            try:
                await self._step_table(
                    endpoints.StateLoaded(
                        saved.version, saved.services, saved.nodes, saved.networks
                    )
                )
                if self._applier is not None:
                    await self._finish_apply(self._applier)
            except Exception as error:
                # A corrupt file may still decode. Quarantine it so that the restart skips it.
                self.env.disk.quarantine_file(STATE_FILE, repr(error))
                raise
        await self._step_selector(selector.DeadlineReached(self.env.now()))

    async def stopped(self) -> None:
        """Cancel this actor's background tasks, leaving the data plane unchanged."""
        self._progress.is_connected = False
        tasks = (self._receiver, self._sender, self._deadline, self._retry, self._saver)
        for task in (*tasks, self._diagnosis, self._applier, self._notifier):
            if task is not None:
                task.cancel()
        if self._save_requested.is_set():
            await self._save()

    async def handle(self, message: Message) -> None:
        """Handle one mailbox message."""
        now = self.env.now()
        match message:
            case StreamOpened(number, stream):
                if self._is_current(number):
                    log.info("manager=%s stream=%d state=open", stream.peer, number)
                    await self._on_opened(stream)
            case FrameReceived(number, frame):
                if self._is_current(number):
                    await self._on_frame(now, number, frame)
            case StreamEnded(number, reason):
                await self._step_selector(selector.StreamFailed(now, number, reason))
            case DeadlineReached():
                await self._step_selector(selector.DeadlineReached(now))
            case RetryReached():
                await self._step_table(message)
            case ApplyFinished(task):
                if task is self._applier:
                    await self._finish_apply(task)
            case RootDropped():
                reason = "the root certificate was replaced"
                number = self._selector.number
                await self._step_selector(selector.StreamFailed(now, number, reason))
        self._report_activity(now)

    def _report_activity(self, now: float) -> None:
        report = self._progress.activity
        if report != self._reported_activity or (report.services and now >= self._activity_due_at):
            self._reported_activity, self._activity_due_at = report, now + ACTIVITY_PERIOD_S
            self._send(NetproxyMessage(activity=report))

    # ------------------------------------------------------------------------- state machines

    async def _step_selector(self, event: selector.Event) -> None:
        for effect in self._selector.step(event):
            match effect:
                case selector.Dial(number, address):
                    self._progress.streams += 1
                    self._receiver = self.env.spawn(
                        f"netproxy-stream-{number}", self._receive(number, address)
                    )
                case selector.CloseStream(number, reason):
                    log.warning("stream=%d state=closed why=%r", number, reason)
                    await self._disconnect()
                case selector.SetDeadline(at):
                    self._deadline = self._schedule(self._deadline, at, DeadlineReached())

    async def _step_table(self, event: endpoints.Event) -> None:
        for effect in self._table.step(event):
            match effect:
                case endpoints.SendFollow(version):
                    self._send(NetproxyMessage(follow=self._follow_request(version)))
                case endpoints.SendApplied(version, errors, plane):
                    applied = NetproxyApplied(version=version, errors=errors, plane_version=plane)
                    self._send(NetproxyMessage(applied=applied))
                case endpoints.Apply(snapshot):
                    self._start_apply(snapshot)
                case endpoints.Save():
                    self._save_requested.set()
                case endpoints.SetRetry(at):
                    self._retry = self._schedule(self._retry, at, RetryReached())
                case endpoints.Reconnect(reason):
                    await self._step_selector(
                        selector.StreamFailed(self.env.now(), self._selector.number, reason)
                    )
        self._update_progress()
        if self._outbox is not None and self._network.paths.report != self._reported_paths:
            self._reported_paths = self._network.paths.report
            self._send(NetproxyMessage(paths=self._reported_paths))

    def _start_apply(self, snapshot: ClusterSnapshot) -> None:
        """Apply a snapshot in the background, so that the frames that arrive meanwhile are merged.

        A stuck router or DNS server makes each apply slow. If each frame needed its own, the data
        plane would fall behind by more than the drain's limit.
        """
        task = self._applier = self.env.spawn("netproxy-apply", self._apply(snapshot))

        async def notify() -> None:
            await asyncio.wait([task])
            await self.mailbox.put(ApplyFinished(task))

        self._notifier = self.env.spawn("netproxy-applied", notify())

    async def _finish_apply(self, task: asyncio.Task[endpoints.PlaneApplied]) -> None:
        event = await task
        self._applier = None
        await self._step_table(event)
        self._deliver_router_files(event.version)

    def _deliver_router_files(self, applied_version: int) -> None:
        """Pass on the router's files, but only after the routes that preceded them."""
        if self._files_version is None:
            return
        if self._applier is None or applied_version >= self._files_version:
            self._files_version = None
            self._network.route(self._router_files)

    async def _apply(self, snapshot: ClusterSnapshot) -> endpoints.PlaneApplied:
        is_applied = True
        try:
            errors = await self._network.apply(snapshot)
        except Retryable as error:
            # Any published port might still route to stopped tasks.
            errors, is_applied = (all_ports_error(str(error)),), False
        reported = tuple(error for error in errors if error is not ROUTER_PAUSED)
        return endpoints.PlaneApplied(
            self.env.now(), snapshot.version, reported, is_applied, len(reported) < len(errors)
        )

    def _update_progress(self) -> None:
        progress, table = self._progress, self._table
        progress.held_version = table.held.version
        progress.applied_version = table.applied_version
        for error in table.errors:
            if error not in progress.errors:
                log.error("apply=incomplete version=%d why=%r", table.held.version, str(error))
        progress.errors = table.errors

    def _schedule(
        self, old: asyncio.Task[None] | None, at: float, message: Message
    ) -> asyncio.Task[None]:
        if old is not None:
            old.cancel()

        async def send() -> None:
            await self.env.clock.sleep(max(0.0, at - self.env.now()))
            await self.mailbox.put(message)

        return self.env.spawn("netproxy-timer", send())

    # --------------------------------------------------------------------------------- stream

    def _is_current(self, number: int) -> bool:
        return self._receiver is not None and number == self._selector.number

    async def _receive(self, number: int, address: str) -> None:
        channel = self.env.transport.channel(address)
        reason = "stream closed by the manager"
        try:
            stream = await channel.open(FOLLOW_METHOD, deadline_s=self._selector.dial_deadline_s)
            try:
                await self.mailbox.put(StreamOpened(number, stream))
                while (frame := await stream.receive()) is not None:
                    await self.mailbox.put(FrameReceived(number, frame))
            finally:
                await stream.close()
        except (CallError, StreamBroken) as error:
            reason = str(error)
            if isinstance(error, CallError):
                is_duplicate = DUPLICATE in error.details or error.code is Code.ALREADY_EXISTS
                self._progress.is_duplicate |= is_duplicate
        finally:
            await channel.close()
        await self.mailbox.put(StreamEnded(number, f"{address}: {reason}"))

    async def _on_opened(self, stream: Stream) -> None:
        # Holds one request, and the latest acknowledgment, path report, activity and diagnosis.
        self._outbox = Mailbox(
            "netproxy-outbox",
            5,
            Overflow.COALESCE,
            key=lambda message: (
                message.follow is None,
                message.applied is None,
                message.paths is None,
                message.activity is None,
            ),
        )
        self._reported_paths, self._reported_activity = PathReport(), ActivityReport()
        self._sender = self.env.spawn("netproxy-writer", _send_all(stream, self._outbox))
        self._progress.is_connected = True
        await self._step_table(endpoints.StreamOpened())

    def _send(self, message: NetproxyMessage) -> None:
        if self._outbox is not None:
            self._outbox.send(message)

    def _follow_request(self, applied_version: int) -> FollowRequest:
        return FollowRequest(
            format=ENDPOINT_FORMAT,
            cluster_id=self._identity.cluster_id,
            node_id=self._identity.node_id,
            applied_version=applied_version,
            instance_id=self._identity.instance_id,
            address=self._identity.address,
            boot_id=self._identity.boot_id,
            position=self._table.position,
            obeys_port_access=True,
            accepts_changes=True,
            has_labels=any(service.router_labels for service in self._table.held.services.values()),
        )

    async def _on_frame(self, now: float, number: int, frame: bytes) -> None:
        try:
            update = codec.decode(EndpointUpdate, frame)
        except Rejected as error:
            await self._step_selector(selector.StreamFailed(now, number, str(error)))
            return
        self._progress.is_duplicate = False
        if update.query is not None:
            # A diagnosis can take seconds, so run it without blocking updates.
            self._diagnosis = self.env.spawn("netproxy-diagnosis", self._diagnose(update.query))
        elif update.managers:
            self._save_requested.set()
        elif update.router is not None:
            self._router_files = update.router.apply_to(self._router_files)
            self._files_version = update.version
            self._deliver_router_files(0)
        elif update.lost is not None:
            self._lost = update.lost.apply_to(self._lost)
            self._network.set_lost_nodes(self._lost.node_ids)
            self._has_leader = not update.lost.is_leaderless
        elif update.suspects is not None:
            self._network.paths.set_suspects(update.suspects)
        else:
            await self._step_table(endpoints.UpdateReceived(now, update, len(frame)))
        self._progress.leader_heard_at = now if self._has_leader else -math.inf
        # Ignored if the table has just closed the stream.
        await self._step_selector(selector.FrameReceived(now, number, update.managers))

    async def _diagnose(self, question: NetworkQuery) -> None:
        diagnosis = Diagnosis(query_id=question.id, node_id=self._identity.node_id)
        if not question.is_ping or question.exchange is not None:
            diagnosis = await self._network.diagnose(question)
        table = self._table
        diagnosis = replace(
            diagnosis,
            held_version=table.held.version,
            applied_version=table.applied_version,
            problems=tuple(map(str, table.errors)),
        )
        self._send(NetproxyMessage(diagnosis=diagnosis))

    async def _disconnect(self) -> None:
        for task in (self._receiver, self._sender):
            if task is not None:
                task.cancel()
        self._receiver = self._sender = self._outbox = None
        self._progress.is_connected = self._has_leader = False
        self._network.set_lost_nodes(None)
        self._network.paths.set_suspects(PathSuspects())
        await self._step_table(endpoints.StreamLost())

    # ---------------------------------------------------------------------------- persistence

    async def _save_loop(self) -> None:
        while True:
            await self._save_requested.wait()
            await self._save()
            await self.env.clock.sleep(SAVE_PERIOD_S)

    async def _save(self) -> None:
        self._save_requested.clear()
        snapshot = self._table.held
        state = SavedState(
            format=STATE_FORMAT,
            cluster_id=self._identity.cluster_id,
            node_id=self._identity.node_id,
            version=snapshot.version,
            services=tuple(snapshot.services.values()),
            nodes=tuple(snapshot.nodes.values()),
            networks=tuple(snapshot.networks.values()),
            managers=self._managers.reported,
            position=self._table.position,
            departed=self._network.departures.list_pending(snapshot),
            has_readiness=not self._table.needs_full_sync,
        )
        try:
            await self.env.disk.replace(STATE_FILE, encode(state))
        except OSError as error:
            reason = str(error)
            if reason != self._last_save_error:  # Log once: a full disk is retried every second.
                log.error("state=unsaved version=%d why=%r", state.version, reason)
            self._save_requested.set()
        else:
            reason = ""
        self._last_save_error = reason


async def _send_all(stream: Stream, outbox: Mailbox[NetproxyMessage]) -> None:
    try:
        while True:
            await stream.send(codec.encode(await outbox.take()))
    except (StreamBroken, CallError):
        return  # The receiver task reports the error.
