"""Presents drains and releases as operations.

They are properties of a node or a service, have no claims, and are not stored as operations.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from skep.domain.base import replace
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Service
from skep.domain.rows.operations import (
    Operation,
    OperationKind,
    OperationPhase,
    OperationWait,
    WaitReason,
)
from skep.domain.rows.releases import list_active
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import StackUpdate, UpdateState
from skep.domain.tasktext import Text
from skep.explain.text import join_names
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.resources.core.drains import find_drain_wait
from skep.manager.workloads.stacks.core.releases.records import read_report

_DRAIN, _STACK, _SERVICE = "drain-", "release-stack-", "release-service-"
_PHASES = {
    UpdateState.UPDATING: OperationPhase.RUNNING,
    UpdateState.ROLLBACK_STARTED: OperationPhase.REVERTING,
    UpdateState.COMPLETED: OperationPhase.COMPLETED,
}


def list_derived(view: View) -> Iterator[Operation]:
    """Yield the drains and releases in progress that are not part of something larger."""
    for node in view.all(Node):
        if node.availability is Availability.DRAIN and node.reboot is None:
            drain = _describe_drain(view, node)
            yield from () if drain.is_finished else (drain,)
    covered = set[str]()
    for stack in view.all(Stack):
        for update in list_active(view.releases_of(stack.id)):
            covered.update(change.name for change in update.services)
            yield _describe_stack(view, stack, update)
    for service in view.all(Service):
        if service.update and service.update.state.is_active and service.name not in covered:
            yield _describe_service(view, service)


def find_derived(view: View, ref: str) -> Operation | None:
    """Return the drain or release with this ID, even if it has finished.

    A release's ID ends with its revision, so that it never reports the outcome of a later release.
    """
    if ref.startswith(_DRAIN) and (node := view.named(Node, ref.removeprefix(_DRAIN))):
        return _describe_drain(view, node)
    name, _, number = ref.rpartition(".")
    stack = view.named(Stack, name.removeprefix(_STACK)) if name.startswith(_STACK) else None
    service = (
        view.named(Service, name.removeprefix(_SERVICE)) if name.startswith(_SERVICE) else None
    )
    requested = int(number) if re.fullmatch("[0-9]{1,18}", number) else 0
    if stack is not None and (status := read_report(view, stack, requested).stack.update):
        latest, update = _describe_stack(view, stack, status), (stack.revision, status.state)
    elif service is not None and service.update is not None:
        latest = _describe_service(view, service)
        update = service.update.revision, service.update.state
    else:
        return None
    revision, state = update
    if latest.id == ref:
        return latest
    if number not in map(str, range(revision)):
        return None
    error = "it was rolled back" if state.is_rollback else f"revision {revision} has replaced it"
    earlier = Operation(id=ref, kind=latest.kind, subject=latest.subject, stack=latest.stack)
    return replace(earlier, phase=OperationPhase.CANCELED, error=error)


def describe_cancellation(view: View, operation: Operation) -> str:
    """Return why a drain or a release cannot be canceled, and what to do instead."""
    if operation.phase is OperationPhase.REVERTING:
        return f"the {operation.title} is already being rolled back"
    stack = view.named(Stack, operation.subject) if operation.id.startswith(_STACK) else None
    if stack is not None and stack.update is not None and stack.update.base_revision is None:
        return f"the {operation.title} has no earlier release to return to; deploy a fix instead"
    command = f"skep {'rollback -p' if stack else 'service rollback'} {operation.subject}"
    if operation.kind is OperationKind.DRAIN:
        command = f"skep node update {operation.subject} --availability active"
    return f"a {operation.kind.value} cannot be canceled, but it can be reverted: {command}"


def _describe_drain(view: View, node: Node) -> Operation:
    drain = Operation(id=f"{_DRAIN}{node.name}", kind=OperationKind.DRAIN, subject=node.name)
    if node.availability is not Availability.DRAIN:
        error = f"the availability of {node.name} is {node.availability.value}"
        return replace(drain, phase=OperationPhase.CANCELED, error=error)
    wait = find_drain_wait(view, node)
    phase = OperationPhase.DRAINING if wait else OperationPhase.COMPLETED
    return replace(drain, phase=phase, waiting_for=wait)


def _describe_stack(view: View, stack: Stack, update: StackUpdate) -> Operation:
    services = filter(None, (view.named(Service, change.name) for change in update.services))
    release = Operation(
        id=f"{_STACK}{stack.name}.{update.revision}",
        kind=OperationKind.RELEASE,
        subject=stack.name,
        stack=stack.name,
        author=update.author,
        created_at_ns=update.started_at_ns,
        waiting_for=_find_release_wait(list(services), update.message),
    )
    return _with_outcome(release, update.state, update.reason or update.message)


def _describe_service(view: View, service: Service) -> Operation:
    update = service.update
    assert update is not None, service.id
    revisions = view.revisions_of(service.id)
    release = Operation(
        id=f"{_SERVICE}{service.name}.{update.revision}",
        kind=OperationKind.RELEASE,
        subject=service.name,
        stack=stack_name(view, service),
        author=next((row.author for row in revisions if row.number == update.revision), ""),
        created_at_ns=update.started_at_ns,
        waiting_for=_find_release_wait([service], update.message),
    )
    return _with_outcome(release, update.state, update.message)


def _find_release_wait(services: list[Service], message: Text) -> OperationWait:
    if names := [service.name for service in services if service.is_awaiting_promotion]:
        return OperationWait(reason=WaitReason.USER, subject=f"promote {join_names(names)}")
    for service in services:
        if service.budget_wait:
            return OperationWait(
                reason=WaitReason.BUDGET, subject=service.name, detail=service.budget_wait
            )
    subject = join_names([service.name for service in services])
    return OperationWait(reason=WaitReason.UPDATE, subject=subject, detail=message)


def _with_outcome(release: Operation, state: UpdateState, reason: Text) -> Operation:
    phase = _PHASES.get(state, OperationPhase.FAILED)
    if not phase.is_final:
        return replace(release, phase=phase)
    outcome = "it is paused" if state.is_paused else "it was rolled back"
    error = f"{outcome}: " + reason if phase is OperationPhase.FAILED else ""
    return replace(release, phase=phase, waiting_for=None, error=error)
