"""Decides on which ports a task without a check must listen, and how long it may take.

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
from skep.domain.rows.updates import RevisionOutcome
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import Protocol, ServiceSpec
from skep.domain.storage import has_writable_storage
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.handovers import list_pruned_predecessors
from skep.manager.orchestration.services.revisions import same_tasks, spec_of
from skep.manager.orchestration.services.shared_networks import find_shared_network

# Every release of a service that does not use its ports is delayed by this time.
WAIT_NS = 30 * SECOND_NS
# The time to listen doubles with each restart, so that a server with a long setup can come back.
DOUBLINGS_LIMIT = 4


class AwaitedPorts(NamedTuple):
    """The part of a task's `ListenPolicy` that can change while the task runs."""

    ports: tuple[int, ...]
    routed: tuple[int, ...]
    needed: frozenset[int]
    """The ports that a task must open if its predecessor did."""
    is_shared: bool = False
    has_pending: bool = False
    """See `SharedNetwork.has_pending`."""
    has_stopped: bool = False
    """See `SharedNetwork.has_stopped`."""


def find_ports(view: View, task: Task) -> AwaitedPorts | None:
    """Return the ports on which a task is awaited, or None if the rule does not apply to it."""
    spec = None if task.origin is not None else spec_of(view, task.service_id, task.revision)
    if spec is None or spec.mode.is_job or spec.task.run.has_startup_test:
        return None
    ports = find_awaited_ports(spec)
    service = view.get(Service, task.service_id) if ports or task.owner_task_ids else None
    network = None if service is None else find_shared_network(view, service, spec)
    if network is None:
        return None if ports is None else _classify_ports(spec)
    ports, routed = list_declared_ports(network.spec), routing_of(network.spec).ports
    # Each port may belong to a different member, so a listener on one says nothing about the rest.
    shared = AwaitedPorts(
        ports, routed, frozenset(ports), True, network.has_pending, network.has_stopped
    )
    return shared if ports else None


def _classify_ports(spec: ServiceSpec) -> AwaitedPorts:
    routed = routing_of(spec).ports
    published = (port.target for port in spec.ports if port.protocol is Protocol.TCP)
    return AwaitedPorts(list_declared_ports(spec), routed, frozenset((*routed, *published)))


def find_policy(view: View, task: Task) -> ListenPolicy | None:
    """Return how the tasks of a task's revision are awaited, or None if they are not."""
    awaited, spec = find_ports(view, task), spec_of(view, task.service_id, task.revision)
    revision = view.get(Revision, revision_id(task.service_id, task.revision))
    if awaited is None or spec is None or revision is None:
        return None
    policy = ListenPolicy(ports=awaited.ports, is_shared=awaited.is_shared)
    if awaited.has_stopped:
        return replace(policy, wait_ns=_choose_wait_ns(spec))
    previous = _find_previous(view, task)
    own, before = revision.listeners, previous.listeners if previous else None
    is_release = previous is not None and _is_releasing(view, task)
    records = (before, own) if is_release else (own or before,)
    known = next((row for row in records if row and _predicts_listener(row, awaited.ports)), None)
    if known is None and not awaited.routed:
        record = own or (before if previous and _skips_wait(spec, previous.spec) else None)
        is_unused = record is not None and record.ports == awaited.ports
        return replace(policy, wait_ns=0 if is_unused else _choose_wait_ns(spec))
    # A database may be recovering its files, and a worker cannot tell which member of a group is
    # at fault. Their rollouts still fail in time.
    is_unlimited = awaited.is_shared or has_writable_storage(spec, (task,))
    limit_ns = spec.update.healthy_deadline_ns << min(task.attempt, DOUBLINGS_LIMIT)
    return replace(
        policy,
        wait_ns=None if is_unlimited else limit_ns,
        is_required=True,
        expected_ports=tuple(sorted(awaited.needed & {*known.open_ports})) if known else (),
        routed_ports=awaited.routed,
        is_release=is_release,
    )


def _choose_wait_ns(spec: ServiceSpec) -> int:
    """Return how long to wait for a task that does not have to listen."""
    wake_ns = spec.autoscale.wake_timeout_ns if spec.autoscale and spec.can_sleep else 0
    # The wait must end in time for the release to succeed.
    return min(max(WAIT_NS, wake_ns), spec.update.healthy_deadline_ns // 2)


def _is_releasing(view: View, task: Task) -> bool:
    """Return whether a task's service is trying out its spec, which is not true of a rollback."""
    service = view.get(Service, task.service_id)
    if service is None or (service.update and not service.update.state.is_on_trial):
        return False
    latest = view.get(Revision, revision_id(service.id, service.revision))
    return latest is None or latest.predecessor_outcome is not RevisionOutcome.ROLLED_BACK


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


def _predicts_listener(record: ListenRecord, ports: tuple[int, ...]) -> bool:
    """Return whether earlier tasks listened, unless only their unused ports are still declared."""
    unused = {*record.ports} - {*(record.open_ports or record.ports)}
    return record.has_listener and not (ports and unused.issuperset(ports))


def _skips_wait(spec: ServiceSpec, previous: ServiceSpec) -> bool:
    """Return whether the ports that the previous revision did not use are not awaited again."""
    # A restart is not a release. And a wait for an unused TCP port would interrupt UDP clients.
    return same_tasks(previous, spec) or any(port.protocol is Protocol.UDP for port in spec.ports)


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
    # The ports of a group close one at a time while it stops.
    if state is Listening.YES and (task.is_wanted or not record.has_listener):
        open_ports = tuple(sorted({*ports} & {*task.status.open_ports})) or record.open_ports
        record = replace(record, has_listener=True, open_ports=open_ports)
    if record != revision.listeners:
        tx.update(replace(revision, listeners=record))


def affects_ports(old: Service, new: Service) -> bool:
    """Return whether a change to a service may change the ports that its tasks must listen on."""
    return old.spec is not new.spec and (
        find_awaited_ports(old.spec) != find_awaited_ports(new.spec)
        or _classify_ports(old.spec) != _classify_ports(new.spec)
    )


def list_affected_members(view: View, old: Service | None, new: Service) -> list[Service]:
    """Return the services of shared networks whose `AwaitedPorts` a change may have altered."""
    members: list[Service] = []
    for row in (new,) if old is None else (old, new):
        is_related = network_owner_of(row.spec) or any(view.dependents_of(row.name))
        if is_related and (network := find_shared_network(view, row, row.spec)):
            members += network.members
    return members
