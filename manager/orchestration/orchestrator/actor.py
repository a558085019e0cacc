"""The orchestrator and the reaper.

The orchestrator creates, replaces and stops tasks until each service matches its spec. The reaper
deletes rows that are no longer needed. Both run on the leader and reconcile service by service. In
each pass, the orchestrator reads a snapshot, computes a plan with `core/reconcile` or `core/jobs`,
and writes it.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable, Hashable
from contextlib import nullcontext

from skep.domain.base import ServiceId, replace
from skep.domain.messages.control import WatchAction
from skep.domain.rows.backups import BackupSettings
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Cluster, Revision, Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.storage import has_writable_storage
from skep.manager.database.reconciler.loop import CHANGES_LIMIT, Reconciler, log_first
from skep.manager.database.store.core.authors import act_for
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.orchestrator.core import downgrades
from skep.manager.orchestration.orchestrator.core.boot_order import await_dependencies
from skep.manager.orchestration.orchestrator.core.failover import track_failover
from skep.manager.orchestration.orchestrator.core.holds import end_released_holds
from skep.manager.orchestration.orchestrator.core.jobs import reconcile_job
from skep.manager.orchestration.orchestrator.core.oneoffs import reconcile_one_off
from skep.manager.orchestration.orchestrator.core.plan import Plan
from skep.manager.orchestration.orchestrator.core.reaper import (
    find_awaited,
    find_last_healthy,
    is_needed_by_group,
    reapable_tasks,
    watched_crashes,
)
from skep.manager.orchestration.orchestrator.core.reconcile import reconcile
from skep.manager.orchestration.orchestrator.core.slots import is_progressing
from skep.manager.orchestration.orchestrator.core.snapshot import (
    SilentNs,
    Snapshot,
    base_task_revision,
    never_silent,
    read_snapshot,
)
from skep.manager.orchestration.orchestrator.core.storage import (
    may_have_unrecorded_storage,
    record_storage,
)
from skep.manager.orchestration.orchestrator.core.watchers import Watchers
from skep.manager.orchestration.scheduler.core.affinity.layout import may_change_affinity
from skep.manager.orchestration.services import ahead
from skep.manager.orchestration.services.instances import with_current_instances
from skep.manager.orchestration.services.revisions import (
    REVISION_HISTORY_LIMIT,
    latest_revision,
    retire_numbers,
    spec_of,
)
from skep.manager.orchestration.volumes.member_data import record_image, record_writer
from skep.runtime.actor import Mailbox
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# A lost node affects every service that it ran. With one command per service, a large cluster could
# lose nodes faster than their tasks are replaced.
CONCURRENT_SERVICES = 8
# Plans with more decisions are written one at a time, because a command must be able to hold the
# node assignments and addresses of all its new tasks.
SMALL_PLAN = 10
AWAIT_NODES_S = 0.2


class ServiceReconciler(Reconciler):
    """Base class for reconcilers that are keyed by service ID."""

    kinds = frozenset((Service, Task, Node))
    max_concurrent_keys = CONCURRENT_SERVICES

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the IDs of all services, including removed services that still have tasks."""
        ids = dict.fromkeys(service.id for service in self.store.tables.all(Service))
        ids.update(dict.fromkeys(self.store.tables.services_with_tasks()))
        return tuple(ids)

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the changed row's service ID, or for a node, the IDs of its services."""
        # This runs for every change to the store, and `match` would be several times slower.
        row = change.row
        if type(row) is Task:
            return (row.service_id,)
        if type(row) is Service:
            return (row.id,)
        if type(row) is Node and _affects_placement(change):
            tasks = self.store.tables.tasks_of_node(row.id)
            return tuple(dict.fromkeys(task.service_id for task in tasks))
        return ()


class Orchestrator(ServiceReconciler):
    """Reconciler that keeps services in their desired state and starts due job runs.

    Services with storage are left alone while `awaits_nodes` returns True. A failed rollout
    only pauses, and `on_failure` decides in the same transaction what follows.
    """

    kinds = ServiceReconciler.kinds | {BackupSettings, Stack}

    def __init__(  # noqa: PLR0913 - only one caller
        self,
        env: Env,
        mailbox: Mailbox[Hashable],
        store: Store,
        term: int,
        silent_ns: SilentNs = never_silent,
        awaits_nodes: Callable[[], bool] = bool,
        *,
        on_failure: Callable[[Transaction, Service], object],
    ) -> None:
        super().__init__(env, mailbox, store, term)
        self._on_failure = on_failure
        self._silent_ns = silent_ns
        self._awaits_nodes = awaits_nodes
        self._ahead: set[str] = set()
        # Starting thousands of tasks must not trigger thousands of passes over their services.
        self._settled: set[ServiceId] = set()
        # Plans that are about to be written, with the snapshots that they were computed from.
        self._planned: dict[ServiceId, tuple[Snapshot, Plan]] = {}
        self._serial_lock = asyncio.Lock()
        self._watchers = Watchers()
        # Log lines for the committed stops of all components, until the service's next pass.
        self._stops: dict[ServiceId, list[str]] = {}

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the IDs of all services, and note which nodes are ahead."""
        self._ahead = {node.id for node in self.store.tables.all(Node) if node.is_ahead}
        return super().all_keys()

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the services that a change affects, including the other members of a group."""
        row, old, keys = change.row, change.old, self._list_affected(change)
        if type(row) is Task and row.stop_cause and type(old) is Task and old.is_wanted:
            note = f"task={row.id} slot={row.name} to={row.desired_state.value}"
            self._stops.setdefault(row.service_id, []).append(f"{note} why={row.stop_cause}")
        if may_change_affinity(self.store.tables, change.old, row):
            # A global service gets a slot on each node at which its targets arrive.
            keys = (*keys, *self._list_global())
        if type(row) is Task and row.service_id in self._watchers.by_service:
            return (*keys, *self._watchers.list_for_task(change, self._settled))
        if type(row) is Service:
            return (*keys, *self._watchers.list_for_service(self.store.tables, row))
        return keys

    def _list_affected(self, change: Change) -> tuple[Hashable, ...]:
        """Return the services that a change affects directly.

        Settled services are skipped when their tasks are only being created or making normal
        progress. All global services are included when a node is added or changed, since they may
        need a task on it.
        """
        row, old = change.row, change.old
        if (
            type(row) is Task
            and row.service_id in self._settled
            and change.action is not WatchAction.REMOVE
            and is_progressing(row)
            and (type(old) is not Task or is_progressing(old))
            and not (row.status.volumes and _has_new_volumes(old, row))
        ):
            return ()
        if type(row) is BackupSettings:
            return tuple(job.id for job in self.store.tables.all(Service) if job.spec.schedule)
        if type(row) is Node and (row.is_ahead or row.id in self._ahead):
            return self.all_keys()
        keys = super().keys_for(change)
        if type(row) is Task and row.is_terminal:
            return (*keys, *self._list_successors(row.service_id))
        if type(row) is not Node or not _affects_placement(change):
            return keys
        return (*keys, *self._list_global())

    def _list_global(self) -> list[ServiceId]:
        return [row.id for row in self.store.tables.all(Service) if not row.spec.mode.is_counted]

    def _list_successors(self, service_id: ServiceId) -> list[ServiceId]:
        """Return the services that may be waiting for a service's tasks to exit."""
        view = self.store.tables
        service = view.get(Service, service_id)
        names = () if service is None else (new.name for new in service.list_successors())
        return [row.id for name in names if (row := view.named(Service, name))]

    async def reconcile(self, key: Hashable) -> None:
        """Move one service toward its desired state."""
        service_id = ServiceId(str(key))
        stops = self._stops.pop(service_id, [])
        log_first(log, stops, len(stops))
        self._settled.discard(service_id)
        if not await self._protect_newer_state(service_id):
            self.requeue_after(key, AWAIT_NODES_S)
            return
        snapshot = self._snapshot(self.store.tables, service_id, self.store.wall_ns)
        if snapshot is not None and may_have_unrecorded_storage(snapshot.service, snapshot.tasks):
            new_id = self.env.ids.new_id
            await self.update_if_due(lambda tx: record_storage(tx, service_id, new_id))
            snapshot = self._snapshot(self.store.tables, service_id, self.store.wall_ns)
        plan = self._plan(snapshot)
        if snapshot is not None and not plan.is_empty:
            self._planned[service_id] = snapshot, plan
            # An update stops a task only if its replacement fits, and a concurrent update could
            # take that capacity.
            needs_lock = len(plan.decisions) > SMALL_PLAN or _is_updating(
                self.store.tables.get(Service, service_id)
            )
            async with self._serial_lock if needs_lock else nullcontext():
                plan = await self._apply_plan(key, service_id)
            notes = [note for decision in plan.first(CHANGES_LIMIT) for note in decision.notes]
            log_first(log, notes, len(notes))
            if plan.budget_wait:
                log.info("service=%s to=waiting why=%s", service_id, plan.budget_wait)
            if plan.update is not None:
                status = plan.update
                log.info(
                    "service=%s update=%s failed=%d why=%s",
                    service_id,
                    status.state.value,
                    len(status.failed_slots),
                    status.message,
                )
        elif plan.is_settled:
            self._settled.add(service_id)
        if plan.recheck_at_ns is not None:
            self.requeue_after(key, (plan.recheck_at_ns - self.store.wall_ns) / 1e9)

    async def _protect_newer_state(self, service_id: ServiceId) -> bool:
        """Hold the slots of nodes that are ahead. Return False if it is too early to tell."""
        view = self.store.tables
        if (service := view.get(Service, service_id)) is None:
            return True
        tasks = view.tasks_of_service(service_id)
        if self._awaits_nodes() and has_writable_storage(service.spec, tasks):
            return False
        if self._ahead or service.holds:
            await self.update_if_due(lambda tx: ahead.sync_holds(tx, service_id, self._ahead))
        return True

    async def _apply_plan(self, key: Hashable, service_id: ServiceId) -> Plan:
        """Write the latest plan.

        If the service is then settled, the write does not trigger another pass.
        """
        self._settled.add(service_id)
        try:
            plan = await self.store.update(lambda tx: self._write(tx, service_id), term=self.term)
        except BaseException:
            self._settled.discard(service_id)
            raise
        written = sum(1 for _ in plan.first(CHANGES_LIMIT))
        if not plan.is_settled or written < len(plan.decisions):
            self._settled.discard(service_id)
            self.mailbox.send(key)
        return plan

    def _snapshot(self, view: View, service_id: ServiceId, now_ns: int) -> Snapshot | None:
        service = view.get(Service, service_id)
        if service is None:
            self._watchers.watch(service_id, ())
            return None
        snapshot = read_snapshot(view, service, now_ns, self.env.ids.new_id, self._silent_ns)
        watched = snapshot.membership.list_watched(snapshot.tasks) if snapshot.membership else ()
        self._watchers.watch(service_id, watched)
        return snapshot

    def _plan(self, snapshot: Snapshot | None) -> Plan:
        if snapshot is None:
            return Plan()
        if snapshot.service.one_off is not None and not snapshot.service.is_removing:
            plan = reconcile_one_off(snapshot)
        elif snapshot.spec.mode.is_job and not snapshot.service.is_removing:
            plan = reconcile_job(snapshot, self.env.wall())
        else:
            plan = track_failover(snapshot, reconcile(snapshot))
        if snapshot.service.one_off is None:
            plan = await_dependencies(snapshot, plan)
        return end_released_holds(snapshot, plan) if snapshot.service.holds else plan

    def _write(self, tx: Transaction, service_id: ServiceId) -> Plan:
        planned_for, plan = self._planned.pop(service_id, (None, Plan()))
        snapshot = self._snapshot(with_current_instances(tx), service_id, tx.now_ns)
        if planned_for is None or snapshot is None or not _can_reuse(plan, planned_for, snapshot):
            # The state has changed since the plan was computed.
            plan = self._plan(snapshot)
        for decision in plan.first(CHANGES_LIMIT):
            for task in decision.updated.values():
                tx.update(task)
            for task in decision.created:
                tx.create(task)
        # This commit triggers another pass, which makes the decisions that did not fit.
        service = tx.get(Service, service_id)
        if service is not None:
            service = _record_waits(tx, service, plan)
        if service is not None and plan.update is not None:
            service = replace(service, update=plan.update)
            tx.update(service)
        if service is not None and plan.job is not None:
            tx.update(replace(service, job=plan.job))
        if plan.one_off is not None and plan.one_off.one_off is not None:
            act_for(tx, plan.one_off.one_off.author)
            tx.update(plan.one_off)
        if service is not None and plan.has_failed:
            self._on_failure(tx, service)
        return plan


class Reaper(ServiceReconciler):
    """Reconciler that deletes old tasks, unused revisions, and removed services with no tasks."""

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the services affected by a change, ignoring desired, non-terminal tasks."""
        row = change.row
        if type(row) is not Task:
            return super().keys_for(change)
        if change.action is not WatchAction.REMOVE and row.is_wanted and not row.is_terminal:
            return ()
        # The rows of the task's owners and dependents may have been retained for its sake.
        view = self.store.tables
        related = (
            *(view.get(Task, id_) for id_ in row.owner_task_ids),
            *view.tasks_bound_to(row.id),
        )
        return (row.service_id, *(task.service_id for task in related if task is not None))

    async def reconcile(self, key: Hashable) -> None:
        """Delete the rows that one service no longer needs."""
        service_id = ServiceId(str(key))
        await self.update_if_due(lambda tx: self._reap(tx, service_id))

    def _reap(self, tx: Transaction, service_id: ServiceId) -> None:
        service = tx.get(Service, service_id)
        cluster = next(iter(tx.all(Cluster)), Cluster(id=""))
        tasks = tuple(tx.tasks_of_service(service_id, include_extra=True))
        node_ids = dict.fromkeys(
            task.node_id for task in tasks if task.node_id and not task.is_wanted
        )
        nodes = {row.id: row for row in (tx.get(Node, id_) for id_ in node_ids) if row is not None}

        def is_exclusive(task: Task) -> bool:
            spec = spec_of(tx, service_id, task.revision)
            return spec is not None and spec.task.is_exclusive

        limit = cluster.task_history_limit
        reapable = reapable_tasks(service, tasks, nodes, limit, is_exclusive)
        unneeded = (task for task in reapable if not is_needed_by_group(tx, task))
        deleted = list(itertools.islice(unneeded, CHANGES_LIMIT))
        if service is not None and deleted:
            needed = watched_crashes(tx, service) | find_last_healthy(tx, service)
            needed |= find_awaited(tx, service)
            deleted = [task for task in deleted if task.id not in needed]
            service = downgrades.record_starts(tx, service, deleted)
        for task in deleted:
            tx.remove(Task, task.id)
        remaining = tuple(tx.tasks_of_service(service_id, include_extra=True))
        if service is not None and service.is_removing and not remaining:
            record_writer(tx, service)
            record_image(tx, service)
            retire_numbers(tx, service)
            tx.remove(Service, service_id)
            service = None
        self._trim_revisions(tx, service_id, service, remaining)

    def _trim_revisions(
        self,
        tx: Transaction,
        service_id: ServiceId,
        service: Service | None,
        remaining: tuple[Task, ...],
    ) -> None:
        needed = {task.revision for task in remaining}
        if service is not None:
            needed.update((service.task_revision, service.started_revision))
            numbers = sorted(row.number for row in tx.revisions_of(service_id))
            needed.update(numbers[-REVISION_HISTORY_LIMIT:])
            for release in tx.releases_of(service.stack_id or ""):
                changes = release.changes if release.is_open or release.is_watched else ()
                needed.update(c.revision or 0 for c in changes if c.name == service.name)
            if service.previous_revision is not None:
                needed.add(service.previous_revision)
            if service.update is not None:
                needed.add(service.update.base_revision)
                # Slots that the update has not reached yet get new tasks from the previous
                # revision.
                needed.add(base_task_revision(tx, service) or 0)
            if service.job is not None:
                complete = service.job.last_complete
                runs = (*service.job.active, *((complete,) if complete is not None else ()))
                needed.update(run.revision for run in runs)
        # Keep both the first spec of a task revision, which defines its tasks, and the latest,
        # which defines their placement.
        latest = (latest_revision(tx, service_id, number) for number in tuple(needed))
        needed |= {row.number for row in latest if row is not None}
        for row in tuple(tx.revisions_of(service_id)):
            if row.number not in needed:
                tx.remove(Revision, row.id)


def _record_waits(tx: Transaction, service: Service, plan: Plan) -> Service:
    """Write what a service is waiting for, and return its row."""
    changed = service
    if plan.is_dequeued:
        changed = replace(changed, queued_at_ns=None)
    if plan.holds is not None:
        changed = replace(changed, holds=plan.holds, hold_ended_at_ns=tx.now_ns)
    if plan.budget_wait is not None:
        changed = replace(changed, budget_wait=plan.budget_wait)
    if plan.needs_spreading is not None:
        changed = replace(changed, needs_spreading=plan.needs_spreading)
    if changed is not service:
        tx.update(changed)
    return changed


def _can_reuse(plan: Plan, planned_for: Snapshot, snapshot: Snapshot) -> bool:
    """Return whether a plan is still valid.

    An earlier transaction in the same command may have used up a budget that services share, or
    started a writer on the storage of an earlier revision.
    """
    if plan.depends_on_budget or not snapshot.can_reuse_plan(planned_for):
        return False
    tasks = (task for item in plan.decisions for task in (*item.created, *item.updated.values()))
    revisions = {task.revision for task in tasks if task.is_wanted}
    return not any(map(snapshot.previous_writers, revisions))


def _has_new_volumes(old: object, task: Task) -> bool:
    return type(old) is not Task or old.status.volumes != task.status.volumes


def _is_updating(service: Service | None) -> bool:
    update = None if service is None else service.update
    return update is not None and update.finished_at_ns is None


def _affects_placement(change: Change) -> bool:
    """Return whether a change to a node can affect which tasks may run on it."""
    old, new = change.old, change.row
    if not isinstance(old, Node) or not isinstance(new, Node) or old is new:
        return True
    fields = (
        "state",
        "is_unresponsive",
        "is_mass_lost",
        "outages",
        "availability",
        "labels",
        "description",
        "jobs_end_at_ns",
        "ignores_budget",
    )
    return any(getattr(old, field) != getattr(new, field) for field in fields)
