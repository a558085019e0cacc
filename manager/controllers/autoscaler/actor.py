"""The leader's actor that samples the load of autoscaled services and applies the decisions."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import re
from collections.abc import Hashable
from dataclasses import dataclass
from functools import partial

from skep.api import codec
from skep.domain.base import SECOND_NS, ServiceId
from skep.domain.messages.execution import ExecOutput, ExecStreamRequest, QueueJob
from skep.domain.rows.objects import Service
from skep.domain.spec.autoscale import QueueSpec
from skep.domain.tasktext import edit_text, error_text
from skep.errors import CallError, Rejected, Retryable, StreamBroken
from skep.explain.text import printable
from skep.manager.cluster.livemetrics.core.readings import Query, Reading
from skep.manager.cluster.livemetrics.feed import LiveFeed
from skep.manager.cluster.nodeproxy.exec import NODE_TIMEOUT_S, ExecProxy
from skep.manager.controllers.autoscaler.core import queues
from skep.manager.controllers.autoscaler.core.decisions import (
    Decider,
    Decision,
    clear_status,
    write_decision,
)
from skep.manager.controllers.autoscaler.core.queues import QueueSource
from skep.manager.controllers.autoscaler.core.recommender import PERIOD_S
from skep.manager.controllers.autoscaler.core.samples import read_samples
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.orchestration.orchestrator.core.slots import is_running
from skep.manager.orchestration.services.oneoffs import is_queue_watcher
from skep.manager.workloads.resources.core.replica_capacity import CapacitySearch
from skep.runtime.actor import Mailbox

log = logging.getLogger(__name__)

_SAMPLE = ("sample",)
# Queue lengths that take longer are used in the next period.
QUEUE_WAIT_S = 1.0
# Checking a quota or a full cluster reads many rows, so it is not repeated in every period.
BLOCKED_RETRY_S = 12.0

MESSAGE_LIMIT = 300


@dataclass
class _Tracked:
    """The state of a service that is being evaluated. Times are monotonic."""

    decider: Decider
    reading: Reading | None = None
    poll: asyncio.Task[None] | None = None
    next_poll_at: float = -math.inf
    failed_polls: int = 0
    blocked_until: float = -math.inf


def is_relevant(service: Service) -> bool:
    """Return whether a row is a service with a scaling metric, or a queue watcher."""
    policy = service.spec.autoscale
    return (policy is not None and policy.has_metric) or is_queue_watcher(service)


class Autoscaler(Reconciler):
    """Samples all services once per period, and then evaluates each under its own key."""

    kinds = frozenset((Service,))

    def __init__(self, execs: ExecProxy, mailbox: Mailbox[Hashable], term: int) -> None:
        super().__init__(execs.env, mailbox, execs.store, term)
        self._execs = execs
        self._feed = LiveFeed(execs.env, execs.store, execs.leader)
        self._ids: set[ServiceId] = set()
        self._tracked: dict[ServiceId, _Tracked] = {}
        self._watchers: dict[ServiceId, Service] = {}

    def all_keys(self) -> tuple[Hashable, ...]:
        """Find the relevant rows, and start sampling."""
        self._ids = {row.id for row in self.store.tables.all(Service) if is_relevant(row)}
        return (_SAMPLE,)

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Include a relevant row in the next period. No timer runs while there are none."""
        if isinstance(change.row, Service) and is_relevant(change.row):
            if not self._ids:
                self.requeue_after(_SAMPLE, PERIOD_S)
            self._ids.add(change.row.id)
        return ()

    async def stopped(self) -> None:
        """Cancel the polls in progress."""
        await super().stopped()
        for service_id in tuple(self._tracked):
            self._forget(service_id)

    async def reconcile(self, key: Hashable) -> None:
        """Sample all services, or evaluate one service or watcher."""
        if key == _SAMPLE:
            await self._sample()
        elif (service := self.store.tables.get(Service, str(key))) is None:
            return
        elif service.one_off is not None:
            await self.update_if_due(partial(queues.remove_if_obsolete, watcher_id=service.id))
        elif (tracked := self._tracked.get(service.id)) is None:
            await self.update_if_due(lambda tx: clear_status(tx, str(key)))
        elif service.spec.autoscale == tracked.decider.policy:
            await self._evaluate(service, tracked)

    async def _sample(self) -> None:
        view = self.store.tables
        rows = (view.get(Service, service_id) for service_id in sorted(self._ids))
        services = [row for row in rows if row is not None and is_relevant(row)]
        self._ids = {service.id for service in services}
        if services:
            self.requeue_after(_SAMPLE, PERIOD_S)
        for service_id in sorted(self._tracked.keys() - self._ids):
            self._forget(service_id)
        self._watchers = {
            row.one_off.origin.service_id: row
            for row in services
            if row.one_off is not None and not row.is_removing
        }
        queries = []
        for service in services:
            if query := self._track(service):
                queries.append(query)
            await self.env.clock.sleep(0.0)
        readings = await self._feed.poll(queries)
        if polls := [tracked.poll for tracked in self._tracked.values() if tracked.poll]:
            await asyncio.wait(polls, timeout=QUEUE_WAIT_S)
        for service_id, reading in readings.items():
            self._tracked[service_id].reading = reading
        for service in services:
            self.mailbox.send(service.id)

    def _track(self, service: Service) -> Query | None:
        """Prepare a row's evaluation, and return its query. Return None if it is not evaluated."""
        policy = service.spec.autoscale
        has_load = policy is not None and (service.spec.replicas or policy.queue)
        if policy is None or not has_load or queues.is_suspended(self.store.tables, service):
            self._forget(service.id)
            return None
        tracked = self._tracked.get(service.id)
        if tracked is None or tracked.decider.policy != policy:
            self._forget(service.id)
            tracked = self._tracked[service.id] = _Tracked(Decider(policy))
        if policy.queue is not None and (tracked.poll is None or tracked.poll.done()):
            self._start_poll(service, tracked, policy.queue)
        return Query(service.id, bool(policy.cpu_percent), bool(policy.requests_per_second))

    def _forget(self, service_id: ServiceId) -> None:
        if (tracked := self._tracked.pop(service_id, None)) and tracked.poll:
            tracked.poll.cancel()

    def _start_poll(self, service: Service, tracked: _Tracked, queue: QueueSpec) -> None:
        if self.env.now() < tracked.next_poll_at:
            return
        view, watcher = self.store.tables, self._watchers.get(service.id)
        try:
            sources = queues.list_sources(view, service, watcher)
        except Retryable as error:
            tracked.decider.record_queue(None, error_text(error))
            return
        # After a failure, try another task.
        source = sources[tracked.failed_polls % len(sources)]
        tracked.next_poll_at = self.env.now() + queue.interval_ns / SECOND_NS - PERIOD_S / 2
        tracked.poll = self.env.spawn("autoscaler/queue", self._poll(tracked, source, queue))

    async def _poll(self, tracked: _Tracked, source: queues.QueueSource, queue: QueueSpec) -> None:
        try:
            tracked.decider.record_queue(await read_length(self._execs, source, queue))
        except Retryable as error:
            tracked.failed_polls += 1
            tracked.decider.record_queue(None, error_text(error))

    async def _evaluate(self, service: Service, tracked: _Tracked) -> None:
        view, reading, current = self.store.tables, tracked.reading, service.spec.replicas
        tracked.reading = None
        if reading is None or not (current or service.spec.queue_source):
            return
        samples = read_samples(view, service, reading, self.store.wall_ns)
        ready = {task.slot for task in view.tasks_of_service(service.id) if is_running(task)}
        decision = tracked.decider.decide(self.env.now(), service, samples, len(ready))
        desired = decision.replicas
        if current and not desired and self._execs.usage.is_in_use(service.id):
            return
        if desired > current:
            if self.env.now() < tracked.blocked_until:
                return
            decision = await self._fit_capacity(service, decision)
        await self.update_if_due(lambda tx: write_decision(tx, service, decision))
        replicas = (self.store.tables.get(Service, service.id) or service).spec.replicas
        if replicas < desired:
            tracked.blocked_until = self.env.now() + BLOCKED_RETRY_S
        if replicas == decision.replicas != current:
            log.info(
                "service=%s from=%d to=%d why=%s", service.name, current, replicas, decision.reason
            )
        if not replicas and service.id not in self._watchers:
            start = partial(queues.start_watcher, service_id=service.id, new_id=self.env.ids.new_id)
            # Without a watcher, the service wakes after `BLIND_SLEEP_S`.
            with contextlib.suppress(CallError):
                await self.store.update(start, term=self.term)

    async def _fit_capacity(self, service: Service, decision: Decision) -> Decision:
        search = CapacitySearch(self.store.tables, service, decision.replicas)
        while not search.is_finished:
            search.fill_next_node()
            await self.env.clock.sleep(0.0)
        # A service with work to do wakes regardless, so that its outage is visible.
        replicas = max(search.replicas, service.spec.replicas, 1)
        return decision._replace(replicas=replicas, limit=search.limit or decision.limit)


async def read_length(execs: ExecProxy, source: QueueSource, queue: QueueSpec) -> int:
    """Return the queue length. Raises Retryable on failure."""
    task, sessions, stream = source.task, execs.leader.dispatcher, _ResultStream()
    if sessions is None or task.node_id is None:
        raise Retryable("this manager is not the leader")
    request = ExecStreamRequest(
        stream_id=execs.env.ids.new_id(),
        principal=source.principal,
        queue=QueueJob(task_id=task.id, spec=queue),
    )
    # Nodes enforce the timeout, but are not trusted to.
    deadline_s = queue.timeout_ns / SECOND_NS + 2 * NODE_TIMEOUT_S
    try:
        await execs.env.clock.within(
            deadline_s, execs.run_on_node(stream, task.node_id, request, sessions)
        )
    except (CallError, StreamBroken, Rejected, TimeoutError) as error:
        reason = error_text(error)[:MESSAGE_LIMIT] or "its node is not responding"
        raise Retryable(f"{task.name}: " + edit_text(reason, printable)) from None
    if not re.fullmatch(rb"[0-9]{1,18}", stream.data):
        raise Retryable(f"{task.name}: its node sent an invalid result")
    return int(stream.data)


class _ResultStream:
    """Takes the place of an exec client that sends no input and retains the last output."""

    peer = ""
    certificate = b""
    data = b""

    async def send(self, frame: bytes) -> None:
        self.data = codec.decode(ExecOutput, frame).data

    async def receive(self) -> bytes | None:
        return await asyncio.Future[bytes]()

    async def close(self) -> None:
        """Do nothing, because there is no connection."""
