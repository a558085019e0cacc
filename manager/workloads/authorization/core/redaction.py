"""Redacts information about other stacks from responses to limited users.

A task's error can quote the output of a health check, hook or process, and the status messages of
services, jobs and stacks repeat it. These messages therefore require the same permission as logs.
They are replaced entirely, because quoted output is not delimited.

An image's digests grant access to it in an engine's layer cache, so they are stripped from all text
that the caller does not own. Redaction depends only on row ownership, never on which digests exist.
A response therefore cannot confirm a guessed digest, and callers can write their own specs back
unchanged.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypeVar, cast

import msgspec

from skep.domain.base import SECOND_NS, Struct, replace
from skep.domain.digest import mentions_digest, strip_digests
from skep.domain.identity import Caller
from skep.domain.messages.control import ServiceView
from skep.domain.messages.files import SecretView
from skep.domain.messages.history import Annotation
from skep.domain.rows.images import Image
from skep.domain.rows.objects import Object, Revision, Service, Task
from skep.domain.rows.problems import Problem
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.updates import PartialRollback
from skep.domain.rows.users import User
from skep.domain.spec.service import NAMESPACE
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.authorization.core.ownership import Owners

M = TypeVar("M", bound=Struct)
R = TypeVar("R", bound=Object)

HIDDEN = "details are visible only to users of this stack"
_MAY_HOLD_TEXT = (str, tuple, Struct)
# Status messages that never include task output.


class Redactor:
    """Redacts the messages of a single response for one caller, based on the state in `view`."""

    def __init__(self, view: View, caller: Caller | None) -> None:
        self._view = view
        self._owners = Owners(view)
        self._is_covered: dict[str, bool] = {}
        self._user: User | None = None
        self.scope: tuple[str, ...] | None = None
        """The caller's stack patterns, or None if nothing is hidden. Callers with equal scopes see
        the same data.
        """
        if caller is not None and caller.identity.role.is_limited:
            self._user = view.get(User, caller.identity.name)
            self.scope = () if self._user is None else self._user.stacks or None

    def apply(self, message: M) -> M:
        """Return a row or response redacted for the caller. This may be the original object."""
        return self.hide_digests(self.hide_errors(message))

    def hide_errors(self, message: M) -> M:
        """Redact only errors and status messages."""
        if self.scope is None:
            return message
        redacted: M = self._redact(message)
        return redacted

    def hide_digests(self, message: M) -> M:
        """Redact only image digests."""
        return message if self.scope is None else cast("M", self._strip(message))

    def may_see_digests(self, value: Struct) -> bool:
        """Return whether the caller may see the digests in a row or in a view of a row."""
        if self.scope is None:
            return True
        match value:
            case Image() if not self._owners.stack_of(value):
                return True  # Everyone may run images that belong to no stack.
            case ServiceView():
                return self._is_own(value.service)
            case Revision():
                service = self._view.get(Service, value.service_id)
                return service is not None and self._is_own(service)
            case Annotation():
                return self._is_own_mark(value)
            case SecretView():
                return self._user is not None and self._user.covers(value.stack)
        return isinstance(value, Object) and self._is_own(value)

    def _strip(self, value: Any) -> Any:
        if isinstance(value, str):
            return strip_digests(value)
        if not isinstance(value, tuple | Struct):
            return value
        if not mentions_digest(msgspec.msgpack.encode(value)):
            return value
        if isinstance(value, tuple):
            return tuple(
                [strip_digests(item) if type(item) is str else self._strip(item) for item in value]
            )
        if self.may_see_digests(value):
            return value
        fields = {
            name: self._strip(field)
            for name in value.__struct_fields__
            if (field := getattr(value, name)) and isinstance(field, _MAY_HOLD_TEXT)
        }
        return replace(value, **fields)

    def _redact(self, message: Any) -> Any:
        match message:
            case Object():
                hide = _HIDE.get(type(message))
                if hide is None or self._is_own(message):
                    return message
                hidden = hide(message)
                return message if hidden == message else hidden
            case ServiceView() if message.problems and not self._is_own(message.service):
                # Problems are grouped by text, so even their number would leak information.
                message = replace(message, problems=(Problem(text=HIDDEN),))
            case Annotation() if message.service and not self._is_own_mark(message):
                return replace(message, text=message.kind, revision=0)
        changes: dict[str, Any] = {}
        for name in message.__struct_fields__:
            value = getattr(message, name)
            if isinstance(value, Struct):
                changes[name] = self._redact(value)
            elif isinstance(value, tuple) and value and isinstance(value[0], Struct):
                changes[name] = tuple(map(self._redact, value))
        return replace(message, **changes) if changes else message

    def _is_own(self, row: Object) -> bool:
        owner = self._view.get(Stack, row.stack_id) if isinstance(row, StackRevision) else row
        stack = None if owner is None else self._owners.stack_of(owner)
        if stack is None or self._user is None:
            return False
        if stack not in self._is_covered:
            self._is_covered[stack] = self._user.covers(stack)
        return self._is_covered[stack]

    def _is_own_mark(self, mark: Annotation) -> bool:
        """Return whether the caller owns the service that an annotation refers to.

        An annotation outlives its service, and another stack may have reused the name.
        """
        service = self._view.named(Service, mark.service)
        if service is None or mark.at_s < service.created_at_ns // SECOND_NS:
            return False
        return self._is_own(service)


class RedactedView:
    """A `View` that returns redacted rows, for code that searches or derives values from specs."""

    def __init__(self, view: View, redactor: Redactor) -> None:
        self._view = view
        self._redactor = redactor
        # The tasks of a service share its rows.
        self._rows: dict[int, tuple[Object, Any]] = {}

    def get(self, kind: type[R], id_: str) -> R | None:
        row = self._view.get(kind, id_)
        return None if row is None else self._redact(row)

    def all(self, kind: type[R]) -> Iterable[R]:
        return [self._redact(row) for row in self._view.all(kind)]

    def count(self, kind: type[Object]) -> int:
        return self._view.count(kind)

    def named(self, kind: type[R], name: str, namespace: str = NAMESPACE) -> R | None:
        row = self._view.named(kind, name, namespace)
        return None if row is None else self._redact(row)

    def tasks_of_service(self, service_id: str, *, include_extra: bool = False) -> Iterable[Task]:
        tasks = self._view.tasks_of_service(service_id, include_extra=include_extra)
        return [self._redact(row) for row in tasks]

    def tasks_of_node(self, node_id: str) -> Iterable[Task]:
        return [self._redact(row) for row in self._view.tasks_of_node(node_id)]

    def revisions_of(self, service_id: str) -> Iterable[Revision]:
        return [self._redact(row) for row in self._view.revisions_of(service_id)]

    def _redact(self, row: R) -> R:
        if id(row) not in self._rows:
            self._rows[id(row)] = row, self._redactor.apply(row)
        return cast("R", self._rows[id(row)][1])


def _hide_text(text: str) -> str:
    return text and HIDDEN


def _hide_task(task: Task) -> Task:
    status = task.status
    message = _hide_text(status.message)
    status = replace(status, message=message, error=_hide_text(status.error), cause=None)
    return replace(task, status=replace(status, check_error=_hide_text(status.check_error)))


def _hide_service(service: Service) -> Service:
    update, job = service.update, service.job
    if update is not None:
        reason = _hide_text(update.reason)
        update = replace(update, message=reason or update.state.value, reason=reason, cause=None)
    if job is not None:
        runs = tuple(replace(run, message=_hide_text(run.message)) for run in job.runs)
        job = replace(job, runs=runs)
    if (status := service.autoscale) is not None:
        status = replace(status, missing_data=_hide_text(status.missing_data))
        service = replace(service, autoscale=replace(status, limit=_hide_text(status.limit)))
    if (sleep := service.sleep) is not None:
        sleep = replace(sleep, wake_blocker=_hide_text(sleep.wake_blocker))
        service = replace(service, sleep=sleep)
    if (one_off := service.one_off) is not None:
        service = replace(service, one_off=replace(one_off, failure=_hide_text(one_off.failure)))
    return replace(service, update=update, job=job)


def _hide_stack(stack: Stack) -> Stack:
    update = stack.update
    if stack.watch is not None:
        stack = replace(stack, watch=replace(stack.watch, failure=_hide_text(stack.watch.failure)))
    if update is None:
        return stack
    reason = _hide_text(update.reason)
    update = replace(
        update,
        message=reason or update.state.value,
        reason=reason,
        services=tuple(
            replace(change, message=_hide_text(change.message)) for change in update.services
        ),
        partial=_hide_partial(update.partial),
    )
    return replace(stack, update=update)


def _hide_stack_revision(revision: StackRevision) -> StackRevision:
    return replace(
        revision,
        partial=_hide_partial(revision.partial),
        message=_hide_text(revision.message),
        failure=_hide_text(revision.failure),
    )


def _hide_partial(partial: PartialRollback | None) -> PartialRollback | None:
    return None if partial is None else replace(partial, message=_hide_text(partial.message))


_HIDE: dict[type[Object], Any] = {
    Task: _hide_task,
    Service: _hide_service,
    Stack: _hide_stack,
    StackRevision: _hide_stack_revision,
}
