"""Checks that changes of services, networks, configs and the like share."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from skep.domain.base import replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Network, Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec
from skep.errors import CallError, Code
from skep.manager.rpc.errors import already_exists, failed_precondition
from skep.manager.services.revisions import specs_needed
from skep.manager.store.core.tables import KINDS, View
from skep.manager.store.core.transaction import Transaction

# As many names as show where to look.
NAMES_LIMIT = 5


def check_version(row: Node | Service, version: int | None) -> None:
    """Refuse a change that is based on an earlier version of the row. Raises CallError."""
    if version is not None and version != row.version:
        raise CallError(
            Code.ABORTED,
            f"{KINDS[type(row)]} {row.name!r} was changed meanwhile (it is at version "
            f"{row.version}, not {version}); read it again and repeat the change",
        )


def check_name_free(view: View, kind: type[Service | Network], name: str, field: str) -> None:
    """Refuse the name of another service or network. Raises CallError."""
    twin = view.named(kind, name)
    if twin is not None:
        why = "it is still being removed" if twin.is_removing else "choose another name"
        text = f"{field}.name: a {KINDS[kind]} called {name!r} already exists; {why}"
        raise already_exists(text, f"{field}.name")


def check_of_stack(row: Service | Network, stack: Stack, field: str) -> None:
    """Refuse to deploy a stack where something that isn't of it has this name. Raises CallError."""
    what = f"{field}.name: {KINDS[type(row)]} {row.name!r}"
    if row.is_removing:
        raise failed_precondition(f"{what} is still being removed; try again shortly")
    if row.stack_id != stack.id:
        how = ", or say in the stack that it is external" if isinstance(row, Network) else ""
        why = f"{what} exists and is not of this stack; choose another name{how}"
        raise already_exists(why, f"{field}.name")


def mark_removed(tx: Transaction, row: Service | Network) -> None:
    """Mark a row, which is deleted once its tasks have ended."""
    if not row.is_removing:
        tx.update(replace(row, is_removing=True))


def why_needed(view: View, what: str, is_used_by: Callable[[ServiceSpec], bool]) -> str:
    """Which services keep something, such as "config 'a'", from being removed; empty if none does.
    A spec to which only a manual rollback would return keeps nothing."""
    users: list[str] = []
    changing: list[str] = []
    for service in view.all(Service):
        if service.is_removing:
            continue
        needs = [is_old for spec, is_old in specs_needed(view, service) if is_used_by(spec)]
        if needs:
            (changing if all(needs) else users).append(service.name)
    if users:
        them = "those services, or change their specs"
        if len(users) == 1:
            them = "that service, or change its spec"
        return f"{what} is used by {_named(users)}; remove {them} first"
    if changing:
        return (
            f"{what} is still needed by an earlier spec of {_named(changing)}; wait until the "
            "update has ended"
        )
    return ""


def list_needed_specs(view: View) -> list[ServiceSpec]:
    """Return all specs that `why_needed` looks at, for callers that check many objects."""
    services = (service for service in view.all(Service) if not service.is_removing)
    return [spec for service in services for spec, _ in specs_needed(view, service)]


def _named(services: Sequence[str]) -> str:
    """Such as "services a, b"."""
    more = ", ..." if len(services) > NAMES_LIMIT else ""
    names = ", ".join(sorted(services)[:NAMES_LIMIT]) + more
    return f"service{'s' if len(services) > 1 else ''} {names}"
