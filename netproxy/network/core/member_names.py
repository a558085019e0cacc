"""Builds `members.<service>` and `leader.<service>`.

These records are fallbacks: any other meaning of the same name, on any of the client's networks,
takes precedence, unless it would let one stack take the name from another. They exist for every
service, even without addresses, so that a lookup never falls through to another stack's service.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from skep.domain.base import TaskId
from skep.domain.messages.endpoints import (
    CANARY_PREFIX,
    LEADER_PREFIX,
    MEMBERS_PREFIX,
    ServiceEndpoints,
)
from skep.netproxy.dns.core.zones import Record, key_of
from skep.netproxy.network.core.task_names import Host


def build_member_records(
    service: ServiceEndpoints, aliases: Iterable[str], hosts: Mapping[TaskId, Host]
) -> dict[str, Record]:
    """Return a service's records on one network, by lookup key."""
    running = (host.address for host in hosts.values() if not host.endpoint.is_dormant)
    leader = hosts.get(service.leader_id) if service.leader_id else None
    addresses = {
        MEMBERS_PREFIX: tuple(sorted(set(running))),
        LEADER_PREFIX: () if leader is None else (leader.address,),
    }
    return {
        prefix + name: _fallback(prefix + name, addresses[prefix])
        for name in list_base_names(service, aliases)
        for prefix in addresses
    }


def build_canary_records(
    service: ServiceEndpoints, aliases: Iterable[str], addresses: tuple[str, ...]
) -> dict[str, Record]:
    """Return the records for `canary.<service>`, which exist only during a release."""
    keys = (CANARY_PREFIX + name for name in list_base_names(service, aliases))
    return {key: _fallback(key, addresses) for key in keys}


def list_base_names(service: ServiceEndpoints, aliases: Iterable[str]) -> list[str]:
    """Return the names of a service that can follow `members.` and `leader.`.

    An alias such as `example.com` is skipped, because `members.example.com` may be a public name.
    """
    short = service.name.removeprefix(f"{service.stack}_")
    names = (service.name, *(alias for alias in aliases if "." not in alias or alias == short))
    return [key_of(name) for name in names]


def merge_member_records(key: str, records: Sequence[tuple[str, Record]]) -> Record | None:
    """Merge the records of services that share a name, given with their stacks.

    The services of one stack may be the members of one cluster. Otherwise, or if several of them
    have a leader, `leader.<name>` is ambiguous and has no address.
    """
    if len(records) <= 1:
        return records[0][1] if records else None
    addresses = tuple(dict.fromkeys(at for _, record in records for at in record.addresses))
    is_ambiguous = len(addresses) > 1 or len({stack for stack, _ in records}) > 1
    return _fallback(key, () if key.startswith(LEADER_PREFIX) and is_ambiguous else addresses)


def _fallback(key: str, addresses: tuple[str, ...]) -> Record:
    return Record(name=key, addresses=addresses, reverse=False, is_fallback=True)
