"""Translates the services, stacks, tasks and revision of a log request into retained logs.

Access is granted by owner ID. A service name only narrows the logs of an authorized owner, so a
service that is added to its stack again has its earlier logs, and a new stack has none.
"""

from __future__ import annotations

from dataclasses import dataclass

from skep.domain.base import replace
from skep.domain.logs import LogScope
from skep.domain.releases import release_identity
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User
from skep.domain.spec.stacklabel import labeled_stack
from skep.errors import Rejected
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import next_stack_number
from skep.manager.workloads.resources.core.find import SHOWN_CHARACTERS
from skep.manager.workloads.resources.core.stack_revisions import revisions_of

# Longer than any service name.
_NAME_LIMIT = 256


@dataclass(frozen=True, slots=True)
class Expectation:
    """A scope that the managers cannot confirm. The client is told if no log is found in it."""

    scope: LogScope
    error: str = ""
    """Why the request then fails. If empty, the scope is a guess at a revision of a service."""


def scope_of(view: View, row: Service | Stack) -> LogScope:
    """Return the scope of a service or stack. A service owns its logs until it joins a stack."""
    if isinstance(row, Stack):
        members = (service.id for service in view.all(Service) if service.stack_id == row.id)
        return LogScope(owner_ids=(row.id, *members))
    owner_ids = (row.id,) if row.stack_id is None else (row.stack_id, row.id)
    return LogScope(owner_ids=owner_ids, service_name=row.name)


def expect_service(view: View, user: User | None, name: str) -> Expectation | None:
    """Return where the logs of a removed service are, or None if no stack can have had it."""
    stack_ids = tuple(
        stack.id
        for stack in view.all(Stack)
        if name.startswith(f"{stack.name}_") and (user is None or user.covers(stack.name))
    )
    if not stack_ids or len(name) > _NAME_LIMIT:
        return None
    error = f"service {name[:SHOWN_CHARACTERS]!r} not found, and no retained logs of it were found"
    return Expectation(LogScope(owner_ids=stack_ids, service_name=name), error)


def expect_task(view: View, user: User | None, prefix: str) -> Expectation:
    """Return where the log of a removed task can be, if the user may read it."""
    stacks: dict[str, str] = {stack.id: stack.name for stack in view.all(Stack)}
    for service in view.all(Service):
        if service.stack_id is None:
            stacks[service.id] = labeled_stack(service.spec.labels)
    owner_ids = tuple(id_ for id_, name in stacks.items() if user is None or user.covers(name))
    error = f"task {prefix!r} not found, and no retained log of it was found"
    return Expectation(LogScope(owner_ids=owner_ids, task_prefixes=(prefix,)), error)


def select_revision(
    view: View, scope: LogScope, number: int, expected: list[Expectation]
) -> tuple[list[LogScope], list[Expectation]]:
    """Narrow the scope of one service or stack to the tasks of a revision.

    A stack and its services share one sequence of numbers, so the tasks that a revision started
    have its number. Only the history shows which earlier tasks it kept or restored.

    Raises:
        Rejected: The revision does not exist yet.
    """
    stacks = [stack for id_ in scope.owner_ids if (stack := view.get(Stack, id_))]
    services = [service for id_ in scope.owner_ids if (service := view.get(Service, id_))]
    latest = [next_stack_number(view, stack) - 1 for stack in stacks]
    if not 1 <= number <= max([*latest, *(service.revision for service in services)]):
        message = f"revision: revision {number} does not exist; 'skep history' lists the revisions"
        raise Rejected(message, field="revision")
    versions: dict[str, _Version] = {}
    for stack in stacks:
        versions |= _find_in_stack(view, stack, number)
    for service in services:
        if version := _find_in_service(view, service, number):
            fallback = versions.get(service.name, version)
            versions[service.name] = version if version.is_certain else version.merge(fallback)
    if scope.service_name:
        versions = {
            scope.service_name: versions.get(scope.service_name, _Version((), not expected))
        }
    scopes = [] if scope.service_name else [replace(scope, revisions=(number,))]
    guesses = []
    for name, version in versions.items():
        owner_ids = (*(row.id for row in stacks), *(row.id for row in services if row.name == name))
        revisions = tuple(sorted({number, *version.revisions}))
        scopes.append(LogScope(owner_ids=owner_ids, service_name=name, revisions=revisions))
        if not version.is_certain:
            guesses.append(Expectation(scopes[-1]))
    if expected and not versions[scope.service_name].revisions:
        guesses = [Expectation(scopes[-1], f"{expected[0].error} for revision {number}")]
    return scopes, guesses


@dataclass(frozen=True, slots=True)
class _Version:
    """The task revisions that a service may have run at some revision."""

    revisions: tuple[int, ...]
    is_certain: bool

    def merge(self, other: _Version) -> _Version:
        return _Version((*self.revisions, *other.revisions), self.is_certain or other.is_certain)


def _find_in_service(view: View, service: Service, number: int) -> _Version | None:
    """Return a service's version at a revision, or None if the service was created later."""
    if service.revision <= number:
        return _Version((service.task_revision,), is_certain=True)
    rows = {row.number: row for row in view.revisions_of(service.id)}
    later = rows.get(min((key for key in rows if key > number), default=0))
    if later is None or later.predecessor > number:
        return _Version((), is_certain=False)
    if not later.predecessor:
        return None
    if row := rows.get(later.predecessor):
        return _Version((row.task_revision or row.number,), is_certain=True)
    return _Version((later.predecessor,), is_certain=False)


def _find_in_stack(view: View, stack: Stack, number: int) -> dict[str, _Version]:
    """Return the versions in a stack's revision. This also covers services that were removed."""
    rows = [row for row in revisions_of(view, stack) if row.number <= number]
    if not rows or rows[0].number != number:
        return {}
    is_complete = all(row.predecessor in (0, *(old.number for old in rows)) for row in rows)
    specs = [(row.number, {spec.name: spec for spec in row.spec.services}) for row in rows]
    versions = {}
    for spec in rows[0].spec.services:
        identity = release_identity(spec)
        same = (
            earlier
            for earlier, by_name in specs
            if spec.name in by_name and release_identity(by_name[spec.name]) == identity
        )
        versions[spec.name] = _Version(tuple(same), is_complete)
    return versions
