"""Decides which task a hostname or task name resolves to.

A name that belongs to one slot resolves for as long as the slot has a task on a node, whatever its
health, because the members of a cluster must find each other before they can become healthy. A name
that several slots share balances load, and resolves only to tasks that accept traffic.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Set

from skep.domain.base import NetworkId, Struct, TaskId
from skep.domain.messages.endpoints import Endpoint, ServiceEndpoints
from skep.domain.rows.objects import default_hostname
from skep.netproxy.core.addressing import Addressing
from skep.netproxy.dns.core.zones import Record, key_of


class Host(Struct, frozen=True):
    """A task that has names on one network."""

    endpoint: Endpoint
    address: str
    stack: str
    takes_traffic: bool
    """Whether names that several slots share may resolve to the task."""
    is_secondary: bool
    """Whether the task yields its hostname to the tasks of other services."""
    pointer: str
    """The task's hostname, if reverse lookups return it."""

    @property
    def unique_key(self) -> str:
        """Docker's container name, which is also the value of `{{.Task.Name}}`."""
        return key_of(f"{self.endpoint.name}.{self.endpoint.task_id}")

    @property
    def keys(self) -> Set[str]:
        """The lookup keys for the task's hostname and container names.

        A stack's tasks also have Compose's container names, such as `shop-web-1` and `shop_web_1`.
        """
        endpoint, stack = self.endpoint, self.stack
        keys = {key_of(endpoint.hostname or default_hostname(endpoint.task_id)), self.unique_key}
        if self.is_secondary:
            keys.add(key_of(endpoint.name))
        if stack:
            service, _, slot = endpoint.name.removeprefix(f"{stack}_").rpartition(".")
            if slot.isdecimal():
                keys.update(key_of(separator.join((stack, service, slot))) for separator in "-_")
        return keys


def find_hosts(
    addressing: Addressing, service: ServiceEndpoints, network_id: NetworkId, aliases: Iterable[str]
) -> dict[TaskId, Host]:
    """Return the tasks of a service that have names on a network, where it has `aliases`."""
    serving = {task.task_id for task in (*service.reachable, *_starting_peers(service))}
    tasks = [
        task
        for task in (*service.endpoints, *service.inactive_endpoints)
        if task.name_rank or task.task_id in serving
    ]
    slots = {(key_of(task.hostname), task.name) for task in tasks if task.hostname}
    counts = Counter(hostname for hostname, _ in slots)
    # Servers verify a reverse lookup by resolving its result, which must lead back to the task.
    counts.update(map(key_of, (service.name, *aliases)))
    is_secondary = service.is_job or service.is_removing
    return {
        task.task_id: Host(
            task,
            address,
            service.stack,
            task.task_id in serving,
            is_secondary,
            key_of(task.hostname) if task.hostname and counts[key_of(task.hostname)] == 1 else "",
        )
        for task in tasks
        if (address := addressing.task(task, network_id))
    }


def _starting_peers(service: ServiceEndpoints) -> list[Endpoint]:
    """Return the starting tasks of a service that has healthy ones, unless they share a name."""
    starting = (
        [task for task in service.inactive_endpoints if task.is_starting]
        if service.endpoints
        else []
    )
    if not starting:
        return []
    taken = {name for task in service.endpoints for name in (task.name, task.hostname) if name}
    return [task for task in starting if taken.isdisjoint((task.name, task.hostname))]


def select_owners(hosts: Collection[Host]) -> list[Host]:
    """Return the tasks that a name resolves to, out of all tasks that have it, ordered by ID."""
    if len(hosts) == 1:
        return list(hosts)
    candidates = [host for host in hosts if not host.is_secondary] or list(hosts)
    if len({host.endpoint.name for host in candidates}) > 1:
        owners = [host for host in candidates if host.takes_traffic]
    else:
        best = min((host.endpoint.name_rank for host in candidates), default=0)
        owners = [host for host in candidates if host.endpoint.name_rank == best]
    return sorted(owners, key=lambda host: host.endpoint.task_id)


def list_slot_owners(hosts: Iterable[Host]) -> Iterator[Host]:
    """Yield the tasks of one service that `<service>.<slot>` resolves to."""
    slots: dict[str, list[Host]] = {}
    for host in hosts:
        slots.setdefault(host.endpoint.name, []).append(host)
    for tasks in slots.values():
        yield from select_owners(tasks)


def build_host_record(key: str, hosts: Collection[Host]) -> Record | None:
    """Return the record for a key, given all tasks that have it, or None if it does not resolve."""
    owners = select_owners(hosts)
    if not owners:
        return None
    addresses = tuple(dict.fromkeys(host.address for host in owners))
    # Unlike the slot's names, this one stays with the task while it overlaps with another task.
    is_unique = key == owners[0].unique_key
    pointer = owners[0].pointer if is_unique else ""
    return Record(name=key, addresses=addresses, reverse=is_unique, pointer=pointer)
