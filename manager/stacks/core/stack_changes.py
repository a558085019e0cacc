"""Applies the pending change of one service, for both stack updates and stack rollbacks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from skep.domain.base import ServiceId, replace
from skep.domain.checks.service import collide
from skep.domain.releases import with_kept
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import ServiceChange
from skep.domain.spec.service import NAMESPACE, Port, Protocol, ServiceSpec
from skep.manager.resources.core.checks import mark_removed
from skep.manager.services import revisions
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import R, Transaction

NewId = Callable[[], str]


class StackTransaction(Transaction):
    """A transaction in which `named` finds only one stack's services.

    An update refers to its services by name. While one of them does not exist, because it waits or
    was pruned, another stack may take that name, and must not be mistaken for it.
    """

    def __init__(self, base: Transaction, stack_id: str) -> None:
        super().__init__(base, base.now_ns)
        self.caller = base.caller
        self._stack_id = stack_id

    def named(self, kind: type[R], name: str, namespace: str = NAMESPACE) -> R | None:
        """Return the row with this name, or None if there is none or it is another's service."""
        row = super().named(kind, name, namespace)
        return None if isinstance(row, Service) and row.stack_id != self._stack_id else row


def apply_change(
    tx: Transaction,
    stack: Stack,
    specs: Mapping[str, ServiceSpec],
    change: ServiceChange,
    new_id: NewId,
) -> str:
    """Give a service its new spec. Returns what is in the way, "" if nothing is."""
    service = tx.named(Service, change.name)
    if change.is_restarted:
        if service is not None and not service.is_removing:
            task = service.spec.task
            task = replace(task, force_update=task.force_update + 1)
            revisions.change(tx, service, replace(service.spec, task=task))
        return ""
    spec = specs[change.name]
    if service is not None:
        spec = with_kept(spec, service.spec, stack.spec.replicas_kept)
    elif any(other.name == spec.name for other in tx.all(Service)):
        return "a service with its name exists and is not of this stack; choose another name"
    pass_ports_on(tx, spec, stack.update.removed if stack.update is not None else ())
    if problem := obstacle(tx, spec):
        return problem
    if service is None:
        new = Service(id=ServiceId(new_id()), name=spec.name, spec=spec, stack_id=stack.id)
        revisions.first(tx, new)
    elif service.is_removing:
        return "it is being removed"
    else:
        revisions.change(tx, service, spec)
    return ""


def pass_ports_on(tx: Transaction, spec: ServiceSpec, removed: Iterable[str]) -> None:
    """Remove those services now whose published ports another one takes over, for instance since
    the service has a new name. The others go at the end of the update, or, if the other service
    also takes over their storage, once it is prepared (`hand_over`)."""
    wanted: dict[tuple[int | None, Protocol], list[Port]] = {}
    for port in spec.ports:
        if port.published is not None:
            wanted.setdefault((port.published, port.protocol), []).append(port)
    for name in removed if wanted else ():
        old = tx.named(Service, name)
        if old is None or spec.name in old.successors:
            continue
        if any(
            collide(port, held)
            for held in old.shown_ports
            for port in wanted.get((held.published, held.protocol), ())
        ):
            mark_removed(tx, old)


def obstacle(view: Transaction, spec: ServiceSpec) -> str:
    """Why a spec can't be used any more; "" if it can."""
    leaving = _leaving_for(view, spec)
    clash = revisions.published_clash(view, spec, leaving) or revisions.missing_network(view, spec)
    return revisions.missing_file(view, spec) if clash is None else clash[1]


def _leaving_for(view: View, spec: ServiceSpec) -> list[str]:
    """The services whose ports a spec may publish."""
    return [old.name for old in view.all(Service) if old.is_removing or spec.name in old.successors]
