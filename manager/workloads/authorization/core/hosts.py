"""Keeps a stack from taking the HTTP requests for another stack's hostnames."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from skep.domain.claims import claimed_at_ns, hosts_of, open_routes_of, serves_by_wildcard
from skep.domain.rows.objects import Object, Service
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.users import User
from skep.domain.spec.service import ServiceSpec
from skep.manager.workloads.authorization.core.ownership import (
    Owners,
    denied,
    describe_limits,
    describe_row,
)


def check_hosts(user: User, before: Object | None, after: Service, owners: Owners) -> None:
    """Reject hostnames that other users' stacks serve, by name or by wildcard.

    A service may keep its existing hostnames and wildcards, because an admin may have allowed them.
    """
    if user.covers(""):
        return
    old = before if isinstance(before, Service) else None
    if open_routes_of(after.spec) - (open_routes_of(old.spec) if old else set()):
        raise denied(
            f"{describe_limits(user)}; service {after.name!r} has a new or changed route that "
            "matches all hosts or a wildcard: name each host in Host(), or ask an admin"
        )
    for host, service in _find_holders(owners, old, after):
        stack = owners.stack_of(service)
        if stack is None or not user.covers(stack):
            raise denied(
                f"{describe_limits(user)}; service {after.name!r} requests the host {host}, "
                f"which is in use by {describe_row(service, stack)}: use another name or ask "
                "an admin"
            )


def check_restored_hosts(owners: Owners, old: Service | None, new: Service) -> None:
    """Reject a rollback that reclaims a hostname that another stack now uses.

    This also applies to an admin's spec, whose author could not know of the later claim. `old` is
    None if the rollback recreates the service.
    """
    holders = list(_find_holders(owners, old, new))
    if open_routes_of(new.spec) - (open_routes_of(old.spec) if old else set()):
        holders += (
            (host, service)
            for host, services in owners.services_by_host.items()
            if serves_by_wildcard(new.spec, host) and not (old and _serves(old.spec, host))
            for service in services
        )
    for host, service in holders:
        stack = owners.stack_of(service)
        if service.is_removing or stack == owners.stack_of(new):
            continue
        if claimed_at_ns(service, host) >= _find_served_at_ns(owners, new, host):
            raise denied(
                f"service {new.name!r} would reclaim the host {host}, which is now in use by "
                f"{describe_row(service, stack)}"
            )


def list_wildcard_holders(
    services: Iterable[tuple[Service, str | None]], host: str, preview: str
) -> list[Service]:
    """Return the services whose wildcards keep a stack from using a host.

    Args:
        services: Services, each with the name of its stack.
        host: The hostname.
        preview: The stack's name if it is a preview, or "". The preview "shop-pr1" may use hosts
            that start with "pr1." under the wildcards of "shop".
    """
    return [
        service
        for service, stack in services
        if serves_by_wildcard(service.spec, host) and f"{stack}-{host.partition('.')[0]}" != preview
    ]


def _find_holders(
    owners: Owners, old: Service | None, new: Service
) -> Iterator[tuple[str, Service]]:
    """Yield each host that a service gains, with each service that serves it now."""
    for host in sorted(hosts_of(new.spec) - (hosts_of(old.spec) if old else set())):
        holders = owners.services_by_host.get(host)
        if holders is None:
            stack = owners.after.named(Stack, owners.stack_of(new) or "")
            preview = "" if stack is None or stack.expires_at_ns is None else stack.name
            holders = list_wildcard_holders(owners.services_with_open_routes, host, preview)
        yield from ((host, service) for service in holders)


def _serves(spec: ServiceSpec, host: str) -> bool:
    return host in hosts_of(spec) or serves_by_wildcard(spec, host)


def _find_served_at_ns(owners: Owners, service: Service, host: str) -> int:
    """Return a time at which a service was allowed to serve a host, or 0 if none is known."""
    view = owners.before
    own = [row.created_at_ns for row in view.revisions_of(service.id) if _serves(row.spec, host)]
    if own:
        return max(own)
    # The stack's latest revision may be the rollback itself.
    rows = (row for row in view.all(StackRevision) if row.stack_id == service.stack_id)
    return min(
        (row.created_at_ns for row in rows if any(_serves(s, host) for s in row.spec.services)),
        default=0,
    )
