"""Finds the services behind a DNS name, in order to explain a lookup."""

from __future__ import annotations

from skep.domain.base import NetworkId
from skep.domain.messages.endpoints import (
    LEADER_PREFIX,
    MEMBERS_PREFIX,
    ServiceEndpoints,
)
from skep.domain.spec.service import EndpointMode
from skep.netproxy.core.addressing import KernelAddressing
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.dns.core.zones import key_of
from skep.netproxy.network.core.member_names import (
    list_base_names,
)
from skep.netproxy.network.core.names import aliases_on
from skep.netproxy.network.core.task_names import (
    find_hosts,
)


def owners(
    snapshot: ClusterSnapshot, network_id: NetworkId, name: str, stack: str = ""
) -> list[tuple[ServiceEndpoints, bool]]:
    """Return the services that own a name on a network, and whether it resolves to their VIP.

    If `stack` is set, only that stack's services are considered.
    """
    key = name.lower()
    plain = key.removeprefix("tasks.")
    base = key.partition(".")[2] if key.startswith((MEMBERS_PREFIX, LEADER_PREFIX)) else None
    by_alias, by_host, by_base = [], [], []
    for service in sorted(snapshot.services.values(), key=lambda item: item.service_id):
        aliases = aliases_on(service, network_id)
        if (aliases is None and not service.is_removing) or (stack and service.stack != stack):
            continue
        # Both data planes have the same names.
        hosts = find_hosts(KernelAddressing(), service, network_id, ()).values()
        if any(key == key_of(host.endpoint.name) or key in host.keys for host in hosts):
            by_host.append((service, False))
        if aliases is None:
            continue
        is_vip = plain == key and service.endpoint_mode is EndpointMode.VIP
        if plain == service.name.lower():
            return [(service, is_vip)]
        if key in {item.name.lower() for item in service.endpoints}:
            return [(service, False)]
        if plain in map(str.lower, aliases):
            by_alias.append((service, is_vip))
        if base in list_base_names(service, aliases):
            by_base.append((service, False))
    named = [owner for owner in by_base if owner[0].name.lower() == base]
    if named and (stack := named[0][0].stack):
        by_alias = [owner for owner in by_alias if owner[0].stack == stack]
        by_host = [owner for owner in by_host if owner[0].stack == stack]
    return by_alias or by_host or named or by_base
