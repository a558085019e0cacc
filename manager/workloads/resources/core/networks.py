"""Creates and removes networks, and checks how services use them."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

from skep.domain.base import NetworkId, Pairs, StackId, lookup, replace
from skep.domain.checks.service import check_network, check_subnet
from skep.domain.messages.control import (
    CreateNetworkRequest,
    NetworkView,
    RemoveRequest,
    RemoveResponse,
    UpdateNetworkRequest,
)
from skep.domain.rows.nodes import (
    ENCRYPTION_ATTRIBUTE,
    SUBNETS_LIMIT,
    Node,
    can_encrypt,
    unavailable_reason,
)
from skep.domain.rows.objects import Network, Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.spec.routing import is_on_ingress
from skep.domain.spec.service import NetworkSpec, ServiceSpec, StackSpec
from skep.errors import CallError, Rejected
from skep.explain.encryption import advise_replacement
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.allocator.core.fixed import is_host_address, list_requests
from skep.manager.orchestration.allocator.core.index import holds_addresses, reserves_addresses
from skep.manager.orchestration.allocator.core.networks import find_ingress_network
from skep.manager.orchestration.allocator.core.numbers import subnets_overlap
from skep.manager.orchestration.allocator.core.subnets import IPV4, known_subnets
from skep.manager.workloads.resources.core.checks import (
    NAMES_LIMIT,
    check_in_stack,
    check_name_free,
    find_removal_blocker,
    list_needed_specs,
    mark_removed,
)
from skep.manager.workloads.resources.core.find import find

NewId = Callable[[], str]


def create_network(tx: Transaction, request: CreateNetworkRequest, new_id: NewId) -> Network:
    """Create a network.

    Raises:
        Rejected: The spec is invalid.
        CallError: The name is in use, the subnet contains a node's address, or encryption was
            requested and no node supports it.
    """
    check_network(request.spec)
    return _add(tx, request.spec, new_id, None, "spec")


def update_network(tx: Transaction, request: UpdateNetworkRequest) -> Network:
    """Add subnets to a network. Running tasks can reach them without a restart.

    Raises:
        Rejected: A subnet is invalid.
        CallError: The network cannot be extended, or a subnet overlaps with addresses that its
            tasks must reach.
    """
    network = find(tx, Network, request.ref)
    if network.is_removing:
        raise failed_precondition(f"network {network.name!r} is being removed")
    if network.is_ingress:
        raise failed_precondition(
            f"network {network.name!r} is extended automatically; to replace its subnet, run 'skep "
            "cluster update --ingress-subnet auto'"
        )
    subnets = known_subnets(network)
    for index, subnet in enumerate(request.subnets_added):
        field = f"subnets_added[{index}]"
        check_subnet(subnet, field)
        _check_nodes_outside(tx, subnet, field)
        if conflict := next(
            (existing for existing in subnets if subnets_overlap(existing, subnet)), None
        ):
            raise _field_error(
                field, f"{subnet} overlaps with the network's existing subnet {conflict}"
            )
        subnets += (subnet,)
    if len(subnets) > SUBNETS_LIMIT:
        reason = f"a network can have at most {SUBNETS_LIMIT} subnets; add a larger subnet instead"
        raise _field_error("subnets_added", reason)
    changed = replace(network, extra_subnets=(*network.extra_subnets, *request.subnets_added))
    tx.update(changed)
    for service in tx.all(Service):
        if any(use.network == network.name for use in service.spec.task.networks):
            check_network_refs(tx, {f"service {service.name!r}": service.spec})
    return changed


def remove_network(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Mark an unused network for removal. It is deleted once no task is attached to it.

    A spec that only a manual rollback would restore does not prevent removal. That rollback is
    rejected afterward.
    """
    network = find(tx, Network, request.ref)
    if network.is_ingress:
        raise failed_precondition(
            f"cannot remove network {network.name!r}: it is required for published ports"
        )
    reason = _find_removal_blocker(tx, network)
    if reason:
        raise failed_precondition(reason)
    mark_removed(tx, network)
    return RemoveResponse(id=network.id, name=network.name)


def check_network_refs(
    view: View, specs: Mapping[str, ServiceSpec], defined: Collection[str] = ()
) -> None:
    """Validate the networks that specs reference. `specs` is keyed by field path in the request.

    `defined` names the networks that `deploy_networks` has already created or rejected.

    Raises:
        CallError: A network does not exist, or the subnets of two networks overlap.
        Rejected: A spec references the ingress network.
    """
    ingress, errors = find_ingress_network(view), rejections.count(view)
    for field, spec in specs.items():
        attached = [ingress] if ingress and is_on_ingress(spec) else []
        for index, use in enumerate(spec.task.networks):
            path = f"{field}.task.networks[{index}].network"
            network = view.named(Network, use.network)
            if network is None or network.is_removing:
                reason = "not found" if network is None else "is being removed"
                if use.network not in defined:
                    error = _field_error(path, f"network {use.network!r} {reason}; create it first")
                    rejections.reject(view, error)
                continue
            if network.is_ingress:
                raise Rejected(
                    f"{path}: network {network.name!r} is reserved for the cluster", field=path
                )
            for peer in attached:
                for subnet, peer_subnet in itertools.product(
                    known_subnets(network), known_subnets(peer)
                ):
                    if subnets_overlap(subnet, peer_subnet):
                        rejections.reject(
                            view,
                            _field_error(
                                path,
                                f"{network.name!r} ({subnet}) overlaps with {peer.name!r} "
                                f"({peer_subnet}), so a task cannot attach to both; recreate one "
                                "of them with a different subnet",
                            ),
                        )
            attached.append(network)
    if rejections.count(view) == errors and (problem := _find_address_problem(view, specs)):
        rejections.reject(view, _field_error(*problem))


def deploy_networks(tx: Transaction, spec: StackSpec, stack: Stack, new_id: NewId) -> list[str]:
    """Create a stack's missing networks and return their names.

    Raises:
        CallError: A conflicting network with the same name exists.
    """
    created = []
    for index, desired in enumerate(spec.networks):
        field = f"spec.networks[{index}]"
        network = tx.named(Network, desired.name)
        with rejections.attempt(tx):
            if network is None:
                _add(tx, desired, new_id, stack.id, field)
                created.append(desired.name)
                continue
            _check_unchanged(network, desired, stack, field)
            if network.spec != desired:
                tx.update(replace(network, spec=desired))
    return created


def prune_networks(tx: Transaction, stack: Stack, spec: StackSpec) -> None:
    """Remove the unused networks that are no longer in a stack's spec."""
    names = {desired.name for desired in spec.networks}
    orphans = [row for row in tx.all(Network) if row.stack_id == stack.id and row.name not in names]
    needed = _find_needed_names(tx) if orphans else ()
    for network in orphans:
        if network.name not in needed:
            mark_removed(tx, network)


def remove_stack_networks(tx: Transaction, stack: Stack) -> None:
    """Remove a stack's networks, after its services have been removed.

    Raises:
        CallError: Another service uses one of them. This aborts the removal of the stack.
    """
    rows = [row for row in tx.all(Network) if row.stack_id == stack.id]
    needed = _find_needed_names(tx) if rows else ()
    for network in rows:
        if network.name in needed:
            raise failed_precondition(f"stack {stack.name!r}: {_find_removal_blocker(tx, network)}")
        mark_removed(tx, network)


def _find_needed_names(view: View) -> set[str]:
    return {use.network for spec in list_needed_specs(view) for use in spec.task.networks}


def network_views(view: View, networks: Iterable[Network]) -> tuple[NetworkView, ...]:
    """Return networks with their attached services and task counts."""
    users: dict[str, list[str]] = {}
    for service in view.all(Service):
        for use in service.spec.task.networks:
            users.setdefault(use.network, []).append(service.name)
        if is_on_ingress(service.spec):
            users.setdefault("", []).append(service.name)
    tasks: dict[NetworkId, int] = {}
    for task in view.all(Task):
        if task.attachments and holds_addresses(task):
            for attachment in task.attachments:
                tasks[attachment.network_id] = tasks.get(attachment.network_id, 0) + 1
    return tuple(
        NetworkView(
            network=network,
            services=tuple(sorted(users.get("" if network.is_ingress else network.name, ()))),
            tasks=tasks.get(network.id, 0),
        )
        for network in networks
    )


def _add(
    tx: Transaction, spec: NetworkSpec, new_id: NewId, stack_id: StackId | None, field: str
) -> Network:
    check_name_free(tx, Network, spec.name, field)
    if spec.is_encrypted:
        _check_encryption(tx, f"{field}.is_encrypted")
    if spec.subnet:
        _check_nodes_outside(tx, spec.subnet, f"{field}.subnet")
    network = Network(id=NetworkId(new_id()), name=spec.name, spec=spec, stack_id=stack_id)
    tx.create(network)
    return network


def _check_nodes_outside(view: View, subnet: str, field: str) -> None:
    """Reject a subnet that contains a node's address, which its tasks could then not reach."""
    for node in view.all(Node):
        # In a mesh, a node's address is private to its site, and may change.
        address = node.description.address if node.description.mesh is None else ""
        if IPV4.fullmatch(address) and subnets_overlap(f"{address}/32", subnet):
            raise failed_precondition(
                f"{field}: {subnet} contains the address of node {node.name} ({address}); choose "
                "an unused subnet",
                field,
            )


def _check_encryption(view: View, field: str) -> None:
    """Reject an encrypted network if no node supports encryption, listing each node's reason."""
    reasons: dict[str, None] = {}
    has_workers = False
    for node in view.all(Node):
        note = lookup(node.description.attributes, ENCRYPTION_ATTRIBUTE)
        has_workers |= bool(node.runs_tasks)
        if note is None:
            continue
        if can_encrypt(node.description.attributes):
            return
        reason = unavailable_reason(node.description.attributes, ENCRYPTION_ATTRIBUTE)
        reasons[f"{node.name}: {reason or 'unknown reason'}"] = None
    message = "no node has joined yet"
    if reasons:
        message = f"no node supports encryption ({'; '.join(list(reasons)[:NAMES_LIMIT])})"
    elif has_workers:
        message = "no node reports support for encryption"
    raise failed_precondition(
        f"{field}: {message}; remove this option or enable encryption on a node", field
    )


# Network spec fields that have a different key in stack files.
_STACK_KEYS = {
    "is_internal": "'internal'",
    "is_attachable": "'attachable'",
    "is_encrypted": "'encrypted'",
    "options": "driver_opts",
}


def _format_value(value: str | bool | Pairs) -> str:
    """Format a value as it would appear in a stack file."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, tuple):
        return ", ".join(f"{key}={text}" for key, text in value) or "empty"
    return value or "chosen by the cluster"


def _check_unchanged(network: Network, desired: NetworkSpec, stack: Stack, field: str) -> None:
    """Reject a stack's network if a network with that name exists with different settings."""
    check_in_stack(network, stack, field)
    # Labels do not affect attached tasks.
    differing = [
        f"{_STACK_KEYS.get(name, name)} (currently {_format_value(getattr(network.spec, name))})"
        for name in NetworkSpec.__struct_fields__
        if name != "labels" and getattr(network.spec, name) != getattr(desired, name)
    ]
    if differing:
        encrypt = desired.is_encrypted and not network.spec.is_encrypted
        raise failed_precondition(
            f"{field}: network {network.name!r} already exists with a different "
            f"{', '.join(differing)}, and networks cannot be modified; "
            f"{advise_replacement(network, encrypt=encrypt)}",
            field,
        )


def _find_removal_blocker(view: View, network: Network) -> str:
    """Explain which services prevent the removal of a network, or return ""."""
    return find_removal_blocker(
        view,
        f"network {network.name!r}",
        lambda spec: any(use.network == network.name for use in spec.task.networks),
    )


def _field_error(field: str, reason: str) -> CallError:
    return failed_precondition(f"{field}: {reason}", field)


def _find_address_problem(view: View, specs: Mapping[str, ServiceSpec]) -> tuple[str, str] | None:
    """Return the field and reason for the first address that cannot be assigned, or None.

    `specs` is keyed by field path in the request, and all of its networks must exist.
    """
    requested: dict[tuple[str, str], str] = {}
    for field, spec in specs.items():
        for index, use in enumerate(spec.task.networks):
            network = view.named(Network, use.network)
            if not use.address or network is None:
                continue
            path = f"{field}.task.networks[{index}].address"
            if not is_host_address(network, use.address):
                subnet = network.subnet or network.spec.subnet
                return path, (
                    f"{use.address} is not an available address in {subnet}, the subnet of network "
                    f"{network.name!r}; choose another address"
                    if subnet
                    else f"network {network.name!r} has no fixed subnet; set one under 'ipam'"
                )
            owners = (
                requested.setdefault((use.network, use.address), spec.name),
                *_list_owners(view, network, use.address, spec.name, specs),
            )
            if owner := next((name for name in owners if name != spec.name), ""):
                return path, (
                    f"{use.address} is in use by {owner} on network {network.name!r}; choose "
                    "another address, remove that service first, or remove 'ipv4_address' and "
                    "connect by name"
                )
    return None


def _list_owners(
    view: View, network: Network, address: str, name: str, specs: Mapping[str, ServiceSpec]
) -> Iterator[str]:
    """Yield the names of the services and tasks that hold or have requested an address."""
    updated = {spec.name for spec in specs.values()}
    for owner, use in list_requests(view, network):
        if use.address == address and owner not in updated:
            yield owner
    for service in view.all(Service):
        for vip in service.vips:
            if (vip.network_id, vip.address) == (network.id, address):
                if service.name == name:
                    return
                yield service.name
    for task in view.all(Task):
        is_owner = holds_addresses(task) or reserves_addresses(task)
        for attachment in task.attachments if is_owner else ():
            if (attachment.network_id, attachment.address) == (network.id, address):
                yield task.name
