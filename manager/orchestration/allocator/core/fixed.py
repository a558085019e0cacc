"""Fixed virtual IPs, which services request with `ipv4_address`."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from skep.domain.rows.objects import Network, Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import NetworkUse
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.allocator.core.numbers import address_number, address_text, span_of


def list_requests(view: View, network: Network) -> Iterator[tuple[str, NetworkUse]]:
    """Yield each request for a fixed address on a network, with the name of its service.

    This includes the services of a stack that are still waiting for their dependencies.
    """
    specs = itertools.chain(
        (service.spec for service in view.all(Service) if not service.is_removing),
        (spec for stack in view.all(Stack) for spec in stack.spec.services),
    )
    for spec in specs:
        for use in spec.task.networks:
            if use.address and use.network == network.name:
                yield spec.name, use


def is_host_address(network: Network, address: str) -> bool:
    """Return whether a network could assign an address. It may not have been allocated yet."""
    subnet = network.subnet or network.spec.subnet
    if not subnet:
        return False
    gateway = network.gateway or network.spec.gateway or address_text(span_of(subnet)[0] + 1)
    spans = map(span_of, (subnet, *network.extra_subnets))
    number = address_number(address)
    return address != gateway and any(first < number < last for first, last in spans)
