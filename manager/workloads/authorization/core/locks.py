"""Decides which stacks are read-only for their own deployers.

The services of a stack share networks, volumes, secrets and images, so whoever can change one of
them can influence the others. A stack is therefore *locked* for a user who could not have deployed
all of its services. A service outside any stack is judged on its own.

Nothing is stored: the lock ends when the last such service and its tasks are gone.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from skep.domain.base import ServiceId, VolumeId, replace
from skep.domain.rows.objects import Object, Service, Task, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User, UserRole, is_stack_account
from skep.explain.text import join_names
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import list_fallback_revisions, spec_of
from skep.manager.workloads.authorization.core.ownership import (
    Owners,
    denied,
    describe_user,
    named_volumes,
)
from skep.manager.workloads.authorization.core.restrictions import list_lenders, list_restrictions


class Locks:
    """The locks for one user, in the state that `owners` authorizes against."""

    def __init__(self, owners: Owners, user: User) -> None:
        self._owners, self._user = owners, user
        self._stacks: dict[str, tuple[str, set[str]]] = {}

    def check(self, row: Object) -> None:
        """Raise CallError (PERMISSION_DENIED) if a row belongs to something that is locked."""
        if reason := self.find(row):
            stack = self._owners.stack_of(row)
            subject = f"stack {stack!r}" if stack else "this service"
            raise denied(
                f"{subject} is read-only for {describe_user(self._user)}, because {reason}; ask "
                f"an admin{', who can also move that service to a separate stack' if stack else ''}"
            )

    def find(self, row: Object) -> str:
        """Return why a row is locked, such as "service 'shop_vpn' has the host network", or ""."""
        if stack := self._owners.stack_of(row):
            return self.find_stack(stack)
        view = self._owners.before
        service = view.get(Service, row.service_id if isinstance(row, Task) else row.id)
        if service is None or not isinstance(row, Service | Task):
            return ""
        reason, lenders = self._judge(_list_versions(view, service))
        return reason or self.find_stack(*sorted(lenders))

    def find_stack(self, *names: str) -> str:
        """Return why any of these stacks is locked, or "".

        A stack that uses the data of a locked stack is locked too.
        """
        pending, seen = list(names), set(names)
        for name in pending:
            if name not in self._stacks:
                self._stacks[name] = self._judge(_list_members(self._owners, name))
            reason, lenders = self._stacks[name]
            if reason:
                return reason
            pending += sorted(lenders - seen)
            seen |= lenders
        return ""

    def _judge(self, services: Iterable[Service]) -> tuple[str, set[str]]:
        """Return the first restriction of some services, or else the stacks whose data they use."""
        lenders: set[str] = set()
        for service in services:
            for restriction in list_restrictions(self._owners, self._user, service):
                return f"service {service.name!r} has {restriction.description}", set()
            lenders.update(list_lenders(self._owners, service))
        return "", lenders


def describe_lockouts(tx: Transaction, stack: str) -> tuple[str, ...]:
    """Return a note if a transaction makes a stack read-only for any of its deployers.

    A followed stack's account only holds limits. What commits may do depends on the grant.
    """
    users = [
        row
        for row in tx.all(User)
        if row.role is UserRole.DEPLOYER and row.covers(stack) and not is_stack_account(row.id)
    ]
    if not users:
        return ()
    before, after = Owners(tx), Owners(Transaction(_with_new_volumes(tx, stack), tx.now_ns))
    reasons = {
        user.id: reason
        for user in users
        if (reason := Locks(after, user).find_stack(stack))
        if not Locks(before, user).find_stack(stack)
    }
    if not reasons:
        return ()
    names = sorted(reasons)
    return (
        f"warning: this makes stack {stack!r} read-only for {join_names(names)}, because "
        f"{reasons[names[0]]}; to avoid that, move that service to a separate stack",
    )


def _with_new_volumes(tx: Transaction, stack: str) -> Transaction:
    """Return a view with the local volumes that will belong to a stack once its tasks start."""
    view = Transaction(tx, tx.now_ns)
    for service in _list_members(Owners(Transaction(tx, tx.now_ns)), stack):
        for name, mount in named_volumes(service, stack):
            is_local = not mount.driver_options and "{{" not in name
            if is_local and view.named(Volume, name) is None:
                view.create(Volume(id=VolumeId(f"new.{name}"), name=name, stack=stack))
    return view


def _list_members(owners: Owners, name: str) -> Iterator[Service]:
    """Yield a stack's services with each spec that they run, or may run without a new deploy.

    This includes services that have been taken down, because their data is still there. A one-off
    run is not a member; `permissions.check_exec` judges it.
    """
    view = owners.before
    for service in owners.services_by_stack.get(name, ()):
        if service.one_off is None:
            yield from _list_versions(view, service)
    if (stack := view.named(Stack, name)) is None:
        return
    update = stack.update
    is_open = update is not None and (update.state.is_active or update.state.is_paused)
    waiting = {c.name for c in update.services if c.is_pending} if update and is_open else ()
    for spec in stack.spec.services:
        if spec.name in waiting or view.named(Service, spec.name) is None:
            yield Service(id=ServiceId(""), name=spec.name, spec=spec, stack_id=stack.id)


def _list_versions(view: View, service: Service) -> Iterator[Service]:
    """Yield a service, and again with each earlier spec that its tasks run or may return to."""
    yield service
    tasks = view.tasks_of_service(service.id, include_extra=True)
    numbers = {task.revision for task in tasks if not task.is_terminal}
    for number in sorted(numbers | list_fallback_revisions(view, service)):
        if number != service.task_revision and (spec := spec_of(view, service.id, number)):
            yield replace(service, spec=spec)
