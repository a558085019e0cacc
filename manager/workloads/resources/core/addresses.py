"""Validates the fixed virtual IPs that services request with `ipv4_address`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from skep.domain.rows.objects import Network, Service, Task
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.allocator.core.fixed import is_host_address, list_requests
from skep.manager.orchestration.allocator.core.index import holds_addresses, reserves_addresses


def find_address_problem(view: View, specs: Mapping[str, ServiceSpec]) -> tuple[str, str] | None:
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
