"""Rejects specs with `x-members` that could not work in this cluster, before they are written."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping

from skep.domain.members import SLOT, expand_hostname, has_slot
from skep.domain.options.constraints import are_met
from skep.domain.rows.nodes import Node, has_engine
from skep.domain.rows.objects import Service, Volume
from skep.domain.spec.service import ServiceSpec
from skep.domain.storage import writable_storage_of
from skep.errors import CallError
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.orchestration.volumes.member_data import DataGuard, may_mount


def check_members(
    view: View,
    stack: str,
    specs: Mapping[str, ServiceSpec],
    *,
    removed: Collection[str] = (),
    is_rollback: bool = False,
) -> None:
    """Validate the specs of one request against the cluster's data, nodes and hostnames.

    Args:
        view: The state before the request.
        stack: The name of the services' stack, or "".
        specs: The specs, keyed by their field path in the request.
        removed: Names of the services that the request removes.
        is_rollback: Whether the specs have run before. Only the data is checked in that case.

    Raises:
        CallError: A service would have another hostname for its data, its members do not fit on
            the nodes, or their hostnames are in use.
    """
    guard = DataGuard(view, stack, tuple(specs.values()), removed)
    for field, spec in specs.items():
        with rejections.attempt(view):
            if problem := guard.find_hostname_change(spec):
                raise _rejection(spec, problem, f"{field}.has_members")
            if is_rollback:
                continue
            current = view.named(Service, spec.name)
            old = current.spec if current is not None and current.spec.has_members else None
            is_growing = old is None or spec.replicas > old.replicas
            if spec.has_members and (is_growing or _placement(old or spec) != _placement(spec)):
                problem = (
                    _find_node_shortage(view, spec)
                    or _find_misplaced_data(view, spec, is_new=not old)
                    or guard.find_early_growth(spec)
                )
            if spec.has_members and (is_growing or _naming(old or spec) != _naming(spec)):
                others = _list_neighbors(view, stack, specs.values(), removed)
                problem = problem or _find_name_conflict(spec, stack, others)
            if problem:
                raise _rejection(spec, problem, f"{field}.has_members")
            if taken := _find_taken_name(view, spec, stack, current):
                raise _rejection(spec, taken, f"{field}.task.networks")


def _rejection(spec: ServiceSpec, problem: str, field: str) -> CallError:
    return failed_precondition(f"service {spec.name!r} {problem}", field)


def _placement(spec: ServiceSpec) -> object:
    return spec.task.placement, spec.task.engine


def _naming(spec: ServiceSpec) -> object:
    return spec.task.run.container.hostname, {use.network for use in spec.task.networks}


def _find_node_shortage(view: View, spec: ServiceSpec) -> str:
    """Describe why the members cannot all be placed. Nodes that are down or drained still count."""
    placement = spec.task.placement
    if (limit := placement.max_replicas_per_node) is None:
        return ""
    count = sum(
        node.runs_tasks
        and has_engine(node, spec.task.engine)
        and are_met(placement.constraints, node)
        for node in view.all(Node)
    )
    if spec.replicas <= count * limit:
        return ""
    return (
        f"has {spec.replicas} members and allows {limit} per node, but the number of nodes with "
        f"its engine and constraints is {count}; add nodes, use fewer replicas, or set "
        "deploy.placement.max_replicas_per_node to 0, so that one node failure can take down "
        "several members"
    )


def _find_misplaced_data(view: View, spec: ServiceSpec, *, is_new: bool) -> str:
    """Describe existing data that no member would use, or that pins too many members to a node."""
    pinning = [storage for storage in writable_storage_of(spec) if storage.is_local]
    pins = {
        (place.node_id, place.slot)
        for volume in (view.all(Volume) if pinning else ())
        for place in volume.ledger.bound
        if place.service_name == spec.name
        and not place.is_network
        and any(may_mount(storage, volume.name) for storage in pinning)
    }
    first = min((slot for _, slot in pins), default=0)
    if is_new and first > spec.replicas > 1:
        return (
            f"has its data in slot {first}, but its members would be slots 1 to {spec.replicas}; "
            "deploy it with no replicas and then with one, which moves the data to slot 1, before "
            "you add more"
        )
    limit = spec.task.placement.max_replicas_per_node
    counts = Counter(
        node_id for node_id, slot in sorted(pins) if node_id and 0 < slot <= spec.replicas
    )
    for node_id, count in counts.most_common(1):
        if limit and count > limit and (node := view.get(Node, node_id)) is not None:
            return (
                f"allows {limit} of its members per node, but the data of {count} replicas is on "
                f"node {node.name}; set deploy.placement.max_replicas_per_node to {count}, or use "
                "fewer replicas"
            )
    return ""


def _list_neighbors(
    view: View, stack: str, specs: Collection[ServiceSpec], removed: Collection[str]
) -> Iterator[tuple[ServiceSpec, str]]:
    """Yield the specs that will exist after the request, each with the name of its stack."""
    yield from ((spec, stack) for spec in specs)
    replaced = {spec.name for spec in specs}.union(removed)
    for service in view.all(Service):
        if service.name not in replaced and not service.is_removing:
            yield service.spec, stack_name(view, service)


def _list_numbered_names(spec: ServiceSpec, stack: str) -> set[tuple[str, str]]:
    """Return the (network, name) pairs of a service that could be the hostname of a member."""
    hostname = expand_hostname(spec.task.run.container.hostname, spec.name, stack, 1)
    return {
        (use.network, name.lower().removesuffix("."))
        for use in spec.task.networks
        for name in (hostname, *use.aliases)
        if any(map(str.isdigit, name))
    }


def _find_taken_name(view: View, spec: ServiceSpec, stack: str, current: Service | None) -> str:
    """Describe a new hostname or alias that belongs to a member in another stack.

    The member's peers would resolve it to this service whenever the member is between two tasks.
    """
    names = _list_numbered_names(spec, stack)
    if current is not None:
        names -= _list_numbered_names(current.spec, stack)
    for service in view.all(Service) if names else ():
        other = service.spec
        if not other.has_members or service.is_removing or service is current:
            continue
        other_stack = stack_name(view, service)
        if stack and other_stack == stack:
            continue
        networks = {use.network for use in other.task.networks}
        shared = sorted(pair for pair in names if pair[0] in networks)
        hostnames = _list_hostnames(other, other_stack) if shared else set()
        for network, name in shared:
            if name in hostnames:
                return (
                    f"would have the name {name} on network {network!r}, which belongs to a member "
                    f"of service {other.name!r}; use another name, or separate networks"
                )
    return ""


def _list_hostnames(spec: ServiceSpec, stack: str) -> set[str]:
    """Return the hostnames of a service's members, if each has its own."""
    template = spec.task.run.container.hostname
    slots = range(1, spec.replicas + 1) if has_slot(template) else ()
    return {expand_hostname(template, spec.name, stack, slot).lower() for slot in slots}


def _find_name_conflict(
    spec: ServiceSpec, stack: str, others: Iterator[tuple[ServiceSpec, str]]
) -> str:
    """Describe another service that has a member's hostname on one of the members' networks.

    Members of unrelated clusters would otherwise connect to each other.
    """
    networks = {use.network for use in spec.task.networks}
    if not (hostnames := _list_hostnames(spec, stack)):
        return ""
    for other, other_stack in others:
        # The jobs of `pre_start` have the hostname of their service's first member.
        if other.name == spec.name or other.mode.is_job:
            continue
        for use in (use for use in other.task.networks if use.network in networks):
            hostname = expand_hostname(
                other.task.run.container.hostname, other.name, other_stack, 1
            )
            for name in (hostname, other.name, *use.aliases):
                if name.lower() in hostnames:
                    unique = spec.name.replace("_", "-").replace(".", "-")
                    return (
                        f"would have a member named {name}, but service {other.name!r} has that "
                        f"name on network {use.network!r}; use separate networks, or set a unique "
                        f"hostname, such as 'hostname: \"{unique}-{SLOT}\"'"
                    )
    return ""
