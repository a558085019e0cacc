"""Monitors the cluster and delivers notifications and heartbeats. Runs on the leader."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable, Hashable, Iterable
from functools import partial

from skep.domain.rows.git import GitSource
from skep.domain.rows.image_checks import ImageCheck
from skep.domain.rows.notifications import HEARTBEAT, Incident, Notification, NotificationChannel
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.errors import CallError, Retryable
from skep.manager.cluster.leader.client import LeaderClient, catch_up
from skep.manager.controllers.notifications.core import images, infrastructure, outbox
from skep.manager.controllers.notifications.core.conditions import Condition, Debouncer, State
from skep.manager.controllers.notifications.core.copies import observe_backups, observe_copies
from skep.manager.controllers.notifications.core.workloads import Workloads
from skep.manager.database.reconciler.loop import MAX_BUSY_S, Reconciler
from skep.manager.database.rpc.pauses import with_pauses
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.store import OutcomeUnknown, Store
from skep.manager.orchestration.pause import is_cluster_paused
from skep.runtime.actor import Mailbox
from skep.runtime.backoff import backoff_delay
from skep.runtime.env import Env

log = logging.getLogger(__name__)

PERIOD_S = 2.0
# In a large cluster, the period grows so that monitoring takes this share of the leader's time.
MAX_LOAD = 0.03
MAX_PERIOD_S = 15.0
HEARTBEAT_PERIOD_S = 60.0
FIRST_RETRY_S, MAX_RETRY_S = 5.0, 300.0
# Each delivery is a process. Failing channels share one more slot, so they cannot delay the rest.
DELIVERIES_LIMIT = 3
# The results of image checks within this period share a message.
IMAGES_DELAY_S = 15.0
_MONITOR, _DELIVER, _IMAGES = "monitor", "deliver", "images"

Send = Callable[[NotificationChannel, Notification | None], Awaitable[str]]
"""Delivers a notification, or a heartbeat if it is None. Returns the error, or "" on success."""


class Notifier(Reconciler):
    """Turns changed conditions into notifications, and delivers them to each channel in order."""

    kinds = frozenset((NotificationChannel, Notification, ImageCheck, Stack, Service))

    def __init__(  # noqa: PLR0913 - each argument is a separate dependency
        self,
        env: Env,
        mailbox: Mailbox[Hashable],
        store: Store,
        term: int,
        *,
        leader: LeaderClient,
        send: Send,
    ) -> None:
        super().__init__(env, mailbox, store, term)
        self._leader = leader
        self._send = send
        self._debouncer = Debouncer()
        self._senders: dict[tuple[str, int], asyncio.Task[None]] = {}
        self._slots = asyncio.Semaphore(DELIVERIES_LIMIT)
        self._retry_slot = asyncio.Semaphore(1)

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the keys of the two periodic passes."""
        if self.store.tables.count(ImageCheck):
            self.requeue_after(_IMAGES, IMAGES_DELAY_S)
        return _MONITOR, _DELIVER

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the key that starts deliveries, or record a failed release.

        The next deploy may overwrite the failure before the next periodic pass.
        """
        view, row = self.store.tables, change.row
        if isinstance(row, ImageCheck):
            self.requeue_after(_IMAGES, IMAGES_DELAY_S)
            return ()
        if not isinstance(row, Stack | Service):
            return (_DELIVER,)
        if event := Workloads(view, self.env.wall()).observe_release(row):
            self._debouncer.record_event(self.env.now(), event, view.get(Incident, event.key))
        return ()

    async def stopped(self) -> None:
        """Cancel all deliveries. The next leader repeats them."""
        await super().stopped()
        for sender in self._senders.values():
            sender.cancel()

    async def reconcile(self, key: Hashable) -> None:
        """Evaluate the conditions, or start the deliveries that are due."""
        if key == _DELIVER:
            await self.update_if_due(outbox.discard_stale)
            self._start_senders()
            self.requeue_after(key, PERIOD_S)
        elif key == _IMAGES:
            await self._report_images()
        elif outbox.list_recipients(self.store.tables):
            busy_s = await self._monitor()
            self.requeue_after(key, min(max(PERIOD_S, busy_s / MAX_LOAD), MAX_PERIOD_S))
        else:
            self._debouncer = Debouncer()
            self.requeue_after(key, PERIOD_S)

    async def _monitor(self) -> float:
        """Store a notification if one is due. Return the seconds spent evaluating conditions."""
        view, now_ns = self.store.tables, self.env.wall()
        conditions: list[Condition] = []
        busy_s, resumed_at = 0.0, self.env.now()
        for condition in itertools.chain(
            infrastructure.observe_nodes(view, self._leader.unreachable_managers(), now_ns),
            Workloads(view, now_ns).observe(),
            observe_backups(view, now_ns),
            observe_copies(view),
            _observe_sources(view, now_ns),
            infrastructure.observe_certificates(view, now_ns),
        ):
            if condition.state is not State.HEALTHY or view.get(Incident, condition.key):
                conditions.append(condition)
            if (elapsed_s := self.env.now() - resumed_at) > MAX_BUSY_S:
                await self.env.clock.sleep(0.0)
                busy_s, resumed_at = busy_s + elapsed_s, self.env.now()
        incidents = {incident.id: incident for incident in view.all(Incident)}
        if changes := self._debouncer.select_due(self.env.now(), conditions, incidents):
            message = outbox.compose(view, self.env.ids.new_id(), changes, now_ns)
            await self.store.update(lambda tx: outbox.enqueue(tx, message, changes), term=self.term)
            log.info("notification=%s queued title=%r", message.id, message.title)
        return busy_s

    async def _report_images(self) -> None:
        """Store a notification if there are newer images that have not been reported."""
        view, now_ns = self.store.tables, self.store.wall_ns
        if not images.is_message_allowed(view, now_ns):
            self.requeue_after(_IMAGES, IMAGES_DELAY_S)
            return
        news: dict[str, images.ImageNews] = {}
        async for service in with_pauses(self.env, tuple(view.all(Service))):
            images.add_news(view, service, news, now_ns)
        if news:
            enqueue = partial(images.enqueue_news, id_=self.env.ids.new_id(), news=news)
            await self.store.update(enqueue, term=self.term)

    def _start_senders(self) -> None:
        view = self.store.tables
        rows = () if is_cluster_paused(view) else view.all(NotificationChannel)
        # A channel that is removed and added again may have a different URL.
        channels = {(channel.id, channel.created_at_ns): channel for channel in rows}
        for key, sender in tuple(self._senders.items()):
            if sender.done() or key not in channels:
                self._senders.pop(key).cancel()
        for key, channel in channels.items():
            is_heartbeat = channel.kind == HEARTBEAT
            if key not in self._senders and (is_heartbeat or outbox.find_next(view, channel.id)):
                run = self._send_heartbeats if is_heartbeat else self._send_pending
                self._senders[key] = self.env.spawn(f"notifications/{channel.id}", run(channel))

    async def _send_heartbeats(self, channel: NotificationChannel) -> None:
        while True:
            due_at = self.env.now() + HEARTBEAT_PERIOD_S
            await self._deliver(channel, None)
            await self.env.clock.sleep(max(due_at - self.env.now(), 0.0))

    async def _send_pending(self, channel: NotificationChannel) -> None:
        failures = 0
        while notification := outbox.find_next(self.store.tables, channel.id):
            failures = 0 if await self._deliver(channel, notification) else failures + 1
            if failures:
                await self.env.clock.sleep(backoff_delay(failures - 1, FIRST_RETRY_S, MAX_RETRY_S))

    async def _deliver(self, channel: NotificationChannel, message: Notification | None) -> bool:
        """Make one attempt, record its result, and return whether it succeeded."""
        current = self.store.tables.get(NotificationChannel, channel.id) or channel
        async with self._retry_slot if current.error else self._slots:
            try:
                # A leader that has lost its quorum must not send heartbeats or duplicates.
                await catch_up(self.store)
            except CallError:
                return False
            error = await self._send(channel, message)
        if error:
            log.warning("channel=%s delivery failed why=%s", channel.id, error)
        id_ = "" if message is None else message.id
        record = partial(outbox.record_attempt, channel=channel, notification_id=id_, error=error)
        while True:
            try:
                await self.update_if_due(record)
            except (Retryable, OutcomeUnknown):
                # Returning now would send the message again.
                await self.env.clock.sleep(PERIOD_S)
            else:
                return not error


def _observe_sources(view: View, now_ns: int) -> Iterable[Condition]:
    """Return the conditions of followed repositories. Their code is imported on first use."""
    if not view.count(GitSource):
        return ()
    from skep.manager.controllers.notifications.core.git import observe_sources

    return observe_sources(view, now_ns)
