"""Decides how long a task without a check may take to listen, and whether it must.

The outcome is recorded with the task's revision, so that it outlasts the tasks. It then applies to
every later task, whether a restart, a move, a scale-up or the next release creates it.
"""

from __future__ import annotations

from typing import NamedTuple

from skep.domain.base import SECOND_NS, replace
from skep.domain.groups import network_owner_of
from skep.domain.listening import find_awaited_ports, list_declared_ports
from skep.domain.rows.listening import Listening, ListenPolicy, ListenRecord
from skep.domain.rows.objects import Revision, Service, Task, revision_id
from skep.domain.spec.service import Protocol, ServiceSpec
from skep.domain.storage import has_writable_storage
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.handovers import list_pruned_predecessors
from skep.manager.orchestration.services.revisions import same_tasks, spec_of
from skep.manager.orchestration.services.shared_networks import find_shared_network

# Every release of a service that does not use its ports is delayed by this time.
WAIT_NS = 30 * SECOND_NS
# If earlier tasks listened, this one probably will too, and clients depend on it.
LIKELY_WAIT_NS = 60 * SECOND_NS
# Each further slot would cost a write of the revision.
WAIVED_SLOTS_LIMIT = 8
# The time to listen doubles with each restart, so that a server with a long setup can come back.
DOUBLINGS_LIMIT = 4


class AwaitedPorts(NamedTuple):
    """The part of a task's `ListenPolicy` that can change while the task runs."""

    ports: tuple[int, ...]
    is_shared: bool = False
    has_pending: bool = False
    """See `SharedNetwork.has_pending`."""
    has_stopped: bool = False
    """Whether a member of the shared network is stopped, and may be the one that listens."""


def find_ports(view: View, task: Task) -> AwaitedPorts | None:
    """Return the ports on which a task is awaited, or None if the rule does not apply to it."""
    spec = None if task.origin is not None else spec_of(view, task.service_id, task.revision)
    if spec is None or spec.mode.is_job or spec.task.run.has_startup_test:
        return None
    ports = find_awaited_ports(spec)
    service = view.get(Service, task.service_id) if ports or task.owner_task_ids else None
    network = None if service is None else find_shared_network(view, service, spec)
    if network is None:
        return None if ports is None else AwaitedPorts(ports)
    has_stopped = any(row.is_stopped or row.is_removing for row in network.members)
    ports = list_declared_ports(network.spec)
    return AwaitedPorts(ports, True, network.has_pending, has_stopped) if ports else None


def find_policy(view: View, task: Task) -> ListenPolicy | None:
    """Return how the tasks of a task's revision are awaited, or None if they are not."""
    awaited, spec = find_ports(view, task), spec_of(view, task.service_id, task.revision)
    revision = view.get(Revision, revision_id(task.service_id, task.revision))
    if awaited is None or spec is None or revision is None:
        return None
    previous = _find_previous(view, task)
    policy = _find_own_policy(task, spec, awaited.ports, revision, previous)
    if not awaited.is_shared:
        return policy
    records = (row.listeners for row in (revision, previous) if row and row.listeners)
    known = next((row for row in records if row.ports == policy.ports and row.has_listener), None)
    if awaited.has_stopped:
        wait_ns = min(WAIT_NS, spec.update.healthy_deadline_ns // 2)
        return ListenPolicy(ports=policy.ports, wait_ns=wait_ns, is_shared=True)
    # The worker cannot tell which member is at fault, so only a rollout's deadline applies.
    return replace(
        policy,
        wait_ns=None if policy.is_required else policy.wait_ns,
        is_shared=True,
        expected_ports=() if known is None else known.open_ports,
    )


def _find_own_policy(
    task: Task,
    spec: ServiceSpec,
    ports: tuple[int, ...],
    revision: Revision,
    previous: Revision | None,
) -> ListenPolicy:
    before = (previous and previous.listeners) or ListenRecord()
    record = (
        revision.listeners if revision.listeners and revision.listeners.ports == ports else None
    )
    if record is None and previous is not None and before.ports == ports:
        record = before if _inherits_record(spec, previous.spec, before) else None
    if record is not None and record.waived_slots and not record.has_listener:
        return ListenPolicy(ports=ports, wait_ns=0)
    deadline_ns = spec.update.healthy_deadline_ns
    if record is not None and record.has_listener and not any(map(_is_mixed, (record, before))):
        # A database may be recovering or migrating its files. Its update still fails in time.
        is_unlimited = has_writable_storage(spec, (task,))
        limit_ns = None if is_unlimited else deadline_ns << min(task.attempt, DOUBLINGS_LIMIT)
        return ListenPolicy(ports=ports, wait_ns=limit_ns, is_required=True)
    is_likely = before.has_listener or (revision.listeners or before).has_listener
    wait_ns = LIKELY_WAIT_NS if is_likely else WAIT_NS
    if spec.autoscale is not None and spec.can_sleep:
        wait_ns = max(wait_ns, spec.autoscale.wake_timeout_ns)
    # The wait must end in time for the release to succeed.
    return ListenPolicy(ports=ports, wait_ns=min(wait_ns, deadline_ns // 2))


def _find_previous(view: View, task: Task) -> Revision | None:
    """Return the revision of the tasks that the task's release replaces, if any."""
    service = view.get(Service, task.service_id)
    if service is None or task.revision != service.task_revision:
        return None
    if service.update is None:
        olds = list_pruned_predecessors(view, service)
        return view.get(Revision, revision_id(olds[0].id, olds[0].task_revision)) if olds else None
    base = view.get(Revision, revision_id(service.id, service.update.base_revision))
    return base and view.get(Revision, revision_id(service.id, base.task_revision or base.number))


def _inherits_record(spec: ServiceSpec, previous: ServiceSpec, record: ListenRecord) -> bool:
    """Return whether a revision is expected to treat its ports as the previous one did."""
    if not record.has_listener:
        # A restart is not a release. And a wait for an unused TCP port would interrupt UDP clients.
        return same_tasks(previous, spec) or any(p.protocol is Protocol.UDP for p in spec.ports)
    new, old = spec.task.run, previous.task.run
    return (new.command, new.args) == (old.command, old.args)


def _is_mixed(record: ListenRecord) -> bool:
    """Return whether only some replicas listen, as with a standby."""
    return record.has_listener and bool(record.waived_slots)


def record_listening(tx: Transaction, task: Task) -> None:
    """Record with its revision that a running task listens, or is ready without listening."""
    state = task.status.listening
    if state not in (Listening.YES, Listening.WAIVED) or task.is_terminal or task.is_reported:
        return
    revision = tx.get(Revision, revision_id(task.service_id, task.revision))
    if revision is None or (awaited := find_ports(tx, task)) is None:
        return
    if state is Listening.WAIVED and (awaited.has_pending or awaited.has_stopped):
        return
    record, ports = revision.listeners, awaited.ports
    if record is None or record.ports != ports:
        record = ListenRecord(ports=ports)
    slots = record.waived_slots
    if state is Listening.YES:
        others = tuple(slot for slot in slots if slot != task.slot)
        record = replace(record, has_listener=True, waived_slots=others)
        if task.status.open_ports:
            open_ports = tuple(port for port in ports if port in task.status.open_ports)
            record = replace(record, open_ports=open_ports)
    elif task.slot not in slots and len(slots) < WAIVED_SLOTS_LIMIT:
        record = replace(record, waived_slots=(*slots, task.slot))
    if record != revision.listeners:
        tx.update(replace(revision, listeners=record))


def affects_ports(old: Service, new: Service) -> bool:
    """Return whether a change to a service may change the ports that its tasks must listen on."""
    return old.spec is not new.spec and find_awaited_ports(old.spec) != find_awaited_ports(new.spec)


def list_affected_members(view: View, old: Service | None, new: Service) -> list[Service]:
    """Return the services of shared networks whose `AwaitedPorts` a change may have altered."""
    members: list[Service] = []
    for row in (new,) if old is None else (old, new):
        is_related = network_owner_of(row.spec) or any(view.dependents_of(row.name))
        if is_related and (network := find_shared_network(view, row, row.spec)):
            members += network.members
    return members
