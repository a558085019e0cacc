"""The leader's actor for services that scale to zero. The rules are in `core.steps`."""

from __future__ import annotations

import dataclasses
import logging
import math
from collections.abc import Hashable

from skep.domain.base import NodeId, ServiceId
from skep.domain.messages.managers import NetproxyProgress
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.operations import Operation
from skep.domain.rows.stacks import Stack
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.controllers.sleep.core import steps
from skep.manager.controllers.sleep.core.reports import Reports, combine
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core.netproxies import NetproxyTracker
from skep.manager.orchestration.endpoints.core.sleep import is_diverted
from skep.manager.orchestration.services.demand import needs_dependencies
from skep.manager.workloads.resources.core.replica_capacity import CapacitySearch
from skep.runtime.actor import Mailbox

log = logging.getLogger(__name__)

# Times between passes. Reports and changes that wake a service cause a pass immediately.
DIVERTED_PERIOD_S, AWAKE_PERIOD_S, ASLEEP_PERIOD_S = 0.1, 1.0, 5.0
# Checking that a sleeping service could be scheduled reads all nodes and volumes.
WAKE_CHECKS_PER_S = 5
# The summary of the reports also depends on the nodes, and on which reports have expired.
SUMMARY_VALID_S = 0.5


class SleepController(Reconciler):
    """Reconciles each service that can sleep with the netproxies' reports."""

    kinds = frozenset((Operation, Service, Stack, Task))
    max_concurrent_keys = 16

    def __init__(self, execs: ExecProxy, keys: Mailbox[Hashable], term: int) -> None:
        super().__init__(execs.env, keys, execs.store, term)
        self._leader = execs.leader
        self._usage = execs.usage
        self._reports, self._reports_expire_at = Reports(), -math.inf
        self._states: dict[Hashable, tuple[object, float]] = {}
        self._wake_check_at: dict[Hashable, float] = {}

    async def started(self) -> None:
        await super().started()
        self._leader.on_netproxies = self._receive

    async def stopped(self) -> None:
        self._leader.on_netproxies = None
        await super().stopped()

    def all_keys(self) -> tuple[Hashable, ...]:
        return tuple(row.id for row in self.store.tables.all(Service) if _is_managed(row))

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        view, names = self.store.tables, list[str]()
        match row := change.row:
            case Service():
                return (row.id,) if _is_managed(row) else ()
            case Operation() if row.backup is not None:
                names = [row.backup.awake_service]
            case Stack():
                names = [item.on for item in row.spec.dependencies]
            case Task() if needs_dependencies(row):
                service = view.get(Service, row.service_id)
                if service and (stack := view.get(Stack, service.stack_id or "")):
                    names = [d.on for d in stack.spec.dependencies if d.service == service.name]
        services = (view.named(Service, name) for name in names)
        return tuple(service.id for service in services if service and service.spec.can_sleep)

    async def reconcile(self, key: Hashable) -> None:
        service_id = ServiceId(str(key))
        before = self.store.tables.get(Service, service_id)

        def write(tx: Transaction) -> None:
            # A row that this command has changed has no version yet, and causes another pass.
            if before is not None and tx.get(Service, service_id) is before:
                reports = self._combine()
                age_s, is_in_use = self._age_s(before, reports), self._usage.is_in_use(service_id)
                steps.advance(tx, before, reports, age_s, is_in_use=is_in_use)

        await self.update_if_due(write)
        service = self.store.tables.get(Service, service_id)
        if before is None or service is None or not service.spec.can_sleep:
            self._states.pop(key, None)
            self._wake_check_at.pop(key, None)
            return
        if service.is_sleeping != before.is_sleeping:
            state = "sleeping" if service.is_sleeping else "awake"
            log.info("service=%s state=%s", service.name, state)
        period_s = ASLEEP_PERIOD_S if service.is_sleeping else AWAKE_PERIOD_S
        self.requeue_after(key, DIVERTED_PERIOD_S if is_diverted(service) else period_s)
        if service.is_sleeping and not service.holds:
            await self._check_can_wake(service)

    async def _check_can_wake(self, service: Service) -> None:
        """Report a service that no node could run, before a client has to find that out."""
        view, now = self.store.tables, self.env.now()
        # The first check is delayed, because nodes need time to connect to a new leader.
        due_at = self._wake_check_at.setdefault(service.id, now + steps.REPORT_GRACE_S)
        if now < due_at or any(view.tasks_of_service(service.id)):
            return
        self._wake_check_at[service.id] = now + len(self._wake_check_at) / WAKE_CHECKS_PER_S
        search = CapacitySearch(view, service, 1)
        while not search.is_finished:
            search.fill_next_node()
            await self.env.clock.sleep(0.0)
        reason = "" if search.replicas else search.explain_rejections()
        await self.update_if_due(lambda tx: steps.record_wake_blocker(tx, service, reason))

    def _receive(self, manager_id: NodeId, netproxies: tuple[NetproxyProgress, ...]) -> None:
        previous = self._get_tracker().iter_connected(self.env.now(), manager_id)
        self._reports_expire_at = -math.inf
        known = {item.node_id: item.activity for item in previous if item.activity}
        for item in netproxies:
            if item.activity != known.get(item.node_id, ()):
                unchanged = set(known.get(item.node_id, ()))
                for entry in item.activity:
                    if entry not in unchanged:
                        self.mailbox.send(entry.service_id, urgent=entry.needs_task)

    def _combine(self) -> Reports:
        tracker, now = self._get_tracker(), self.env.now()
        if now >= self._reports_expire_at:
            self._reports = combine(self.store.tables, tracker.iter_connected(now))
            self._reports_expire_at = now + SUMMARY_VALID_S
        return dataclasses.replace(self._reports, version=tracker.find_lowest_version(now))

    def _get_tracker(self) -> NetproxyTracker:
        dispatcher = self._leader.dispatcher
        return NetproxyTracker(self.env.now()) if dispatcher is None else dispatcher.netproxies

    def _age_s(self, service: Service, reports: Reports) -> float:
        state, now = steps.state_key(service, reports), self.env.now()
        if service.id not in self._states or self._states[service.id][0] != state:
            self._states[service.id] = state, now
        return now - self._states[service.id][1]


def _is_managed(service: Service) -> bool:
    return service.spec.can_sleep or service.sleep is not None
