"""Tracks stacks that are deployed by Docker clients.

The Docker API has no stack objects: clients create or update services one at a time and label them.
Changes that arrive within a short window are grouped into one stack revision, which can be compared
and rolled back to. As in Swarm, each service is updated according to its own policy and does not
wait for other services, so such a stack has no `StackUpdate`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TypeVar

from skep.domain import stackstatus
from skep.domain.base import SECOND_NS, StackId, replace
from skep.domain.checks.files import check_stack_name
from skep.domain.messages.control import StackVerdict
from skep.domain.revisions import by_name, is_same_release
from skep.domain.rows.objects import Network, Service
from skep.domain.rows.releases import ReleaseKind
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.spec.stacklabel import STACK_LABEL, labeled_stack
from skep.domain.tasktext import Text
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import next_stack_number
from skep.manager.workloads.resources.core.stack_revisions import (
    add_revision,
    record_failure,
)
from skep.manager.workloads.resources.core.status import service_view
from skep.manager.workloads.stacks.core import removal
from skep.manager.workloads.stacks.core.releases import opening, records, watch

NewId = Callable[[], str]
R = TypeVar("R", Service, Network)

NOTE = "by Docker's API"
# Between two services, a client may be waiting for an unresponsive registry.
SAME_DEPLOY_NS = 30 * SECOND_NS


def adopt_stack(tx: Transaction, name: str, new_id: NewId) -> Stack | None:
    """Move all services and networks with a stack's label into that stack, creating it if needed.

    Returns:
        The stack, or None if it does not exist and nothing has its label.
    """
    stack = tx.named(Stack, name)
    services = list(_unadopted(tx, Service, name))
    networks = list(_unadopted(tx, Network, name))
    if stack is None and (services or networks):
        spec = StackSpec(
            name=name,
            services=tuple(row.spec for row in services),
            networks=tuple(row.spec for row in networks),
            preserve_replicas=tuple(row.name for row in services),
        )
        # The stack continues the numbers that its services have used so far.
        number = max((row.revision for row in services), default=1)
        stack = _create(tx, spec, new_id, number)
    for row in (*services, *networks):
        assert stack is not None
        tx.update(replace(row, stack_id=stack.id))
    return stack


def _create(tx: Transaction, spec: StackSpec, new_id: NewId, number: int = 1) -> Stack:
    stack = Stack(id=StackId(new_id()), name=spec.name, spec=spec, revision=number)
    add_revision(tx, stack, note=NOTE, is_from_docker_api=True)
    return stack


def with_completion(tx: Transaction, stack: Stack) -> Stack:
    """Mark the stack's latest Docker-deployed revision complete if its rollout succeeded.

    Also record the result of `find_failure`. Return the resulting stack.
    """
    if failure := find_failure(tx, stack):
        record_failure(tx, stack, failure)
    if stack.update is not None or stack.complete_revision == stack.revision:
        return stack
    views = [service_view(tx, row) for row in tx.all(Service) if row.stack_id == stack.id]
    is_complete = views and stackstatus.evaluate(stack, views).verdict is StackVerdict.SUCCEEDED
    return replace(stack, complete_revision=stack.revision) if is_complete else stack


def find_failure(view: View, stack: Stack) -> Text:
    """Return how the stack's latest revision has failed, if a Docker client deployed it, or ""."""
    row = view.get(StackRevision, stack_revision_id(stack.id, stack.revision))
    if stack.update is not None or row is None or row.abandoned_at_ns is not None:
        return ""
    for spec in stack.spec.services:
        service = view.named(Service, spec.name)
        if service is None or service.stack_id != stack.id or service.update is None:
            continue
        update, is_reverted = service.update, service.requested_revision != service.revision
        if update.state is UpdateState.PAUSED or (is_reverted and service.spec.task != spec.task):
            return f"{service.name}: " + (update.reason or update.message)
    return ""


def write_spec(tx: Transaction, name: str, spec: ServiceSpec, new_id: NewId) -> tuple[StackId, int]:
    """Update a stack's spec before one of its services is created or updated.

    Returns:
        The stack's ID, and the number of the revision that records the change, or 0 if none does.

    Raises:
        Rejected: The stack name is invalid.
        CallError: The stack is being removed.
    """
    check_stack_name(name, "stack")
    stack = adopt_stack(tx, name, new_id) or _create(tx, StackSpec(name=name), new_id)
    if stack.is_removing:
        raise failed_precondition(f"stack {name!r} is still being removed; try again shortly")
    if stack.is_down:
        tx.update(stack := replace(stack, down_revision=0, update=None))
    return stack.id, _change(tx, stack, spec.name, spec)


def forget_service(tx: Transaction, name: str, service: Service, new_id: NewId) -> None:
    """Update a stack's spec before one of its services is removed.

    The stack is deleted with its last service. Docker clients remove its networks, configs and
    secrets themselves.
    """
    stack = adopt_stack(tx, name, new_id)
    if stack is None or stack.is_removing:
        return
    if any(row.id != service.id for row in records.list_services(tx, stack.id)):
        if number := _change(tx, stack, service.name, None):
            opening.record_removal(tx, stack, service, number)
        return
    for network in tx.all(Network):
        if network.stack_id == stack.id:
            labels = tuple(sorted({**dict(network.spec.labels), STACK_LABEL: name}.items()))
            labeled = replace(network.spec, labels=labels)
            tx.update(replace(network, stack_id=None, spec=labeled))
    records.delete_stack(tx, stack)
    removal.remove_source(tx, name)


def _change(tx: Transaction, stack: Stack, name: str, spec: ServiceSpec | None) -> int:
    """Update a service's spec in the stack, or remove it if `spec` is None.

    Returns:
        The number of the revision that records the change, or 0 if none does.
    """
    old = by_name(stack.spec.services).get(name)
    # Scaling can be frequent and does not create a revision.
    is_same = is_same_release(old, spec) if old and spec else old is spec
    kinds = {release.kind for release in records.list_open(tx, stack.id)}
    if is_same or kinds - {ReleaseKind.UPDATE}:
        return 0
    watch.clear_pause(tx, stack.id, restart=False)
    services = [item for item in stack.spec.services if item.name != name]
    preserve_replicas = tuple(item for item in stack.spec.preserve_replicas if item != name)
    if spec is not None:
        services.append(spec)
        preserve_replicas += (name,)
    listed = {item.name for item in stack.spec.networks}
    added = (r.spec for r in tx.all(Network) if r.stack_id == stack.id and r.name not in listed)
    new_spec = replace(
        stack.spec,
        services=tuple(services),
        networks=(*stack.spec.networks, *added),
        preserve_replicas=preserve_replicas,
    )
    current = tx.get(StackRevision, stack_revision_id(stack.id, stack.revision))
    number = next_stack_number(tx, stack)
    if current is not None and number == current.number + 1 and _is_open(tx, current, name):
        tx.update(replace(stack, spec=new_spec, update=None))
        tx.update(replace(current, spec=new_spec))
        return current.number
    stack = with_completion(tx, stack)
    stack = replace(stack, spec=new_spec, update=None, last_deploy=None, revision=number)
    add_revision(tx, stack, note=NOTE, is_from_docker_api=True)
    return number


def _is_open(tx: Transaction, current: StackRevision, name: str) -> bool:
    """Return whether a change to this service is part of the latest revision.

    A deploy sends each service only once.
    """
    is_recent = tx.now_ns - (current.updated_at_ns or tx.now_ns) < SAME_DEPLOY_NS
    if not (current.is_from_docker_api and is_recent):
        return False
    before = tx.get(StackRevision, stack_revision_id(current.stack_id, current.predecessor))
    earlier = by_name(before.spec.services if before else ())
    return by_name(current.spec.services).get(name) == earlier.get(name)


def _unadopted(view: View, kind: type[R], name: str) -> Iterator[R]:
    """Yield the services or networks that have a stack's label but are not yet part of it."""
    for row in view.all(kind):
        if isinstance(row, Service) and row.one_off is not None:
            continue
        if row.stack_id is None and not row.is_removing and labeled_stack(row.spec.labels) == name:
            yield row
