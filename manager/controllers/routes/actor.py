"""The leader's actor that judges the routes for which routers report failed requests."""

from __future__ import annotations

import logging
from collections.abc import Hashable
from functools import partial

from skep.domain.base import SECOND_NS
from skep.domain.messages.history import STEP_S, HistoryScope
from skep.domain.rows.objects import Service
from skep.manager.cluster.timeseries.core.retention import RangeQuery
from skep.manager.cluster.timeseries.queries import REQUESTS_DELAY_S
from skep.manager.cluster.timeseries.service import TimeSeriesService
from skep.manager.controllers.routes.core import rule, status
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.store import Store
from skep.runtime.actor import Mailbox
from skep.runtime.env import Env

log = logging.getLogger(__name__)

POLL = "poll"
# Each service costs two queries. If more are failing, they take turns.
SERVICES_PER_POLL = 10
# Covers the longest window, and the time before it in which failures may have started.
HISTORY_S = 2 * rule.MAX_WINDOW_S


class RouteMonitor(Reconciler):
    """Maintains `Service.failing_routes`. It reads no metrics while requests succeed."""

    kinds = frozenset((Service,))

    def __init__(
        self,
        env: Env,
        mailbox: Mailbox[Hashable],
        store: Store,
        term: int,
        history: TimeSeriesService,
    ) -> None:
        super().__init__(env, mailbox, store, term)
        self._history = history
        self._warm_at = env.now() + rule.MAX_WINDOW_S
        # An ordered set of the names of the services to judge.
        self._queue: dict[str, None] = {}

    def all_keys(self) -> tuple[Hashable, ...]:
        marked = (row.name for row in self.store.tables.all(Service) if row.failing_routes)
        self._queue |= dict.fromkeys(marked)
        return (POLL,)

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        if isinstance(change.row, Service) and change.row.failing_routes:
            self._queue.setdefault(change.row.name)
        return ()

    async def reconcile(self, key: Hashable) -> None:
        self.requeue_after(POLL, STEP_S)
        self._queue |= dict.fromkeys(self._history.pop_failing_services())
        for name in list(self._queue)[:SERVICES_PER_POLL]:
            del self._queue[name]
            if (service := self.store.tables.named(Service, name)) is not None:
                if service.failing_routes:
                    self._queue[name] = None
                await self._judge(service)

    async def _judge(self, service: Service) -> None:
        end_s = ((self.env.wall() // SECOND_NS - REQUESTS_DELAY_S) // STEP_S + 1) * STEP_S
        query = RangeQuery(
            HistoryScope.FAILURES, (service.name,), end_s - HISTORY_S, HISTORY_S // STEP_S, STEP_S
        )
        try:
            failures = await self._history.read(query)
            hosts = await self._history.read(query._replace(scope=HistoryScope.HOSTS))
        except OSError as error:
            log.warning("service=%s routes judged=no why=%s", service.name, error)
            failures, hosts = {}, {}
        relevant = {*failures, *(route.host for route in service.failing_routes)}
        none = [[0.0] * query.steps] * 2
        steps = {
            host: rule.build_steps(query.first_at_s, columns[0], *failures.get(host, none))
            for host, columns in hosts.items()
            if host in relevant
        }
        is_warm = self.env.now() >= self._warm_at
        await self.update_if_due(
            partial(status.update_routes, service_id=service.id, steps=steps, is_warm=is_warm)
        )
