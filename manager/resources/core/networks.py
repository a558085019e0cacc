"""Creates and removes networks, and checks how services use them."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping

from skep.domain import wire_text
from skep.domain.base import NetworkId, Pairs, StackId, lookup, replace
from skep.domain.checks.service import check_network, check_subnet
from skep.domain.messages.control import (
    CreateNetworkRequest,
    NetworkView,
    RemoveRequest,
    RemoveResponse,
    UpdateNetworkRequest,
)
from skep.domain.rows.nodes import ENCRYPTION_NOTE, SUBNETS_LIMIT, Node, can_encrypt
from skep.domain.rows.objects import Network, Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.spec.routing import is_on_ingress
from skep.domain.spec.service import NetworkSpec, ServiceSpec, StackSpec
from skep.errors import CallError, Rejected
from skep.manager.allocator.core.index import holds_addresses
from skep.manager.allocator.core.networks import ingress_of
from skep.manager.allocator.core.numbers import do_overlap
from skep.manager.allocator.core.subnets import IPV4, known_subnets, outdated_nodes
from skep.manager.resources.core.checks import (
    NAMES_LIMIT,
    check_name_free,
    check_of_stack,
    list_needed_specs,
    mark_removed,
    why_needed,
)
from skep.manager.resources.core.find import find
from skep.manager.rpc.errors import failed_precondition
from skep.manager.services import revisions
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction

NewId = Callable[[], str]


def create_network(tx: Transaction, request: CreateNetworkRequest, new_id: NewId) -> Network:
    """Create a network. Raises Rejected, or CallError when the name is taken, or when it is to be
    encrypted and no node can encrypt."""
    check_network(request.spec)
    return _add(tx, request.spec, new_id, None, "spec")


def update_network(tx: Transaction, request: UpdateNetworkRequest) -> Network:
    """Give a network further subnets; running tasks reach them. Raises Rejected, and CallError for
    subnets that others have who must be reachable from there."""
    network = find(tx, Network, request.ref)
    if network.is_removing or network.is_ingress:
        why = "is being removed" if network.is_removing else "grows by itself"
        raise failed_precondition(f"network {network.name!r} {why}")
    if outdated := outdated_nodes(tx):
        raise failed_precondition(
            f"networks have one subnet until all nodes run this release of Skep: upgrade {outdated}"
        )
    subnets = known_subnets(network)
    for place, subnet in enumerate(request.subnets_added):
        field = f"subnets_added[{place}]"
        check_subnet(subnet, field)
        _check_nodes_outside(tx, subnet, field)
        if clash := next((each for each in subnets if do_overlap(each, subnet)), None):
            raise _misused(field, f"{subnet} overlaps with {clash}, which the network has already")
        subnets += (subnet,)
    if len(subnets) > SUBNETS_LIMIT:
        why = f"a network can have {SUBNETS_LIMIT} subnets; add a wider one"
        raise _misused("subnets_added", why)
    changed = replace(network, more_subnets=(*network.more_subnets, *request.subnets_added))
    tx.update(changed)
    for service in tx.all(Service):
        if any(use.network == network.name for use in service.spec.task.networks):
            check_uses(tx, {f"service {service.name!r}": service.spec})
    return changed


def remove_network(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Mark a network that no service needs: it is deleted once no task is on it. A spec to which
    only a manual rollback would return doesn't keep it; that rollback is refused then."""
    network = find(tx, Network, request.ref)
    if network.is_ingress:
        raise failed_precondition(
            f"network {network.name!r} can't be removed: published ports are reached by it"
        )
    why = _why_needed(tx, network)
    if why:
        raise failed_precondition(why)
    mark_removed(tx, network)
    return RemoveResponse(id=network.id, name=network.name)


def check_uses(view: View, specs: Mapping[str, ServiceSpec]) -> None:
    """Refuse specs, by the field they come in, that name missing networks, or networks whose
    addresses overlap. Raises CallError."""
    ingress = ingress_of(view)
    for field, spec in specs.items():
        missing = revisions.missing_network(view, spec)
        if missing is not None:
            place, why = missing
            raise _misused(f"{field}.task.networks[{place}].network", f"{why}; create it first")
        others = [ingress] if ingress and is_on_ingress(spec) else []
        for place, use in enumerate(spec.task.networks):
            where = f"{field}.task.networks[{place}].network"
            network = view.named(Network, use.network)
            assert network is not None
            if network.is_ingress:
                raise Rejected(f"{where}: {network.name!r} is the cluster's own", field=where)
            for other in others:
                for mine, its in itertools.product(known_subnets(network), known_subnets(other)):
                    if do_overlap(mine, its):
                        raise _misused(
                            where,
                            f"{network.name!r} ({mine}) overlaps with {other.name!r} ({its}), so "
                            "that no task can be on both; create one of them with another subnet",
                        )
            others.append(network)


def deploy_networks(tx: Transaction, spec: StackSpec, stack: Stack, new_id: NewId) -> list[str]:
    """Create the networks that a stack lacks; returns their names. Raises CallError if another
    network has such a name."""
    created = []
    for place, wanted in enumerate(spec.networks):
        field = f"spec.networks[{place}]"
        network = tx.named(Network, wanted.name)
        if network is None:
            _add(tx, wanted, new_id, stack.id, field)
            created.append(wanted.name)
            continue
        _check_kept(network, wanted, stack, field)
        if network.spec != wanted:
            tx.update(replace(network, spec=wanted))
    return created


def prune_networks(tx: Transaction, stack: Stack, spec: StackSpec) -> None:
    """Remove the networks that a stack no longer names, unless something needs them."""
    named = {wanted.name for wanted in spec.networks}
    left = [row for row in tx.all(Network) if row.stack_id == stack.id and row.name not in named]
    needed = _find_needed_names(tx) if left else ()
    for network in left:
        if network.name not in needed:
            mark_removed(tx, network)


def remove_stack_networks(tx: Transaction, stack: Stack) -> None:
    """Remove a stack's networks, after its services. Raises CallError, which keeps the whole stack,
    where another service uses one."""
    rows = [row for row in tx.all(Network) if row.stack_id == stack.id]
    needed = _find_needed_names(tx) if rows else ()
    for network in rows:
        if network.name in needed:
            raise failed_precondition(f"stack {stack.name!r}: {_why_needed(tx, network)}")
        mark_removed(tx, network)


def _find_needed_names(view: View) -> set[str]:
    return {use.network for spec in list_needed_specs(view) for use in spec.task.networks}


def network_views(view: View, networks: Iterable[Network]) -> tuple[NetworkView, ...]:
    """Networks and what is on them."""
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
    """Refuse a subnet that holds a node's address: tasks on it couldn't reach that node."""
    for node in view.all(Node):
        address = node.description.address
        if IPV4.fullmatch(address) and do_overlap(f"{address}/32", subnet):
            raise failed_precondition(
                f"{field}: {subnet} holds the address of node {node.name}, {address}; "
                "choose an unused subnet",
                field,
            )


def _check_encryption(view: View, field: str) -> None:
    """Refuse an encrypted network if no node can encrypt, with the nodes' reasons."""
    reasons: dict[str, None] = {}
    is_known = False
    for node in view.all(Node):
        note = lookup(node.description.notes, ENCRYPTION_NOTE)
        is_known |= bool(node.runs_tasks)
        if note is None:
            continue
        if can_encrypt(node.description.notes):
            return
        _, reason = wire_text.split_note(note)
        reasons[f"{node.name}: {reason or 'for an unknown reason'}"] = None
    why = "no node has joined yet"
    if reasons:
        why = f"no node can encrypt ({'; '.join(list(reasons)[:NAMES_LIMIT])})"
    elif is_known:
        why = "no node reports that it can encrypt"
    raise failed_precondition(
        f"{field}: {why}; leave it out, or enable encryption on a node", field
    )


# Fields of a network's spec whose keys in stack files are called otherwise.
_STACK_KEYS = {
    "is_internal": "'internal'",
    "is_attachable": "'attachable'",
    "is_encrypted": "'encrypted'",
    "options": "driver_opts",
}


def _as_written(value: str | bool | Pairs) -> str:
    """A value as a stack file has it."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, tuple):
        return ", ".join(f"{key}={text}" for key, text in value) or "empty"
    return value or "chosen by the cluster"


def _check_kept(network: Network, wanted: NetworkSpec, stack: Stack, field: str) -> None:
    """Refuse a stack's network if one of that name exists and is different."""
    check_of_stack(network, stack, field)
    # Labels change nothing for the tasks on it.
    differing = [
        f"{_STACK_KEYS.get(name, name)} (it is {_as_written(getattr(network.spec, name))})"
        for name in NetworkSpec.__struct_fields__
        if name != "labels" and getattr(network.spec, name) != getattr(wanted, name)
    ]
    if differing:
        raise failed_precondition(
            f"{field}: network {network.name!r} exists with another {', '.join(differing)}, and "
            "networks can't be changed; disconnect its services and remove it first, or choose "
            "another name",
            field,
        )


def _why_needed(view: View, network: Network) -> str:
    """Which services keep a network from being removed; empty if none does."""
    return why_needed(
        view,
        f"network {network.name!r}",
        lambda spec: any(use.network == network.name for use in spec.task.networks),
    )


def _misused(field: str, why: str) -> CallError:
    return failed_precondition(f"{field}: {why}", field)
