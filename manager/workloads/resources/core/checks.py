"""Checks shared by the mutations of services, networks, configs and other resources."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from skep.domain.base import replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Network, Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec
from skep.errors import CallError, Code
from skep.manager.database.rpc.errors import already_exists, failed_precondition
from skep.manager.database.store.core.tables import KINDS, View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import specs_needed

# Maximum number of names listed in an error message.
NAMES_LIMIT = 5


def check_version(row: Node | Service, version: int | None) -> None:
    """Raise CallError (ABORTED) if a change is based on an outdated version of the row."""
    if version is not None and version != row.version:
        raise CallError(
            Code.ABORTED,
            f"{KINDS[type(row)]} {row.name!r} has been modified (current version is "
            f"{row.version}, not {version}); reload it and try again",
        )


def check_name_free(view: View, kind: type[Service | Network], name: str, field: str) -> None:
    """Raise CallError if a service or network with this name already exists."""
    existing = view.named(kind, name)
    if existing is not None:
        hint = "it is still being removed" if existing.is_removing else "choose another name"
        text = f"{field}.name: a {KINDS[kind]} named {name!r} already exists; {hint}"
        raise already_exists(text, f"{field}.name")


def check_in_stack(row: Service | Network, stack: Stack, field: str) -> None:
    """Raise CallError if an existing object is outside the stack or is being removed."""
    subject = f"{field}.name: {KINDS[type(row)]} {row.name!r}"
    if row.is_removing:
        raise failed_precondition(f"{subject} is still being removed; try again shortly")
    if row.stack_id != stack.id:
        hint = ", or declare it as external in the stack file" if isinstance(row, Network) else ""
        message = (
            f"{subject} already exists and is not part of this stack; choose another name{hint}"
        )
        raise already_exists(message, f"{field}.name")


def mark_removed(tx: Transaction, row: Service | Network) -> None:
    """Mark a row for removal. It is deleted once its tasks have terminated."""
    if not row.is_removing:
        tx.update(replace(row, is_removing=True))


def find_removal_blocker(
    view: View, subject: str, is_used_by: Callable[[ServiceSpec], bool]
) -> str:
    """Explain which services prevent the removal of an object, or return "" if none do.

    `subject` describes the object, such as "config 'a'". Specs that only a manual rollback would
    restore do not prevent removal.
    """
    users: list[str] = []
    changing: list[str] = []
    for service in view.all(Service):
        if service.is_removing:
            continue
        needs = [is_old for spec, is_old in specs_needed(view, service) if is_used_by(spec)]
        if needs:
            (changing if all(needs) else users).append(service.name)
    if users:
        remedy = "or update those services"
        if len(users) == 1:
            remedy = "or update that service"
        return f"{subject} is used by {_describe_services(users)}; remove {remedy} first"
    if changing:
        return (
            f"{subject} is still needed by an earlier spec of {_describe_services(changing)}; "
            "wait for the update to finish"
        )
    return ""


def list_needed_specs(view: View) -> list[ServiceSpec]:
    """Return all specs considered by `find_removal_blocker`, for checking objects in bulk."""
    services = (service for service in view.all(Service) if not service.is_removing)
    return [spec for service in services for spec, _ in specs_needed(view, service)]


def _describe_services(services: Sequence[str]) -> str:
    """Format service names for an error message, such as "services a, b"."""
    more = ", ..." if len(services) > NAMES_LIMIT else ""
    names = ", ".join(sorted(services)[:NAMES_LIMIT]) + more
    return f"service{'s' if len(services) > 1 else ''} {names}"
