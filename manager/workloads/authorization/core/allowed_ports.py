"""Limits the ports that a deployer publishes to the ranges in `User.ports`.

The rule applies to new ports only, so that a narrower range never blocks an update or a rollback.
Ports without a number are always allowed, since the allocator picks one that is not reserved.
"""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.base import replace
from skep.domain.options.values import BadValue
from skep.domain.ports import find_reservation, format_ranges, parse_numbers, parse_ranges
from skep.domain.rows.objects import Object, Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.service import Port, Protocol
from skep.errors import CallError, Code, Rejected, port_details
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.resources.core.stack_revisions import revisions_of

# A range can have hundreds of ports, but the details of an error must be small.
_DETAILED_PORTS_LIMIT = 20


def check_ports(view: View, user: User, before: Object | None, after: Service) -> None:
    """Reject a service that newly publishes a reserved port or a port outside the user's ranges.

    `before` is the service before the change, or None for a new service. `view` may already include
    the change.

    Raises:
        CallError: PERMISSION_DENIED if a port is not allowed.
    """
    allowed = parse_ranges(user.ports)
    restricted = [
        (index, port.published, port)
        for index, port in enumerate(after.spec.ports)
        if port.published is not None
        and (
            find_reservation(port.published, port.protocol)
            or not any(port.published in numbers for numbers in allowed)
        )
    ]
    if not restricted:
        return
    held = {(p.published, p.protocol, p.host_ip) for p in _list_held_ports(view, before, after)}
    # Permission to publish a port on one address does not extend to other addresses.
    denied = [
        (index, number, port.protocol)
        for index, number, port in restricted
        if held.isdisjoint((number, port.protocol, address) for address in ("", port.host_ip))
    ]
    if denied:
        raise _explain_denial(user, after.name, denied)


def _explain_denial(user: User, service: str, denied: list[tuple[int, int, Protocol]]) -> CallError:
    """Build the error for denied ports, each given as (index in the spec, number, protocol).

    A reserved port is reported first, because an admin cannot allow it.
    """
    index, number, protocol = next((p for p in denied if find_reservation(*p[1:])), denied[0])
    if reservation := find_reservation(number, protocol):
        reason = f"Skep reserves {reservation.description}; publish a different port"
    else:
        missing = format_ranges(number for _, number, _ in denied)
        allowed = f"only ports {user.ports}" if user.ports else "no fixed ports"
        reason = (
            f"{user.role.value} {user.id} may publish {allowed}; to allow more, an admin can run: "
            f"skep user limit {user.id} --ports-add {missing}"
        )
    field = f"spec.ports[{index}].published"
    # The web ports are the lowest that are commonly published.
    named = sorted(denied, key=lambda port: port[1])[:_DETAILED_PORTS_LIMIT]
    return CallError(
        Code.PERMISSION_DENIED,
        f"{field}: service {service!r} cannot publish port {number}/{protocol.value}: {reason}",
        port_details(field, service, (index for index, _, _ in named)),
    )


def _list_held_ports(view: View, before: Object | None, after: Service) -> Iterator[Port]:
    """Yield the ports that a service may continue to publish.

    These are its current ports, the ports of its earlier revisions, and the ports that it takes
    over from other services in its stack.
    """
    if isinstance(before, Service):
        yield from before.spec.ports
        yield from before.effective_ports
        for revision in view.revisions_of(before.id):
            # Later revisions belong to the change that is being checked.
            if revision.number <= before.revision:
                yield from revision.spec.ports
    stack = None if after.stack_id is None else view.get(Stack, after.stack_id)
    if stack is not None:
        yield from _list_inherited_ports(view, stack, after.name)


def _list_inherited_ports(view: View, stack: Stack, name: str) -> Iterator[Port]:
    """Yield the ports that service `name` inherits from its stack.

    These are its ports in earlier stack revisions, and ports released by other services in the
    stack. The history is needed because the previous owner may no longer exist: a renamed service
    can be waiting for a dependency, and a rollback can restore a pruned service.
    """
    ports: list[Port] = []
    for revision in revisions_of(view, stack):
        if revision.number == stack.revision:
            continue
        for spec in revision.spec.services:
            if spec.mode.is_job and not revision.is_checked:
                continue  # It may never have been authorized or run.
            if spec.name == name:
                yield from spec.ports
            else:
                ports.extend(spec.ports)
    for service in view.all(Service):
        is_replaced = service.is_removing or any(
            new.name == name for new in service.list_successors()
        )
        if service.stack_id == stack.id and service.name != name and is_replaced:
            ports.extend(service.effective_ports)
    declared = {
        (port.published, port.protocol)
        for spec in stack.spec.services
        if spec.name != name
        for port in spec.ports
    }
    yield from (port for port in ports if (port.published, port.protocol) not in declared)


def change_allowed_ports(user: User, added: str, removed: str) -> User:
    """Return the user with ports added and removed, both given as lists such as "80,8000-8099".

    An admin's ports apply to deploys from Git that have a deployer's permissions.

    Raises:
        Rejected: The user is a viewer, a list is invalid, a port is in both lists, an added
            range has only reserved ports, or the result has too many ranges.
    """
    if not added and not removed:
        return user
    field = "ports_added" if added else "ports_removed"
    if user.role is UserRole.VIEWER:
        raise Rejected(
            f"ref: user {user.id!r} is not a deployer; only deployers have allowed ports",
            field="ref",
        )
    to_add, to_remove = _parse(added, "ports_added"), _parse(removed, "ports_removed")
    if both := to_add & to_remove:
        raise Rejected(f"{field}: port {min(both)} is both added and removed", field=field)
    for numbers in parse_ranges(added):
        _reject_reserved(numbers)
    ports = format_ranges((parse_numbers(user.ports) | to_add) - to_remove)
    _parse(ports, field)
    return replace(user, ports=ports)


def _reject_reserved(numbers: range) -> None:
    """Reject a range that contains only reserved ports. Wider ranges may include them."""
    reservation = None
    for number in numbers:
        for protocol in Protocol:
            if (reservation := find_reservation(number, protocol)) is None:
                return
    assert reservation is not None
    raise Rejected(
        f"ports_added: deployers can never publish {format_ranges(numbers)}: Skep reserves "
        f"{reservation.description}",
        field="ports_added",
    )


def _parse(text: str, field: str) -> set[int]:
    try:
        return parse_numbers(text)
    except BadValue as error:
        raise Rejected(f"{field}: {error}", field=field) from None
