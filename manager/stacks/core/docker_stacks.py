"""Stacks that Docker's clients deploy.

Docker has no stacks of its own: its clients create or change one service after the other, and label
what they make. Here, what they send within a short time is one revision of a stack, which can be
compared with others and gone back to. As in a Swarm, each service is updated by its own policy, and
none waits for others, so such a stack has no `StackUpdate`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TypeVar

from skep.domain import stackstatus
from skep.domain.base import SECOND_NS, StackId, replace
from skep.domain.checks.files import check_stack_name
from skep.domain.messages.control import StackVerdict
from skep.domain.rows.objects import Network, Service
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.spec.stacklabel import STACK_LABEL, labelled_stack
from skep.manager.resources.core.stack_revisions import add_revision, revisions_of
from skep.manager.resources.core.status import service_view
from skep.manager.rpc.errors import failed_precondition
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction

NewId = Callable[[], str]
R = TypeVar("R", Service, Network)

NOTE = "by Docker's API"
# From one service to the next, a client may wait for a registry that doesn't answer.
SAME_DEPLOY_NS = 30 * SECOND_NS


def adopted(tx: Transaction, name: str, new_id: NewId) -> Stack | None:
    """The stack of this name, which from now on has all that is labelled as its own. None if there
    is nothing of it."""
    stack = tx.named(Stack, name)
    services = list(_loose(tx, Service, name))
    networks = list(_loose(tx, Network, name))
    if stack is None and (services or networks):
        spec = StackSpec(
            name=name,
            services=tuple(row.spec for row in services),
            networks=tuple(row.spec for row in networks),
            replicas_kept=tuple(row.name for row in services),
        )
        stack = Stack(id=StackId(new_id()), name=name, spec=spec)
        tx.create(stack)
        add_revision(tx, stack, NOTE)
    for row in (*services, *networks):
        assert stack is not None
        tx.update(replace(row, stack_id=stack.id))
    return stack


def with_completion(view: View, stack: Stack) -> Stack:
    """The stack. If Docker's clients have sent its present revision, that counts as complete once
    all services run it."""
    if stack.update is not None or stack.complete_revision == stack.revision:
        return stack
    views = [service_view(view, service) for service in _services(view, stack)]
    is_complete = views and stackstatus.evaluate(stack, views).verdict is StackVerdict.SUCCEEDED
    return replace(stack, complete_revision=stack.revision) if is_complete else stack


def write_spec(tx: Transaction, name: str, spec: ServiceSpec, new_id: NewId) -> StackId:
    """Note the spec that a service of this stack is about to get. Raises Rejected for what can't be
    a stack's name, and CallError."""
    check_stack_name(name, "stack")
    stack = adopted(tx, name, new_id)
    if stack is None:
        stack = Stack(id=StackId(new_id()), name=name, spec=StackSpec(name=name))
        tx.create(stack)
        add_revision(tx, stack, NOTE)
    if stack.is_removing:
        raise failed_precondition(f"stack {name!r} is still being removed; try again shortly")
    _change(tx, stack, spec.name, spec)
    return stack.id


def forget_service(tx: Transaction, name: str, service: Service, new_id: NewId) -> None:
    """Note that a service of this stack is about to be removed. The stack ends with its last one:
    Docker's clients remove networks, configs and secrets by themselves."""
    stack = adopted(tx, name, new_id)
    if stack is None or stack.is_removing:
        return
    if any(not row.is_removing and row.id != service.id for row in _services(tx, stack)):
        _change(tx, stack, service.name, None)
        return
    for network in tx.all(Network):
        if network.stack_id == stack.id:
            labels = tuple(sorted({**dict(network.spec.labels), STACK_LABEL: name}.items()))
            labelled = replace(network.spec, labels=labels)
            tx.update(replace(network, stack_id=None, spec=labelled))
    for revision in revisions_of(tx, stack):
        tx.remove(StackRevision, revision.id)
    tx.remove(Stack, stack.id)


def _change(tx: Transaction, stack: Stack, name: str, spec: ServiceSpec | None) -> None:
    """Write the stack with another spec of a service, None for no such service any more."""
    old = _spec_of(stack, name)
    if old is None or spec is None:
        is_same = old is spec
    else:
        # Scaling is no release. It may happen all the time.
        is_same = replace(old, replicas=spec.replicas) == spec
    if is_same or (stack.update is not None and stack.update.state.is_active):
        return
    services = [each for each in stack.spec.services if each.name != name]
    kept = tuple(each for each in stack.spec.replicas_kept if each != name)
    if spec is not None:
        services.append(spec)
        kept += (name,)
    known = {each.name for each in stack.spec.networks}
    networks = (row.spec for row in tx.all(Network) if row.stack_id == stack.id)
    wanted = replace(
        stack.spec,
        services=tuple(services),
        networks=(*stack.spec.networks, *(each for each in networks if each.name not in known)),
        replicas_kept=kept,
    )
    present = tx.get(StackRevision, stack_revision_id(stack.id, stack.revision))
    if present is not None and _is_open(tx, present, name):
        tx.update(replace(stack, spec=wanted, update=None))
        tx.update(replace(present, spec=wanted))
        return
    stack = replace(
        with_completion(tx, stack), spec=wanted, update=None, revision=stack.revision + 1
    )
    tx.update(stack)
    add_revision(tx, stack, NOTE)


def _is_open(tx: Transaction, present: StackRevision, name: str) -> bool:
    """Whether a change of this service belongs to the newest revision: a deploy sends each service
    once."""
    is_recent = tx.now_ns - (present.updated_ns or tx.now_ns) < SAME_DEPLOY_NS
    if present.note != NOTE or not is_recent:
        return False
    before = tx.get(StackRevision, stack_revision_id(present.stack_id, present.number - 1))
    return _spec_of(present, name) == (None if before is None else _spec_of(before, name))


def _services(view: View, stack: Stack) -> list[Service]:
    return [row for row in view.all(Service) if row.stack_id == stack.id]


def _spec_of(row: Stack | StackRevision, name: str) -> ServiceSpec | None:
    return next((each for each in row.spec.services if each.name == name), None)


def _loose(view: View, kind: type[R], name: str) -> Iterator[R]:
    """Services or networks with a stack's label that don't belong to it yet."""
    for row in view.all(kind):
        if row.stack_id is None and not row.is_removing and labelled_stack(row.spec.labels) == name:
            yield row
