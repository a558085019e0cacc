"""Builds this node's DNS records for each network.

A service name resolves to its virtual IP on the network, or to its healthy tasks in dnsrr mode.
`tasks.<service>` always resolves to the tasks, and `<service>.<slot>` to a single task. An alias
resolves like the service name. Service names take precedence over aliases, and services that share
an alias are merged. Failed paths affect only dnsrr names, which are a form of load balancing: all
other names identify tasks or discover peers.

Several stacks on one network may each have a service named `db`. A task resolves a name to its own
stack's service first, on any of its networks, even if that service has no healthy task. Each stack
with tasks on this node therefore has separate zones, which are searched first.

A task's hostname and `<task name>.<task ID>` resolve to the task only if nothing else has that
name, because many stack files use the service name as the hostname. See `task_names` for the
lifetime of these names, and `member_names` for `members.<service>` and `leader.<service>`.
"""

from __future__ import annotations

import functools
import itertools
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from dataclasses import dataclass

from skep.domain.base import NetworkId, ServiceId, TaskId
from skep.domain.messages.endpoints import (
    NetworkEntry,
    ServiceEndpoints,
)
from skep.domain.rows.datapaths import PathState
from skep.domain.spec.service import EndpointMode
from skep.netproxy.core.addressing import Addressing
from skep.netproxy.core.deltamap import DeltaMap, changed
from skep.netproxy.core.probes import PathKey
from skep.netproxy.core.snapshot import ClusterSnapshot, select_backends
from skep.netproxy.dns.core.search import STACK_SEPARATOR, list_candidates
from skep.netproxy.dns.core.zones import NetworkZone, Record, key_of, merge, select_match
from skep.netproxy.network.core.member_names import (
    build_canary_records,
    build_member_records,
    merge_member_records,
)
from skep.netproxy.network.core.task_names import (
    Host,
    build_host_record,
    find_hosts,
    list_slot_owners,
)

# Larger than the number of tasks in a cluster. Each entry uses about 300 bytes.
_TASK_CACHE_SIZE = 1 << 17


@dataclass(frozen=True, slots=True)
class _ServiceNames:
    """The records of one service on one network, by lookup key.

    `service_names` take precedence over the aliases of other services. `tasks` provides the
    hostname records. A service that is being removed has only `tasks`.
    """

    own: Mapping[str, Record]
    aliases: Mapping[str, Record]
    service_names: tuple[str, ...]
    tasks: Mapping[TaskId, Host]
    members: Mapping[str, Record]
    stack: str = ""

    @property
    def keys(self) -> Set[str]:
        """All lookup keys, including aliases."""
        return {*self.own, *self.aliases, *self.members}

    def records(self, key: str, *, is_service_name: bool) -> Iterator[Record]:
        """Yield the records for a key, ignoring aliases if the key is a service name."""
        # A service can be named like another service's task, such as `php7.4`.
        if key in self.own and (key in self.service_names or not is_service_name):
            yield self.own[key]
        if key in self.aliases and not is_service_name:
            yield self.aliases[key]


_NO_NAMES = _ServiceNames({}, {}, (), {}, {})


class ZoneBuilder:
    """Incremental DNS zone builder.

    The cost of a change is nearly independent of the number of services.
    """

    def __init__(self, addressing: Addressing) -> None:
        self._addressing = addressing
        self._services: Mapping[ServiceId, ServiceEndpoints] = {}
        self._networks: dict[NetworkId, _Network] = {}
        self._avoided: Mapping[PathKey, PathState] = {}

    def zones(
        self, snapshot: ClusterSnapshot, stacks: Iterable[tuple[NetworkId, str]] = ()
    ) -> dict[NetworkId, NetworkZone]:
        """Return a zone for each network and for each (network, stack) pair in `stacks`.

        Zones are keyed by `stack_zone`. The ingress network has no names and is skipped. An
        unchanged zone is returned as the same object.
        """
        touched = changed(self._services, snapshot.services)
        if snapshot.avoided != self._avoided:
            direct = (
                i for i, s in snapshot.services.items() if s.endpoint_mode is EndpointMode.DNSRR
            )
            touched = (*touched, *direct)
        self._services, self._avoided = snapshot.services, snapshot.avoided
        before, self._networks = self._networks, {}
        for network_id, stack in (*((item, "") for item in snapshot.networks), *stacks):
            entry = snapshot.networks.get(network_id)
            if entry is None or entry.is_ingress:
                continue
            key = stack_zone(network_id, stack)
            network = before.get(key)
            touched_here: Iterable[ServiceId] = touched
            if network is None:
                network = _Network(self._addressing, entry, stack)
                touched_here = snapshot.services
            services = {item: snapshot.services.get(item) for item in touched_here}
            network.update(entry, services, snapshot.avoided)
            self._networks[key] = network
        return {key: network.zone for key, network in self._networks.items()}

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests call this after every step."""
        for network in self._networks.values():
            network.check_invariants()


class _Network:
    """The records of one network, limited to the services of `stack` if it is set."""

    def __init__(self, addressing: Addressing, entry: NetworkEntry, stack: str) -> None:
        self._addressing = addressing
        self._stack = stack
        self._names: dict[ServiceId, _ServiceNames] = {}
        self._services: dict[str, set[ServiceId]] = {}
        self._service_names: Counter[str] = Counter()
        # Tasks by hostname. There is usually one task per hostname.
        self._hosts: dict[str, dict[TaskId, Host]] = {}
        self._records: DeltaMap[str, Record] = DeltaMap()
        self.zone = self._zone(entry)

    def update(
        self,
        entry: NetworkEntry,
        changed: Mapping[ServiceId, ServiceEndpoints | None],
        avoided: Mapping[PathKey, PathState],
    ) -> None:
        """Update the records of the changed services. None means the service was removed."""
        touched = set(self._records) if self._is_removed else set()
        for service_id, service in changed.items():
            if self._is_relevant(service_id, service):
                names = service and _names_of(self._addressing, service, entry, avoided)
                touched.update(self._replace(service_id, names or _NO_NAMES))
        changes = {key: self._record(key) for key in touched}
        if self._is_removed:
            # The stack's last tasks are stopping. A name such as `db` must not start resolving to
            # another stack's service.
            for key in self._records:
                changes[key] = self._record(key) or Record(name=key, addresses=())
        records = self._records.with_changes(changes)
        subnets = self._addressing.subnets(entry)
        is_same = (entry.name, subnets) == (self.zone.name, self.zone.subnets)
        if records is not self._records or not is_same:
            self._records = records
            self.zone = self._zone(entry)

    @property
    def _is_removed(self) -> bool:
        """Whether this is the zone of a stack that has no services left."""
        return bool(self._stack) and not any(names.own for names in self._names.values())

    def _is_relevant(self, service_id: ServiceId, service: ServiceEndpoints | None) -> bool:
        """Return whether a service has or had records in this zone."""
        is_own = service is not None and service.stack == self._stack
        return not self._stack or is_own or service_id in self._names

    def _zone(self, entry: NetworkEntry) -> NetworkZone:
        return NetworkZone(
            network_id=stack_zone(entry.network_id, self._stack),
            name=entry.name,
            records=self._records,
            subnets=self._addressing.subnets(entry),
        )

    def _replace(self, service_id: ServiceId, after: _ServiceNames) -> Iterable[str]:
        """Replace a service's records, and return the keys that changed."""
        before = self._names.pop(service_id, _NO_NAMES)
        if after is not _NO_NAMES:
            self._names[service_id] = after
        if after.service_names != before.service_names:
            self._service_names.subtract(before.service_names)
            self._service_names.update(after.service_names)
        old_keys, new_keys = before.keys, after.keys
        for key in old_keys - new_keys:
            self._services[key].discard(service_id)
        for key in new_keys - old_keys:
            self._services.setdefault(key, set()).add(service_id)
        return (
            *_differing(before.own, after.own),
            *_differing(before.aliases, after.aliases),
            *_differing(before.members, after.members),
            *(after.members if before.stack != after.stack else ()),
            *self._replace_hosts(before.tasks, after.tasks),
        )

    def _replace_hosts(
        self, old: Mapping[TaskId, Host], new: Mapping[TaskId, Host]
    ) -> Iterator[str]:
        """Replace the hostnames of a service's tasks, and yield the keys that may have changed."""
        changed = [task_id for task_id, host in new.items() if old.get(task_id) != host]
        for task_id in (*changed, *(old.keys() - new.keys())):
            for key in old[task_id].keys if task_id in old else ():
                del self._hosts[key][task_id]
                if not self._hosts[key]:
                    del self._hosts[key]
                yield key
        for task_id in changed:
            for key in new[task_id].keys:
                self._hosts.setdefault(key, {})[task_id] = new[task_id]
                yield key

    def _record(self, key: str) -> Record | None:
        """Return the merged record for a key, or None if no service has that name."""
        is_title = self._service_names[key] > 0
        services = [self._names[service_id] for service_id in sorted(self._services.get(key, ()))]
        if not services:
            self._services.pop(key, None)
            del self._service_names[key]
        hosts: Collection[Host] = self._hosts[key].values() if key in self._hosts else ()
        bases = [names for names in services if key in names.members]
        named = [names for names in bases if names.service_names[0] == key.partition(".")[2]]
        if named and (stack := named[0].stack):
            # Like `shop_db` itself, `leader.shop_db` cannot be taken by another stack.
            services = [names for names in services if names.stack == stack]
            hosts = [host for host in hosts if host.stack == stack]
        if records := [r for s in services for r in s.records(key, is_service_name=is_title)]:
            return merge(records)[key]
        if hosts and (record := build_host_record(key, hosts)):
            return record
        return merge_member_records(key, [(n.stack, n.members[key]) for n in named or bases])

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests call this after every step."""
        titles = Counter(title for names in self._names.values() for title in names.service_names)
        assert +self._service_names == titles
        services: dict[str, set[ServiceId]] = {}
        for service_id, names in self._names.items():
            for key in names.keys:
                services.setdefault(key, set()).add(service_id)
        assert self._services == services
        hosts: dict[str, dict[TaskId, Host]] = {}
        for task_id, host in (item for n in self._names.values() for item in n.tasks.items()):
            for key in host.keys:
                hosts.setdefault(key, {})[task_id] = host
        assert self._hosts == hosts
        records = {key: self._record(key) for key in services.keys() | self._hosts.keys()}
        actual = {k: r for k, r in self.zone.records.items() if r.addresses or not self._is_removed}
        assert actual == {key: r for key, r in records.items() if r is not None}


def aliases_on(service: ServiceEndpoints, network_id: NetworkId) -> list[str] | None:
    """Return a service's aliases on a network, or None if the service is not attached to it."""
    aliases = [item.aliases for item in service.networks if item.network_id == network_id]
    return list(dict.fromkeys(itertools.chain(*aliases))) if aliases else None


def _names_of(
    addressing: Addressing,
    service: ServiceEndpoints,
    network: NetworkEntry,
    avoided: Mapping[PathKey, PathState],
) -> _ServiceNames:
    network_id = network.network_id
    aliases = aliases_on(service, network_id)
    if aliases is None:
        hosts = find_hosts(addressing, service, network_id, ()) if service.is_removing else {}
        return _ServiceNames({}, {}, (), hosts, {}, service.stack) if hosts else _NO_NAMES
    hosts = find_hosts(addressing, service, network_id, aliases)
    tasks = tuple(hosts[e.task_id].address for e in service.reachable if e.task_id in hosts)
    # A fixed address comes first, and replaces the assigned one in DNS.
    vips = tuple(addressing.vip(v) for v in service.vips if v.network_id == network_id)[:1]
    # The name exists even if the service has no address.
    is_direct = service.endpoint_mode is EndpointMode.DNSRR
    addresses = vips
    if is_direct:
        backends = select_backends(service.reachable, network, avoided)
        addresses = tuple(hosts[e.task_id].address for e in backends if e.task_id in hosts)
    by_name = (
        Record(name=service.name, addresses=addresses, reverse=not is_direct),
        Record(name=f"tasks.{service.name}", addresses=tasks, reverse=False),
    )
    slots = [
        _task_record(host.endpoint.name, host.address)
        for host in list_slot_owners(hosts.values())
        if host.endpoint.name
    ]
    own = dict(slots)
    titles = tuple(key_of(item.name) for item in by_name)
    if len(own) < len(slots) or not own.keys().isdisjoint(titles):
        # Slow path for duplicate names.
        own = merge((*by_name, *(record for _, record in slots)))
    else:
        own.update(merge(by_name))
    alias_records: list[Record] = []
    for alias in (item for item in aliases if item != service.name):
        alias_records.append(Record(name=alias, addresses=addresses, reverse=False))
        alias_records.append(Record(name=f"tasks.{alias}", addresses=tasks, reverse=False))
    members = build_member_records(service, aliases, hosts)
    if service.split is not None:
        canaries = (addressing.task(task, network_id) for task in service.canaries)
        members |= build_canary_records(service, aliases, tuple(filter(None, canaries)))
    return _ServiceNames(own, merge(alias_records), titles, hosts, members, service.stack)


@functools.lru_cache(_TASK_CACHE_SIZE)
def _task_record(name: str, address: str) -> tuple[str, Record]:
    """Return the key and record for a task name, in the same format as `merge`.

    Cached because a change to one task rebuilds the records of all tasks in its service.
    """
    key = key_of(name)
    return key, Record(name=key, addresses=(address,))


def _differing(before: Mapping[str, Record], after: Mapping[str, Record]) -> Iterator[str]:
    yield from (key for key, record in after.items() if before.get(key) != record)
    yield from before.keys() - after.keys()


def stack_zone(network_id: NetworkId, stack: str) -> NetworkId:
    """Return the ID of a stack's zone on a network, or the network ID if `stack` is empty."""
    return NetworkId(f"{network_id}{STACK_SEPARATOR}{stack}") if stack else network_id


def network_of(zone_id: NetworkId) -> tuple[NetworkId, str]:
    """Split a zone ID into its network and stack. This is the inverse of `stack_zone`."""
    network_id, _, stack = zone_id.partition(STACK_SEPARATOR)
    return NetworkId(network_id), stack


def lookup_order(networks: Iterable[NetworkId], stack: str) -> tuple[NetworkId, ...]:
    """Return the zones to search, in order, for a task in `stack` on `networks`."""
    network_ids = tuple(networks)
    return (*(stack_zone(n, stack) for n in network_ids), *network_ids) if stack else network_ids


def lookup(
    zones: Mapping[NetworkId, NetworkZone], order: Iterable[NetworkId], name: str
) -> tuple[NetworkId, Record] | None:
    """Return the first zone in `order` that contains a name, with its record, or None.

    As with the DNS server, the name may be qualified with the network's name.
    """
    ordered = [(zone_id, zones[zone_id].name.lower()) for zone_id in order if zone_id in zones]
    keys = [(NetworkId(zone_id), key) for zone_id, key in list_candidates(ordered, key_of(name))]
    candidates = [(zone_id, zones[zone_id].records.get(key)) for zone_id, key in keys]
    matches = [(zone_id, record) for zone_id, record in candidates if record is not None]
    return None if (index := select_match(matches)) is None else matches[index]
